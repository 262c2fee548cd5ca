//! Tests the loss of a whole region whose Raft group has all its voters there (`survive = "zone"`): its sessions are
//! unavailable until it returns, or until an operator recovers the group elsewhere.

use crate::failures::groups::{self, Groups, number};
use crate::failures::setup::{
    LAST_ATTEMPT, NOT_FOUND, OUTAGE, Session, Setup, UNAVAILABLE, assert_at_most, unknown_id,
};
use futures::future::join_all;

use pontoon_proto::id::RequestId;
use pontoon_sim::{Cluster, Firewall, Node, Sidecar, Sim, millis, run, secs};
use tonic::Code;

const HOME: &str = "us-west";

const MEMBERS: [(&str, &str); 5] = [
    ("us-east-1", "us-east"),
    ("eu-central-1", "eu-central"),
    ("us-west-1", HOME),
    ("us-west-2", HOME),
    ("us-west-3", HOME),
];

/// A cluster with a worker and sessions in [`HOME`].
struct Zone {
    setup: Setup,
    inside: Vec<Node>,
    outside: Vec<Node>,
    sessions: Vec<Session>,
}

impl Zone {
    async fn start(sim: &Sim) -> Zone {
        let cluster = Cluster::new(sim, &MEMBERS);
        cluster.set("cluster.survive", "zone").start_all().await;
        let (inside, outside): (Vec<_>, Vec<_>) =
            (cluster.nodes().into_iter()).partition(|node| node.region == HOME);
        let only_home_depends_on_it = |all: &Groups| {
            let mut others = all.iter().filter(|(name, _)| *name != HOME);
            all[HOME].is_confined_to(HOME)
                && others.all(|(_, group)| 2 * group.voters_in(HOME) < group.voters.len())
        };
        groups::until(
            &cluster,
            &outside[0],
            "the voters are placed",
            only_home_depends_on_it,
        )
        .await;
        let setup = Setup::attach(&cluster, HOME, &["--slots", "64"]).await;
        let mut sessions = Vec::new();
        for node in inside.iter().cycle().take(6) {
            let session = setup.open(node).await;
            assert_eq!(setup.session(&session.id).await["region"], HOME);
            sessions.push(session);
        }
        for node in &outside {
            setup.assert_resume(node, &mut sessions).await;
        }
        Zone {
            setup,
            inside,
            outside,
            sessions,
        }
    }

    async fn await_group(&self, node: &Node, what: &str, condition: fn(&groups::Group) -> bool) {
        groups::until(&self.setup.cluster, node, what, |all| condition(&all[HOME])).await;
    }
}

fn recover_command(seed: &Node) -> [&str; 6] {
    [
        "region",
        "recover",
        HOME,
        "--seed",
        &seed.name,
        "--accept-loss",
    ]
}

fn is_recovered(group: &groups::Group) -> bool {
    group.generation == 2 && group.connected
}

#[test]
fn c_rsm_4_c_rsm_1_sessions_of_a_dead_zone_are_unavailable_until_it_returns() {
    run(async |sim| {
        let mut zone = Zone::start(&sim).await;
        let setup = &zone.setup;
        let elsewhere =
            Sidecar::attach(&setup.cluster, &setup.function, "east", "us-east", &[]).await;
        let unknown = unknown_id(&zone.sessions[0].id);

        zone.inside.iter().for_each(Node::kill);
        for limit in [OUTAGE + LAST_ATTEMPT, LAST_ATTEMPT + millis(100)] {
            let calls = zone.outside.iter().map(|node| {
                let ids = zone.sessions.iter().map(|session| &session.id);
                join_all(ids.chain([&unknown]).map(|id| setup.call(node, id)))
            });
            let by_node = join_all(calls).await;
            for responses in &by_node {
                let last = responses.last().unwrap();
                last.assert_error(Code::Unavailable, UNAVAILABLE);
                let slowest = responses.iter().map(|response| response.elapsed).max();
                assert_at_most(slowest.unwrap(), limit);
            }
            // A session resumes if its sidecar can confirm it. The worker has counted the two calls in either order.
            for (index, session) in zone.sessions.iter_mut().enumerate() {
                let mut responses: Vec<_> = by_node.iter().map(|all| &all[index]).collect();
                responses.sort_by_key(|response| response.is_ok().then(|| response.sum()));
                for response in responses {
                    session.record(response);
                }
            }
        }
        for node in &zone.outside {
            let opened = setup.client.sum(node, &setup.function, &[]).await;
            assert_eq!(opened.worker(), elsewhere.worker.name);
        }

        setup.cluster.start_all().await;
        for node in setup.cluster.nodes() {
            setup.assert_resume(&node, &mut zone.sessions).await;
        }
        let response = setup.call(&zone.outside[0], &unknown).await;
        response.assert_error(Code::NotFound, NOT_FOUND);
    });
}

