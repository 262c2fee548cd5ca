//! Tests how the version and the region of a new session are chosen (`docs/internals/openings.md`).

use crate::calls::support::{Fixture, NO_WORKER, ONE_NODE, any_version, assert_took};
use pontoon_proto::id::RequestId;
use pontoon_sim::{Cluster, ECHO, Function, Sidecar, Sim, run, secs};

const EAST: usize = 0;
const WEST: usize = 1;
const EUROPE: usize = 2;

const POLICY: [&str; 2] = ["--slots", "200"];

/// Two versions of one function, with the workers `blue` and `green` in these regions.
async fn two_versions(fixture: &Fixture, regions: [&str; 2]) -> [Function; 2] {
    let blue = fixture.create("sums", &POLICY).await;
    let green = blue.add_version(&fixture.cluster, &POLICY).await;
    fixture.attach_in(&blue, "blue", regions[0]).await;
    fixture.attach_in(&green, "green", regions[1]).await;
    [blue, green]
}

async fn set_weights(fixture: &Fixture, versions: &[Function; 2], weights: [u32; 2]) {
    let [blue, green] =
        [0, 1].map(|index| format!("{}={}", versions[index].version, weights[index]));
    fixture
        .admin(&["function", "weigh", &versions[0].function, &blue, &green])
        .await;
}

/// Opens a session without a version at each of these nodes. Returns how many of them `version` has got.
async fn share_of(fixture: &Fixture, version: &Function, nodes: &[usize]) -> usize {
    let mut share = 0;
    for &node in nodes {
        let id = fixture.open(node, &any_version(version, &[])).await.id();
        share += usize::from(fixture.session(&id).await["version_id"] == version.version);
    }
    share
}

#[test]
fn weights_divide_new_sessions() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let versions = two_versions(&fixture, ["us-east", "us-west"]).await;
        set_weights(&fixture, &versions, [50, 50]).await;
        // All at one node, so that choosing the nearest version fails.
        let blue = share_of(&fixture, &versions[0], &[EAST; 30]).await;
        assert!((4..=26).contains(&blue), "{blue} of 30");
        set_weights(&fixture, &versions, [0, 100]).await;
        assert_eq!(
            share_of(&fixture, &versions[1], &[EAST, WEST, EUROPE].repeat(4)).await,
            12
        );

        // Without weights, the nearest free slot is chosen.
        fixture
            .admin(&["function", "weigh", &versions[0].function, "--none"])
            .await;
        for (node, version) in [EAST, WEST].into_iter().zip(&versions) {
            let id = fixture.open(node, &any_version(version, &[])).await.id();
            assert_eq!(fixture.session(&id).await["version_id"], version.version);
        }
    });
}

/// Proves C-RSM-1b.
#[test]
fn c_rsm_1_c_pin_1_weights_affect_no_open_session_and_no_named_version() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let versions = two_versions(&fixture, ["eu", "eu"]).await;
        let blue = &versions[0];
        let headers = any_version(&versions[0], &[]);
        set_weights(&fixture, &versions, [100, 0]).await;
        let pinned = fixture.connect(0).await;
        let id = pinned.sum(&headers, 1).await.session();
        let mut stream = pinned.start(ECHO, &headers);
        assert_eq!(stream.exchange("before").await.as_deref(), Some("before"));

        set_weights(&fixture, &versions, [0, 100]).await;
        assert_eq!(stream.exchange("after").await.as_deref(), Some("after"));
        let other = fixture.connect(0).await;
        for response in [
            pinned.sum(&headers, 1).await,
            other
                .sum(&any_version(blue, &[("nvcf-reqid", &id)]), 1)
                .await,
        ] {
            assert_eq!(
                (response.session(), &*response.worker()),
                (id.clone(), "blue")
            );
        }
        assert_eq!(
            fixture
                .connect(0)
                .await
                .sum(&blue.headers(&[]), 1)
                .await
                .worker(),
            "blue"
        );
        assert_eq!(
            fixture.connect(0).await.sum(&headers, 1).await.worker(),
            "green"
        );
        stream.close();
        assert!(stream.finish().await.is_ok());
    });
}

/// A function with the workers `east` and `west`, and none in eu-central.
async fn two_regions(sim: &Sim) -> (Fixture, Function, [Sidecar; 2]) {
    let fixture = Fixture::start(sim, &Cluster::THREE_REGIONS).await;
    let function = fixture
        .create("sums", &["--slots", "40", "--wait", "25s"])
        .await;
    let east = fixture.attach_in(&function, "east", "us-east").await;
    let west = fixture.attach_in(&function, "west", "us-west").await;
    (fixture, function, [east, west])
}

async fn set_regions(fixture: &Fixture, function: &Function, regions: &str) {
    fixture
        .admin(&["version", "set", &function.version, "--regions", regions])
        .await;
}

#[test]
fn h_26_c_err_7_session_opens_only_in_allowed_regions() {
    run(async |sim| {
        let (fixture, function, [east, west]) = two_regions(&sim).await;
        let regions = fixture.admin(&["region", "list"]).await;
        let assert_opens_at = async |node: usize, sidecar: &Sidecar| {
            let id = fixture.open(node, &function.headers(&[])).await.id();
            let session = fixture.session(&id).await;
            assert_eq!(session["region"], sidecar.worker.region);
            assert_eq!(
                session["worker_id"],
                sidecar.listed().await.expect("a worker")["id"]
            );
            let home = id
                .parse::<RequestId>()
                .expect("an id")
                .region()
                .expect("a region");
            let mut regions = regions.as_array().expect("a list").iter();
            let region = regions.find(|region| region["number"] == home.0);
            assert_eq!(
                region.expect("the id names a region")["name"],
                session["region"]
            );
        };
        assert_opens_at(EAST, &east).await;

        set_regions(&fixture, &function, "us-west,eu-central").await;
        for node in [EAST, WEST, EUROPE] {
            assert_opens_at(node, &west).await;
        }

        set_regions(&fixture, &function, "home").await;
        assert_opens_at(WEST, &west).await;
        assert_opens_at(EAST, &east).await;
        let late = fixture
            .open(EUROPE, &function.headers(&[("grpc-timeout", "2S")]))
            .await;
        late.assert_error(504, NO_WORKER);
        assert_took(late.elapsed, secs(2));
    });
}

#[test]
fn h_26_region_policy_moves_queued_opens_and_no_session() {
    run(async |sim| {
        let (fixture, function, _) = two_regions(&sim).await;
        set_regions(&fixture, &function, "home").await;
        let bound = fixture.open(EAST, &function.headers(&[])).await.id();
        let connection = fixture.connect(EUROPE).await;
        let queued = connection.sum(&function.headers(&[]), 1);
        assert_eq!(
            fixture.await_sessions("queued", 1).await[0]["region"],
            "eu-central"
        );

        set_regions(&fixture, &function, "us-west").await;
        let served = tokio::time::timeout(secs(1), queued).await;
        assert_eq!(served.expect("a response").worker(), "west");
        let resumed = connection
            .sum(&function.headers(&[("nvcf-reqid", &bound)]), 1)
            .await;
        assert_eq!((resumed.session(), &*resumed.worker()), (bound, "east"));
    });
}
