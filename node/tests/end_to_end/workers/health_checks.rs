//! Tests of a sidecar's HTTPS health checks on a separate port (K-HLT-1).

use super::fixtures::{RequestHeaders, TIMEOUT, listen, respond};
use super::shared;
use crate::support::member::free;
use crate::support::process::Process;
use crate::support::worker::{Function, Sidecar, find, text};
use crate::support::{cluster, raw, wait};
use pontoon_net::clock;
use pontoon_net::tls::frontend::{FrontendFiles, FrontendTls};
use pontoon_net::tls::make::{self, Authority, Validity};
use rustls::{ServerConnection, StreamOwned};
use std::fs;
use std::io::{self, BufReader, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const NOT_SERVING: &str = "draining (health)";

/// Whether a model has been loaded.
#[derive(Clone, Default)]
struct Readiness(Arc<AtomicBool>);

impl Readiness {
    fn set(&self, ready: bool) {
        self.0.store(ready, Ordering::SeqCst);
    }

    /// Responds to `/ready?full=1` with 200 or 503, and to all other paths with 200 and the state.
    fn serve(&self, stream: impl Read + Write) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        let request = RequestHeaders::read(&mut stream)?;
        match (self.0.load(Ordering::SeqCst), request.path()) {
            (true, _) => respond(stream.get_mut(), 200, "ready"),
            (false, "/ready?full=1") => respond(stream.get_mut(), 503, "loading"),
            (false, _) => respond(stream.get_mut(), 200, "loading"),
        }
    }

    fn listen(&self) -> String {
        let readiness = self.clone();
        listen(move |stream| readiness.serve(stream))
    }

    /// Listens with a certificate of a new CA, which it writes to `ca.pem` in `directory`.
    fn listen_with_tls(&self, directory: &Path) -> String {
        let validity = Validity::of_days(clock::unix_seconds(), 1);
        let ca = make::authority("health", validity).expect("a CA");
        let authority = Authority::parse(&ca.cert, &ca.key).expect("a valid CA");
        let names = ["127.0.0.1".to_owned()];
        let pair = make::node(&authority, "worker", &names, validity).expect("a certificate");
        let write = |name: &str, pem: &str| {
            fs::write(directory.join(name), pem).expect("written");
            directory.join(name)
        };
        write("ca.pem", &ca.cert);
        let cert = write("cert.pem", &pair.cert);
        let key = write("key.pem", &pair.key);
        let tls = FrontendTls::open(FrontendFiles { cert, key }).expect("valid files");
        let mut config = (*tls.config()).clone();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let config = Arc::new(config);
        let readiness = self.clone();
        listen(move |stream| {
            let tls = ServerConnection::new(Arc::clone(&config)).map_err(io::Error::other)?;
            readiness.serve(StreamOwned::new(tls, stream))
        })
    }
}

/// Waits until a worker is in this state, and returns its id.
#[track_caller]
fn await_state(name: &str, state: &str) -> String {
    wait::until(TIMEOUT, &format!("{name} is {state}"), || {
        let worker = find(shared(), name)?;
        (worker["state"] == state).then(|| text(&worker, "id"))
    })
}

#[test]
fn k_hlt_1_https_check_decides_whether_the_worker_serves() {
    let cluster = shared();
    let name = "https-check";
    let _logs = cluster.logs_on_panic();
    let readiness = Readiness::default();
    let directory = cluster::folder();
    let health = readiness.listen_with_tls(&directory);
    let function = Function::create(cluster, name, &["--slots", "2"]);
    let worker = readiness.listen();
    let key = &function.worker_key;
    let mut command = Sidecar::command(cluster, name, "us-east", &worker, key);
    command.args(["--health", &format!("https://{health}/ready?full=1")]);
    command
        .arg("--worker-ca-file")
        .arg(directory.join("ca.pem"));
    let _sidecar = Process::start(
        "https-check-sidecar",
        &cluster.data().join("logs"),
        &mut command,
    );
    let id = await_state(name, NOT_SERVING);

    readiness.set(true);
    assert_eq!(await_state(name, "ready"), id);
    let node = cluster.client_address("us-east");
    assert_eq!(
        raw::exchange(node, "GET", "/", &function.keys(&[])).text(),
        "ready"
    );
    readiness.set(false);
    assert_eq!(await_state(name, NOT_SERVING), id);
}

#[test]
fn k_hlt_1_untrusted_health_port_is_reported() {
    let trusted = cluster::folder();
    let untrusted = cluster::folder();
    let readiness = Readiness::default();
    readiness.set(true);
    readiness.listen_with_tls(&trusted);
    let worker = readiness.listen();
    let health = readiness.listen_with_tls(&untrusted);
    let mut command =
        Sidecar::command_with_nodes(&[&free()], "untrusted", "us-east", &worker, "pnt_w_unused");
    command.args([
        "--worker-wait",
        "2",
        "--health",
        &format!("https://{health}/ready?full=1"),
    ]);
    command.arg("--worker-ca-file").arg(trusted.join("ca.pem"));
    let sidecar = Process::start("untrusted", &trusted, &mut command);
    assert!(!sidecar.wait(TIMEOUT).success());
    let output = sidecar.output();
    assert!(
        output.contains(&health) && output.contains("CA"),
        "{output}"
    );
}