#[test]
fn h_23_returning_zone_joins_the_group_that_was_recovered_elsewhere() {
    run(async |sim| {
        let mut zone = Zone::start(&sim).await;
        let setup = &zone.setup;
        let seed = &zone.outside[0];
        let entry = &zone.outside[1];
        let applied = async |node| Some(groups::list(node).await?[HOME].applied);
        let committed = applied(&zone.inside[0]).await;
        let is_current = async || (applied(seed).await >= committed).then_some(());
        sim.until("the seed has every entry", is_current).await;

        zone.inside.iter().for_each(|node| node.process().pause());
        zone.await_group(seed, "the quorum is lost", |group| !group.connected)
            .await;
        let unknown = unknown_id(&zone.sessions[0].id);
        let response = setup.call(entry, &unknown).await;
        response.assert_error(Code::Unavailable, UNAVAILABLE);

        let recover = recover_command(seed);
        let dry_run = seed.admin(&[&recover[..], &["--dry-run"]].concat()).await;
        assert_eq!(number(&dry_run["generation"]), 1);
        assert_eq!(number(&seed.admin(&recover).await["generation"]), 2);
        for node in &zone.outside {
            zone.await_group(node, "the group is recovered", is_recovered)
                .await;
            setup.assert_resume(node, &mut zone.sessions).await;
        }
        let response = setup.call(entry, &unknown).await;
        response.assert_error(Code::NotFound, NOT_FOUND);

        zone.inside.iter().for_each(|node| node.process().resume());
        for node in &zone.inside {
            zone.await_group(node, "the node has joined", is_recovered)
                .await;
            setup.assert_resume(node, &mut zone.sessions).await;
        }
        zone.await_group(seed, "the voters have moved back", |group| {
            group.is_confined_to(HOME)
        })
        .await;
        setup.assert_resume(seed, &mut zone.sessions).await;
        assert_eq!(groups::await_agreement(&setup.cluster).await[HOME], 2);
        setup.assert_distinct_slots(&zone.sessions).await;
    });
}

#[test]
fn h_23_c_rsm_4_previous_generation_does_not_deny_a_session_of_the_new_one() {
    run(async |sim| {
        let zone = Zone::start(&sim).await;
        let setup = &zone.setup;
        let seed = &zone.outside[0];
        let stale = &zone.inside[0];
        let [inside, outside] =
            [&zone.inside, &zone.outside].map(|side| side.iter().map(Node::ip).collect::<Vec<_>>());
        sim.network().partition(&inside, &outside);
        zone.await_group(seed, "the zone is out of reach", |group| !group.connected)
            .await;
        seed.admin(&recover_command(seed)).await;
        zone.await_group(seed, "the group is recovered", is_recovered)
            .await;
        let open = async || {
            let response = setup.client.sum(seed, &setup.function, &[]).await;
            response.is_ok().then(|| response.session())
        };
        let id = sim.until("a session is opened", open).await;

        // The zone reaches the catalog's leader again, but has not received the recovery yet.
        sim.network().heal();
        for node in &zone.inside {
            for from in &outside {
                sim.network()
                    .set_firewall(Some(*from), node.address("peer"), Firewall::Reject);
            }
        }
        let groups = stale.groups().unwrap();
        let reaches_catalog = async || groups.catalog().connected().then_some(());
        sim.until("the zone reaches the catalog", reaches_catalog)
            .await;
        let region = id.parse::<RequestId>().unwrap().region().unwrap();
        let directory = groups.region(region).unwrap();
        assert_eq!((directory.generation(), directory.connected()), (1, true));

        let response = setup.call(stale, &id).await;
        response.assert_error(Code::Unavailable, UNAVAILABLE);
    });
}

#[test]
fn h_43_name_keeps_its_session_after_a_recovery_has_lost_its_claim() {
    run(async |sim| {
        let zone = Zone::start(&sim).await;
        let setup = &zone.setup;
        let [seed, other] = &zone.outside[..] else {
            unreachable!()
        };
        let call = async |node, name| {
            setup
                .client
                .sum(node, &setup.function, &[("x-pontoon-session", name)])
                .await
        };
        call(&zone.inside[0], "first").await.session();
        Sidecar::attach(&setup.cluster, &setup.function, "far", &other.region, &[]).await;
        sim.advance(secs(1)).await;

        // The seed misses the claim.
        let inside = Vec::from_iter(zone.inside.iter().map(Node::ip));
        sim.network().partition(&inside, &[seed.ip()]);
        sim.advance(secs(5)).await;
        let id = call(other, "room").await.session();
        zone.inside.iter().for_each(|node| node.process().pause());
        sim.advance(secs(5)).await;
        seed.admin(&recover_command(seed)).await;
        for node in [seed, other] {
            zone.await_group(node, "the group is recovered", is_recovered)
                .await;
            assert_eq!(call(node, "room").await.session(), id);
        }
        let new = call(other, "hall").await.session();
        assert_eq!(call(seed, "hall").await.session(), new);
    });
}
