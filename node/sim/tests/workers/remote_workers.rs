//! Tests how a sidecar detects the restart or death of a worker on another machine, whose process it can't see (C-RSM-7,
//! K-HLT-1).

use crate::workers::fixture::{Fixture, ONE_NODE};
use crate::workers::http_client::session_of;
use crate::workers::server::{RequestHeaders, Stream, listen, respond};
use pontoon_sim::{Function, Process, Sidecar, Sim, Worker, millis, run, secs};

/// Serves HTTP/1.1 on all addresses of a machine.
fn serve(machine: &Worker) -> Process {
    listen(machine, "0.0.0.0:8000", async |mut stream: Stream| {
        loop {
            RequestHeaders::read(&mut stream).await?;
            respond(&mut stream, 200, "ok").await?;
        }
    })
}

struct Site {
    fixture: Fixture,
    function: Function,
    machine: Worker,
    sidecar: Sidecar,
}

impl Site {
    /// The sidecar reaches the worker as `gpu.test`.
    async fn start(sim: &Sim) -> (Site, Process) {
        let fixture = Fixture::start(sim, &ONE_NODE).await;
        let function = fixture.function(&["--slots", "4", "--wait", "10s"]).await;
        let machine = Worker::new(sim, "gpu", "eu");
        let gateway = Worker::new(sim, "gateway", "eu");
        sim.network()
            .set_name("gpu.test", &[machine.machine().ip()]);
        let server = serve(&machine);
        let flags = ["--worker", "gpu.test:8000", "--dead-after", "60"];
        let sidecar = Sidecar::start_without_on_end(&fixture.cluster, &function, &gateway, &flags);
        sidecar.attached(1).await;
        (
            Site {
                fixture,
                function,
                machine,
                sidecar,
            },
            server,
        )
    }

    /// Makes a call that must get this status, and returns its session.
    async fn call(&self, session: Option<&str>, status: u16) -> Option<String> {
        let headers = Vec::from_iter(session.map(|id| ("nvcf-reqid", id)));
        let call = self
            .fixture
            .post(&self.fixture.nodes[0], &self.function, "/", &headers);
        let response = call.returns(status).await;
        (status == 200).then(|| session_of(&response))
    }
}

/// Proves C-RSM-7b.
#[test]
fn c_rsm_7_restart_that_refuses_connections_for_400_ms_ends_the_sessions() {
    run(async |sim| {
        let (site, mut server) = Site::start(&sim).await;
        for turn in 0..8 {
            let session = site.call(None, 200).await;
            // The worker's idle connection closes meanwhile.
            sim.advance(millis(3_000 + 260 * turn)).await;
            site.call(session.as_deref(), 200).await;
            sim.advance(millis(70 * turn)).await;
            server.kill();
            sim.advance(millis(400)).await;
            server = serve(&site.machine);
            site.call(session.as_deref(), 404).await;
        }
    });
}

/// Proves K-HLT-1b.
#[test]
fn k_hlt_1_unreachable_worker_keeps_its_sessions_until_dead_after() {
    run(async |sim| {
        let (site, _server) = Site::start(&sim).await;
        let session = site.call(None, 200).await;
        let ip = site.machine.machine().ip();
        sim.network().set_isolated(ip, true);
        site.fixture
            .await_worker(&site.sidecar, "draining (health)", secs(5))
            .await;
        sim.advance(secs(40)).await;
        sim.network().set_isolated(ip, false);
        site.call(session.as_deref(), 200).await;
        site.call(None, 200).await;

        sim.network().set_isolated(ip, true);
        sim.advance(secs(65)).await;
        site.call(session.as_deref(), 404).await;
    });
}

/// Proves K-HLT-1b.
#[test]
fn k_hlt_1_unreachable_worker_whose_name_has_moved_is_dead() {
    run(async |sim| {
        let (site, _server) = Site::start(&sim).await;
        let session = site.call(None, 200).await;
        let successor = Worker::new(&sim, "successor", "eu");
        let _server = serve(&successor);
        sim.network()
            .set_isolated(site.machine.machine().ip(), true);
        sim.network()
            .set_name("gpu.test", &[successor.machine().ip()]);
        sim.advance(secs(6)).await;
        site.call(session.as_deref(), 404).await;
        site.call(None, 200).await;
    });
}
