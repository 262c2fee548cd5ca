//! A round-robin TCP load balancer on a machine of its own. With one backend it is a proxy that a test can delay or stop.

use pontoon_net::socket::{TcpListener, TcpStream};
use pontoon_net::tasks::{self, Kind};
use pontoon_sim::{Machine, Process, Sim};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::io::InspectWriter;

pub struct LoadBalancer {
    pub address: SocketAddr,
    pub process: Process,
    name: String,
    backends: Vec<SocketAddr>,
    drops_connects: Arc<AtomicBool>,
    idle_timeout: Arc<OnceLock<Duration>>,
}

impl LoadBalancer {
    pub fn start(sim: &Sim, name: &str, backends: &[SocketAddr]) -> LoadBalancer {
        LoadBalancer::start_on(&sim.machine(name, ""), name, backends)
    }

    fn start_on(machine: &Machine, name: &str, backends: &[SocketAddr]) -> LoadBalancer {
        let balancer = LoadBalancer {
            address: machine.address(443),
            process: machine.process(name),
            name: name.to_owned(),
            backends: backends.to_vec(),
            drops_connects: Arc::default(),
            idle_timeout: Arc::default(),
        };
        let host = balancer.process.host();
        let listener = host.enter(|| TcpListener::bind(balancer.address));
        let listener = listener.expect("a free port");
        let backends = backends.to_vec();
        let drops = Arc::clone(&balancer.drops_connects);
        let idle_timeout = Arc::clone(&balancer.idle_timeout);
        balancer.process.spawn(async move {
            for backend in backends.into_iter().cycle() {
                let (stream, _) = listener.accept().await.expect("a connection");
                let forwarding = forward(
                    stream,
                    backend,
                    drops.load(Ordering::Relaxed),
                    idle_timeout.get().copied(),
                );
                tasks::spawn(Kind::Worker, "forward", forwarding);
            }
        });
        balancer
    }

    /// Starts a new process at the same address, after the test has killed the previous one.
    pub fn restart(&mut self) {
        *self = LoadBalancer::start_on(self.process.machine(), &self.name, &self.backends);
    }

    /// Makes new connections close after this long without traffic.
    pub fn set_idle_timeout(&self, timeout: Duration) {
        self.idle_timeout.get_or_init(|| timeout);
    }

    /// Sets whether new connections that begin with CONNECT or a WebSocket upgrade get no response. Control streams always pass.
    pub fn set_drops_connects(&self, drops: bool) {
        self.drops_connects.store(drops, Ordering::Relaxed);
    }
}

async fn forward(
    mut client: TcpStream,
    backend: SocketAddr,
    drops: bool,
    idle_timeout: Option<Duration>,
) -> io::Result<()> {
    let mut first = [0];
    if drops && client.peek(&mut first).await? == 1 && matches!(&first, b"C" | b"G") {
        tokio::io::copy(&mut client, &mut tokio::io::sink()).await?;
        return Ok(());
    }
    let mut server = TcpStream::connect(backend).await?;
    let active = Notify::new();
    let mut client = InspectWriter::new(&mut client, |_: &[u8]| active.notify_one());
    let mut server = InspectWriter::new(&mut server, |_: &[u8]| active.notify_one());
    let idle = async {
        while timeout(idle_timeout?, active.notified()).await.is_ok() {}
        Some(())
    };
    tokio::select! {
        copied = tokio::io::copy_bidirectional(&mut client, &mut server) => copied.map(drop),
        Some(()) = idle => Ok(()),
    }
}
