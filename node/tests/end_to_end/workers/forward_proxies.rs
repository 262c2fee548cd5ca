//! Tests of a sidecar whose environment names a forward proxy that it doesn't support: it warns and connects directly, never
//! contacts the proxy, and never prints its password (K-CON-1).

use super::fixtures::{RequestHeaders, TIMEOUT, listen, respond};
use super::shared;
use crate::support::member::free;
use crate::support::process::Process;
use crate::support::worker::{Function, Sidecar, attached};
use crate::support::{cluster, wait};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use std::io::{self, BufReader};
use std::net::{TcpListener, TcpStream};
use std::process::Command;

const PASSWORD: &str = "hunter2secret";
const UNSUPPORTED: &str = "only http:// proxies are supported";

/// A worker that passes its health check.
fn serve(stream: TcpStream) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    RequestHeaders::read(&mut stream)?;
    respond(stream.get_mut(), 200, "")
}

/// A sidecar without the proxy variables of the test's own environment.
fn sidecar(node: &str, name: &str, key: &str) -> Command {
    let mut command = Sidecar::command_with_nodes(&[node], name, "us-east", &listen(serve), key);
    // Names below `localhost` need no DNS server (RFC 6761), so this one doesn't exist.
    command.args(["--dns", &free()]);
    for variable in ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY"] {
        command.env_remove(variable);
        command.env_remove(variable.to_lowercase());
    }
    command
}

/// A name for a port on loopback. A proxy of the environment is not used for `localhost` itself, or for loopback addresses.
fn by_name(address: &str) -> String {
    address.replace("127.0.0.1", "node.localhost")
}

/// A proxy that accepts nothing, so that any connection stays in its backlog.
struct UnusedProxy(TcpListener);

impl UnusedProxy {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        listener.set_nonblocking(true).expect("a valid socket");
        Self(listener)
    }

    fn url(&self, scheme: &str) -> String {
        let address = self.0.local_addr().expect("an address");
        format!("{scheme}://user:{PASSWORD}@{address}")
    }

    #[track_caller]
    fn assert_not_contacted(&self) {
        assert!(self.0.accept().is_err(), "the proxy was contacted");
    }
}

#[track_caller]
fn assert_no_password(output: &str) {
    let encoded = STANDARD.encode(format!("user:{PASSWORD}"));
    let leaks = output.contains(PASSWORD) || output.contains(&encoded);
    assert!(!leaks, "the password is in the output:\n{output}");
}

#[test]
fn k_con_1_unsupported_proxy_of_the_environment_is_never_contacted() {
    // The direct connection fails, which is when a sidecar falls back to the proxy.
    let node = by_name(&free());
    let logs = cluster::folder();
    for (variable, scheme) in [
        ("HTTPS_PROXY", "https"),
        ("https_proxy", "https"),
        ("HTTPS_PROXY", "socks5"),
        ("ALL_PROXY", "socks5h"),
    ] {
        let proxy = UnusedProxy::start();
        let mut command = sidecar(&node, "unsupported", "pnt_w_unused");
        command.env(variable, proxy.url(scheme));
        let sidecar = Process::start(&format!("{variable}-{scheme}"), &logs, &mut command);
        wait::until(TIMEOUT, "the failed dial names the proxy", || {
            proxy.assert_not_contacted();
            let output = sidecar.output();
            let explains = |line: &str| line.contains(&node) && line.contains(UNSUPPORTED);
            output.lines().any(explains).then_some(())
        });
        proxy.assert_not_contacted();
        assert_no_password(&sidecar.output());
    }
}

#[test]
fn k_con_1_sidecar_with_unsupported_proxy_warns_and_attaches_directly() {
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let name = "proxy-ignored";
    let proxy = UnusedProxy::start();
    let function = Function::create(cluster, name, &[]);
    let node = by_name(&cluster.ready().nodes[0].worker);
    let mut command = sidecar(&node, name, &function.worker_key);
    command.env("HTTPS_PROXY", proxy.url("https"));
    let sidecar = Process::start(name, &cluster.data().join("logs"), &mut command);
    attached(cluster, name, 1);
    wait::until(TIMEOUT, "the warning", || {
        sidecar.output().contains(UNSUPPORTED).then_some(())
    });
    proxy.assert_not_contacted();
    assert_no_password(&sidecar.output());
}
