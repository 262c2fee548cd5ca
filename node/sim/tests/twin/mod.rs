//! Tests the property that what works over a direct connection works through Pontoon (C-FWD-16).
//!
//! A seed [`draw`]s a conversation, which a [`client`] and a [`server`] then [`play`] twice: directly, and through Pontoon. Both
//! must observe the same each time, except for the [`DIFFERENCES`].

mod client;
mod draw;
mod play;
mod server;
mod wire;

use client::Client;
use draw::{Conversation, Cue, End, Entry, Mode, Protocol, SHAPES};
use http::HeaderMap;
use play::{Ending, Observations, Observed, Run, Side};
use pontoon_net::clock;
use pontoon_net::socket::TcpListener;
use pontoon_sim::{
    Cluster, Connect, Function, Process, Sidecar, Sim, Worker, millis, secs, simulate,
};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// The variable that replaces the seeds of a test, such as `40..240`.
const SEEDS_VARIABLE: &str = "PONTOON_TWIN_SEEDS";

/// A conversation hangs if no side observes anything for this long. It exceeds the pauses of both sides together.
const HANGS_AFTER: Duration = secs(30);

const PORT: u16 = 8001;

/// A row of the contract, and the change that it makes to an observation of the direct run.
type Difference = (&'static str, fn(&Conversation, &mut Observed));

/// The differences that the contract states. The headers that Pontoon adds (C-FWD-1, C-FWD-3) are not observed.
const DIFFERENCES: [Difference; 1] = [("C-ERR-10", |talk, direct| {
    // A gRPC stream that loses its connection to the server ends with UNAVAILABLE.
    if talk.groups[0].response.end == End::Close && direct.ending == Ending::Broken {
        direct.ending = Ending::Complete;
        direct.grpc_status = Some(14.into());
    }
})];

/// Proves C-FWD-7b, C-FWD-8c and K-CON-14.
#[test]
fn c_fwd_16_conversations_through_pontoon_equal_direct_ones() {
    check_seeds(0..SHAPES.len() as u64);
}

/// Proves C-LOC-1i.
#[test]
#[ignore = "slow"]
fn c_fwd_16_more_conversations_through_pontoon_equal_direct_ones() {
    // 93 and 114 detect the planted bugs `connect-resets` and `half-close-discards`. In the last one, a client of `connect` cancels
    // directly after a message.
    check_seeds((SHAPES.len() as u64..5 * SHAPES.len() as u64).chain([93, 114, 1_799_429_159_135]));
}

fn check_seeds(default: impl Iterator<Item = u64>) {
    let seeds = std::env::var(SEEDS_VARIABLE).map_or(Vec::from_iter(default), |range| {
        let (start, end) = range.split_once("..").expect("a range such as 40..240");
        Vec::from_iter(start.parse().expect("a number")..end.parse().expect("a number"))
    });
    let failed = Vec::from_iter(seeds.into_iter().filter(|seed| {
        let talk = draw::conversation(*seed);
        let Some(difference) = simulate(*seed, async |sim| compare(&sim, &talk).await) else {
            return false;
        };
        eprintln!("seed {seed}: {:?}: {difference}\n  {talk:?}", talk.shape);
        eprintln!("  repeat with: {SEEDS_VARIABLE}={seed}..{}", seed + 1);
        true
    }));
    assert!(failed.is_empty(), "these seeds differ: {failed:?}");
}

/// Describes the first difference between the two runs.
async fn compare(sim: &Sim, talk: &Conversation) -> Option<String> {
    let direct = run_directly(sim, talk).await;
    assert_works(talk, &direct);
    let proxied = run_through_pontoon(sim, talk).await;
    let mut differences = direct.into_iter().filter_map(|((call, side), mut direct)| {
        let proxied = proxied.get(&(call, side)).cloned().unwrap_or_default();
        for (_row, allow) in DIFFERENCES {
            allow(talk, &mut direct);
        }
        (direct != proxied).then(|| {
            format!("{call:?} at the {side:?}\n  direct: {direct:?}\n  proxied: {proxied:?}")
        })
    });
    let first = differences.next()?;
    if std::env::var_os("PONTOON_SIM_LOG").is_some() {
        eprintln!("{}", sim.log());
    }
    Some(format!(
        "{} differ, such as {first}",
        differences.count() + 1
    ))
}

/// Checks that the direct run is a valid reference: every call has ended, and has delivered all bytes that were read.
fn assert_works(talk: &Conversation, direct: &Observations) {
    let compared = talk.groups.iter().filter(|group| group.is_compared);
    let calls: usize = compared.map(|group| group.calls).sum();
    assert_eq!(direct.len(), 2 * calls, "{talk:?}");
    for ((call, side), observed) in direct {
        let group = &talk.groups[call.group];
        let body = match side {
            Side::Client => group.response,
            Side::Server => group.request,
        };
        let is_delivered =
            body.read_after == Cue::Never || observed.bytes == body.content(call.number).len();
        assert!(
            is_delivered && !observed.is_corrupt && observed.ending != Ending::Open,
            "{call:?} at the {side:?} fails directly: {observed:?}\n{talk:?}"
        );
    }
}

async fn run_directly(sim: &Sim, talk: &Conversation) -> Observations {
    let run = Run::new(talk.clone());
    let server = sim.machine("direct-server", "eu").process("direct-server");
    start_server(&run, &server);
    let client = Client {
        run,
        address: server.machine().address(PORT),
        is_http2: talk.client.is_http2
            && talk.server.has_http2
            && talk.protocol != Protocol::Upgrade,
        headers: HeaderMap::new(),
    };
    let process = sim.machine("direct-client", "eu").process("direct-client");
    observe(sim, &process, client).await
}

async fn run_through_pontoon(sim: &Sim, talk: &Conversation) -> Observations {
    let members: &[_] = match talk.entry {
        Entry::OnlyNode => &[("n1", "eu")],
        Entry::Relayed => &[("n1", "eu"), ("n2", "eu")],
        Entry::Remote => &[("n1", "eu"), ("n2", "asia"), ("n3", "us")],
    };
    sim.network().set_latency("eu", "us", millis(40));
    let cluster = Cluster::new(sim, members);
    cluster.set("limits.window_bytes", talk.window_budget);
    cluster.start_all().await;
    let nodes = cluster.nodes();
    let entry = &nodes[nodes.len() - 1];

    let slots = talk.slots.to_string();
    let mode: &[_] = match talk.mode {
        Mode::Sessions => &[],
        Mode::Stateless => &["--stateless"],
        Mode::Routed => &["--api", "openai", "--models", "auto"],
    };
    let policy = [&["--slots", &slots, "--queue", "10m"], mode].concat();
    let function = Function::create(&cluster, "twin", &policy).await;
    let run = Run::new(talk.clone());
    let worker = Worker::new(sim, "worker", "eu");
    start_server(&run, &worker.machine().process("worker"));
    if talk.entry == Entry::Relayed {
        sim.network()
            .partition(&[worker.machine().ip()], &[entry.ip()]);
    }
    let sidecar = Sidecar::start_without_on_end(&cluster, &function, &worker, talk.sidecar_flags);
    sidecar.attached(1).await;
    // Every node has the worker by then.
    sim.advance(secs(1)).await;

    let caller = pontoon_sim::Client::on_machine(sim, "client", &entry.region);
    let mut client = Client {
        run,
        address: entry.address("client"),
        is_http2: talk.client.is_http2,
        headers: HeaderMap::new(),
    };
    if talk.uses_connect {
        let nodes = std::slice::from_ref(entry);
        let connect = Connect::start(sim, &caller, nodes, &function, "user", &[]).await;
        connect.expect("connect listens");
        client.address = Connect::ADDRESS;
    } else {
        let headers = function.headers(&[]).into_iter();
        client.headers = headers
            .map(|(name, value)| {
                (
                    name.parse().expect("a name"),
                    value.parse().expect("a value"),
                )
            })
            .collect();
    }
    observe(sim, &caller.process, client).await
}

fn start_server(run: &Arc<Run>, process: &Process) {
    let address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT));
    let listener = process.host().enter(|| TcpListener::bind(address));
    process.spawn(server::serve(
        Arc::clone(run),
        listener.expect("a free port"),
    ));
}

/// Runs the client until all calls have ended at both sides, or the conversation hangs.
async fn observe(sim: &Sim, process: &Process, client: Client) -> Observations {
    let run = Arc::clone(&client.run);
    let client = process.spawn(client.converse());
    let mut last = (Observations::new(), clock::now());
    loop {
        sim.advance(secs(1)).await;
        let mut observed = run.observations.lock().clone();
        observed.retain(|(call, _), _| run.group(*call).is_compared);
        let has_ended = observed.values().all(|one| one.ending != Ending::Open);
        if observed != last.0 {
            last = (observed, clock::now());
        } else if client.is_finished() && has_ended || last.1.elapsed() > HANGS_AFTER {
            return observed;
        }
    }
}
