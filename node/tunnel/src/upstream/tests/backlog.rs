//! Tests of how gRPC calls choose among shared tunnels whose links have a backlog, on paused time.

use crate::tunnel::driver::handshake;
use crate::tunnel::{CallKind, Destination, Overrides, Transport, Tunnel, TunnelError};
use crate::upstream::set::{Scope, TunnelSet};
use futures::FutureExt as _;
use futures::future::join_all;
use pontoon_net::clock;
use pontoon_net::link::{self, Backlog, Link, Side};
use pontoon_proto::id::RequestId;
use proptest::collection::vec;
use proptest::prelude::*;
use std::any::Any;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
use tokio::time::sleep;

const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of the tunnel that a dial returns.
const DIALED: u8 = u8::MAX;

/// The id that identifies a tunnel of a test.
fn id(number: u8) -> RequestId {
    RequestId::from_random([number; 16])
}

/// Keeps tunnels open. Nothing polls their drivers, so their backlogs don't change.
#[derive(Default)]
struct Fixture(Vec<Box<dyn Any>>);

impl Fixture {
    async fn link(&mut self, backlog: Backlog) -> link::Handle {
        let (mut stream, mut driver) = link::tunnel(Side::Node);
        let (node, mut sidecar) = duplex(600);
        driver.attach(Link::accepted(Box::new(node), Duration::from_millis(50)));
        if backlog != Backlog::None {
            stream.write_all(&[0; 1_000]).await.unwrap();
        }
        assert!(driver.event().now_or_never().is_none());
        sleep(Duration::from_millis(10)).await;
        if backlog == Backlog::Recent {
            sidecar.read_exact(&mut [0; 600]).await.unwrap();
        }
        assert!(driver.event().now_or_never().is_none());
        let handle = driver.handle().clone();
        assert_eq!(handle.backlog(), backlog);
        self.0.push(Box::new((stream, driver, sidecar)));
        handle
    }

    async fn tunnel(&mut self, number: u8, backlog: Backlog) -> Tunnel {
        let (node, worker) = duplex(1_000);
        let transport = Transport::new(Box::new(node), None, Overrides::default());
        let link = self.link(backlog).await;
        let destination = Destination::Opening(id(number));
        let started = handshake(0, destination, CallKind::Grpc, transport, link, None);
        let (tunnel, running) = started.await.unwrap();
        self.0.push(Box::new((running, worker)));
        tunnel
    }

    /// A set of tunnels without calls, numbered from 0.
    async fn set(&mut self, scope: Scope, backlogs: &[Backlog]) -> TunnelSet {
        let set = TunnelSet::new(scope);
        for (number, backlog) in (0..).zip(backlogs) {
            set.insert(self.tunnel(number, *backlog).await);
        }
        set
    }

    /// Starts a call whose dial would succeed, and returns the id of its tunnel.
    async fn call(&mut self, set: &TunnelSet) -> RequestId {
        let dialed = self.tunnel(DIALED, Backlog::None).await;
        let found = set.stream(CallKind::Grpc, || async { Ok(dialed) });
        let (tunnel, stream) = found.await.unwrap();
        self.0.push(Box::new(stream));
        tunnel.state.destination().id()
    }
}

async fn hanging_dial() -> Result<Tunnel, TunnelError> {
    sleep(DIAL_TIMEOUT).await;
    Err(TunnelError::NoDial)
}

#[tokio::test(start_paused = true)]
async fn calls_take_the_tunnel_with_the_least_backlog() {
    use Backlog::{Current, None, Recent};
    let cases: [(Scope, &[Backlog], [u8; 2]); 5] = [
        (Scope::Node, &[None, Recent, Current], [0, 0]),
        (Scope::Node, &[Recent, Current], [0, DIALED]),
        (Scope::Node, &[Current; 31], [DIALED, DIALED]),
        (Scope::Node, &[Current; 32], [31, 31]),
        (Scope::Connection, &[None, Current], [1, 1]),
    ];
    for (scope, backlogs, expected) in cases {
        let mut fixture = Fixture::default();
        let set = fixture.set(scope, backlogs).await;
        let chosen = [fixture.call(&set).await, fixture.call(&set).await];
        assert_eq!(chosen, expected.map(id), "{backlogs:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn call_does_not_repeat_a_failed_background_dial() {
    let mut fixture = Fixture::default();
    let set = TunnelSet::new(Scope::Node);
    let call = async {
        // Only a set without a tunnel of this core dials in the background.
        set.insert(fixture.tunnel(0, Backlog::Current).await);
        fixture.call(&set).await
    };
    let ((), chosen) = tokio::join!(set.add_local(hanging_dial()), call);
    assert_eq!(chosen, id(0));
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn check_hanging_dials(arrivals_ms: &[u64]) {
    let mut fixture = Fixture::default();
    let set = fixture.set(Scope::Node, &[Backlog::Current]).await;
    let calls = arrivals_ms.iter().map(async |arrival| {
        sleep(Duration::from_millis(*arrival)).await;
        let start = clock::now();
        assert!(set.stream(CallKind::Grpc, hanging_dial).await.is_ok());
        let waited = clock::now() - start;
        assert!(waited <= DIAL_TIMEOUT, "a call waited {waited:?}");
    });
    join_all(calls).await;
    assert_eq!(fixture.call(&set).await, id(DIALED), "dials work again");
}

proptest! {
    #[test]
    fn call_waits_for_at_most_one_failed_dial(arrivals_ms in vec(0..10_000u64, 1..40)) {
        check_hanging_dials(&arrivals_ms);
    }
}
