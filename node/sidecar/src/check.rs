//! `pontoon sidecar --check`: tests each address of `--nodes` step by step, and then the worker (K-OPS-2).
//!
//! It connects as a sidecar does, but never attaches.

use super::Stop;
use super::control::trial_hello;
use super::options::Settings;
use super::transport::{ConnectError, ConnectOptions, Framing, Probed, Step, TIMED_OUT};
use super::worker::detected::Detected;
use super::worker::health::{LastReceived, WorkerState};
use super::worker::identity::{Identity, Platform};
use super::worker::{host, http, shared_port};
use crate::incarnation::process_record;
use crate::worker::models;
use ::http::StatusCode;
use pontoon_net::clock;
use pontoon_net::discovery::address::Address;
use pontoon_net::socket::{self, TcpStream};
use pontoon_net::tls::Stream;
use pontoon_proto::connect::{PROBE_TRANSFER, WorkerProtocol, printable};
use pontoon_proto::sentences;
use pontoon_proto::worker::refused::{Detail, Reason};
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// The timeout of a step. A node closes a probe after 11 s, which is enough for both directions of the transfer.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// The TCP_MAXSEG with which a stalled transfer is repeated: IPv4's default, which passes every path.
const SMALL_SEGMENT: u32 = 536;

/// A path for which LLM servers want their key. llama-server's model list needs none.
const PROTECTED_PATH: &str = "/v1/chat/completions";

/// Exit codes, as in sysexits.h.
const USAGE: u8 = 64;
const UNAVAILABLE: u8 = 69;
const NO_PERMISSION: u8 = 77;

const MTU_ADVICE: &str = "the likely cause is the MTU: the path drops packets of 1,240 bytes, as nested VPNs can. Clamp the MSS \
                          on the router, lower this machine's MTU, or allow ICMP \"fragmentation needed\"";

/// A step that failed.
struct FailedStep {
    step: &'static str,
    cause: String,
    advice: String,
    code: u8,
}

impl FailedStep {
    fn new(step: &'static str, cause: impl Display, advice: impl Display) -> Self {
        let cause = cause.to_string();
        let advice = advice.to_string();
        Self {
            step,
            cause,
            advice,
            code: UNAVAILABLE,
        }
    }
}

/// The results of a check that an installation acts on.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Findings {
    /// A node has reported that the version has no sessions.
    pub(crate) is_stateless: bool,
    /// Sessions survive a restart of the sidecar.
    pub(crate) keeps_sessions: bool,
    pub(crate) sharing: shared_port::Sharing,
    /// Each session may have to stay in one process, but the processes are invisible.
    pub(crate) hides_grpc_processes: bool,
}

struct Check<'a> {
    settings: &'a Settings,
    print: fn(&str),
    first_failure: Option<Stop>,
    findings: Findings,
    /// A node has reported that the version has `--models auto`.
    needs_model_list: bool,
}

/// Runs all checks, and prints a line for each step.
///
/// # Errors
///
/// The first step that failed, with its exit code. With `any_node`, as for an installation, nodes may fail if one passes, and a
/// forwarder's server may still be starting. The installation reports on a shared port itself, because it sees all processes.
pub async fn run(settings: &Settings, any_node: bool, print: fn(&str)) -> Result<Findings, Stop> {
    let mut check = Check {
        settings,
        print,
        first_failure: None,
        findings: Findings::default(),
        needs_model_list: false,
    };
    let mut has_node = false;
    for address in &settings.nodes {
        print(&format!("node {address}"));
        let result = check.node(address).await;
        has_node |= result.is_ok();
        check.conclude(address, result);
    }
    if any_node && has_node && check.first_failure.take().is_some() {
        print("Some nodes have failed the check. The sidecar uses the others.");
    }
    if check.findings.is_stateless {
        check.report(
            "ok",
            "version",
            "stateless, so there are no sessions to keep",
        );
    }
    print(&format!("worker {}", settings.worker));
    let result = check.worker(any_node).await;
    check.conclude(&settings.worker.to_string(), result);
    check.first_failure.map_or(Ok(check.findings), Err)
}

impl Check<'_> {
    fn report(&self, result: &str, step: &str, text: impl Display) {
        (self.print)(&format!("  {result:<8}{step:<10}{text}"));
    }

    fn conclude(&mut self, subject: &str, result: Result<(), FailedStep>) {
        let Err(failure) = result else { return };
        self.report("FAILED", failure.step, &failure.cause);
        self.report("", "", &failure.advice);
        let text = format!("the {} check of {subject} failed", failure.step);
        self.first_failure.get_or_insert(Stop {
            code: failure.code,
            text,
        });
    }

    async fn node(&mut self, address: &str) -> Result<(), FailedStep> {
        let settings = self.settings;
        let transport = &settings.transport;
        let target = transport.tcp_address(address);
        let proxy = transport.proxy().address_for(target);
        if let Some(why) = transport.proxy().unusable_for(target) {
            self.report(
                "warning",
                "proxy",
                format!("HTTPS_PROXY or ALL_PROXY is ignored: {why}"),
            );
        }
        self.dns(target, proxy.is_some()).await?;
        let socket = self.tcp(target, proxy).await?;
        let bbr = transport.uses_bbr().then(|| socket.select_bbr());
        drop(socket);
        self.tunnel(address).await?;
        self.key(address).await?;
        self.transfer(address).await?;
        self.bbr(bbr);
        Ok(())
    }

    async fn dns(&self, target: &str, has_proxy: bool) -> Result<(), FailedStep> {
        if let Ok(Address::Socket(_)) = target.parse() {
            return Ok(());
        }
        match within(socket::resolve(target)).await {
            Ok(sockets) => {
                let sockets: Vec<_> = sockets.iter().map(ToString::to_string).collect();
                self.report("ok", "DNS", sockets.join(", "));
            }
            Err(_) if has_proxy => self.report("skipped", "DNS", "resolved by the proxy"),
            Err(error) => {
                let advice =
                    "correct the name in --nodes, or set --dns to servers that can resolve it";
                return Err(FailedStep::new("DNS", error, advice));
            }
        }
        Ok(())
    }

    async fn tcp(&self, target: &str, proxy: Option<String>) -> Result<TcpStream, FailedStep> {
        let started = clock::now();
        let dialed = self
            .settings
            .transport
            .proxy()
            .dial(target, STEP_TIMEOUT)
            .await;
        let milliseconds = started.elapsed().as_millis();
        let socket = dialed.map_err(|error| match (&proxy, error.kind()) {
            (Some(proxy), _) => FailedStep::new(
                "proxy",
                printable(&error.to_string()),
                format!("check that the proxy {proxy} is running, accepts the user and password, and allows CONNECT \
                     to {target}"),
            ),
            (None, io::ErrorKind::ConnectionRefused) => FailedStep::new(
                "TCP",
                error,
                "check that the node is running, and that --nodes has its worker port (10086 by default)",
            ),
            (None, _) => FailedStep::new(
                "TCP",
                error,
                format!("allow outbound connections to {target} in the firewall, or use --proxy, or an ingress with --nodes https://HOST"),
            ),
        })?;
        // A proxy of the environment is used only if the direct connection is slower.
        let proxied = async { socket::resolve(proxy.as_ref()?).await.ok() }.await;
        match socket.peer_addr() {
            Ok(peer) if proxied.is_some_and(|proxies| proxies.contains(&peer)) => {
                self.report(
                    "ok",
                    "proxy",
                    format!("connected through {peer} in {milliseconds} ms"),
                );
            }
            _ => self.report("ok", "TCP", format!("connected in {milliseconds} ms")),
        }
        Ok(socket)
    }

    /// Checks TLS and a tunnel.
    async fn tunnel(&self, address: &str) -> Result<(), FailedStep> {
        let transport = &self.settings.transport;
        let probed = transport
            .probe(address, ConnectOptions::new(STEP_TIMEOUT))
            .await;
        match &probed {
            Err(
                error @ ConnectError {
                    step: Step::Tcp, ..
                },
            ) => {
                return Err(FailedStep::new(
                    "TCP",
                    error,
                    "only the first connection succeeded: check the firewall's connection limits",
                ));
            }
            Err(
                error @ ConnectError {
                    step: Step::Tls, ..
                },
            ) => {
                return Err(FailedStep::new(
                    "TLS",
                    error,
                    self.tls_advice(address, error).await,
                ));
            }
            _ if transport.trust_for(address).is_some() => {
                self.report("ok", "TLS", "the certificate is valid")
            }
            _ => self.report("skipped", "TLS", "plaintext, because there is no --ca-file"),
        }
        let probed = probed
            .map_err(|error| FailedStep::new("tunnel", error, transport.tunnel_advice(address)))?;
        let text = match probed.framing {
            Framing::Raw => "CONNECT reaches a node",
            Framing::WebSocket => "a WebSocket reaches a node",
        };
        self.report("ok", "tunnel", text);
        Ok(())
    }

    async fn tls_advice(&self, address: &str, error: &ConnectError) -> &'static str {
        match (
            error.has_timed_out(),
            self.settings.transport.is_https(address),
        ) {
            // The ClientHello is the first large packet.
            (true, _) if self.probe_with_small_segments(address).await.is_some() => MTU_ADVICE,
            (true, _) => "check whether a firewall filters TLS, for example by server name",
            (false, true) => {
                "check that the ingress serves HTTPS on this port, with a certificate for this host from a trusted CA"
            }
            (false, false) => {
                "check that this is the worker port (10086 by default) of a node with [tls], and that --ca-file has its CA; for an \
                 ingress with a public certificate, use --nodes https://HOST"
            }
        }
    }

    async fn probe_with_small_segments(&self, address: &str) -> Option<Probed> {
        let options = ConnectOptions {
            max_segment: SMALL_SEGMENT,
            ..ConnectOptions::new(STEP_TIMEOUT)
        };
        self.settings.transport.probe(address, options).await.ok()
    }

    async fn key(&mut self, address: &str) -> Result<(), FailedStep> {
        // The handshake may time out once, and then be retried in its short form.
        let rejection = timed(
            3 * STEP_TIMEOUT,
            trial_hello::send(self.settings, address, String::new()),
        )
        .await;
        let rejection = rejection.map_err(|error| {
            let advice = "the control stream failed: check that the nodes are ready, and that load balancers forward TCP unchanged";
            FailedStep::new("key", printable(&error.to_string()), advice)
        })?;
        let (code, advice) = match rejection.reason() {
            _ if sentences::detail(&rejection) == Detail::CheckPassed => {
                self.findings.is_stateless |= rejection.stateless;
                self.needs_model_list |= rejection.needs_model_list;
                self.report(
                    "ok",
                    "key",
                    format!("accepted for the region {}", self.settings.region),
                );
                return Ok(());
            }
            Reason::Key | Reason::VersionUnknown => (
                NO_PERMISSION,
                "create a key with `pontoon key create --kind worker --tenant TENANT-ID --version VERSION-ID`",
            ),
            Reason::Malformed => (
                USAGE,
                "correct the options; `pontoon region list` shows the regions",
            ),
            _ => (UNAVAILABLE, "retry, or run `pontoon cluster health`"),
        };
        Err(FailedStep {
            code,
            ..FailedStep::new("key", printable(&rejection.text), advice)
        })
    }

    async fn transfer(&self, address: &str) -> Result<(), FailedStep> {
        let probed = self
            .settings
            .transport
            .probe(address, ConnectOptions::new(STEP_TIMEOUT))
            .await;
        let probed = probed.map_err(|error| {
            FailedStep::new("transfer", error, "the tunnel worked a moment ago: retry")
        })?;
        let cause = match transfer(probed.stream).await {
            Ok(text) => {
                self.report("ok", "transfer", text);
                return Ok(());
            }
            Err(cause) => cause,
        };
        let small = self.probe_with_small_segments(address).await;
        if let Some(probed) = small
            && transfer(probed.stream).await.is_ok()
        {
            return Err(FailedStep::new(
                "transfer",
                format!("{cause}, but it works with small packets"),
                MTU_ADVICE,
            ));
        }
        Err(FailedStep::new(
            "transfer",
            cause,
            format!("unless the line is saturated or slower than 250 kbit/s, {MTU_ADVICE}"),
        ))
    }

    /// `selected` is `None` with `--no-bbr`.
    fn bbr(&self, selected: Option<io::Result<()>>) {
        match selected {
            None => self.report("skipped", "BBR", "disabled by --no-bbr"),
            Some(Ok(())) => self.report("ok", "BBR", "in use"),
            Some(Err(error)) if error.kind() == io::ErrorKind::Unsupported => {
                self.report("skipped", "BBR", "not supported on this system");
            }
            Some(Err(error)) => {
                self.report(
                    "warning",
                    "BBR",
                    format!("not in use, so packet loss lowers throughput more: {error}"),
                );
                let advice = "as root, run `modprobe tcp_bbr` and `sysctl -w net.ipv4.tcp_allowed_congestion_control=\"reno cubic bbr\"`";
                self.report("", "", advice);
            }
        }
    }

    /// Reports the protocol only if the worker has shown it. A silent server passes the default health check.
    fn protocol(&self, worker: &Detected, status: &io::Result<StatusCode>) {
        let protocol = match (
            &self.settings.grpc_worker,
            worker.support.borrow().versions(),
            status,
        ) {
            (None, WorkerProtocol::Http1, Err(error)) => {
                let seen = format!(
                    "accepts connections, but has sent no HTTP response: {}",
                    printable(&error.to_string())
                );
                self.report("warning", "health", seen);
                return self.report("", "", "unless it is only busy, check --worker: Pontoon forwards HTTP, gRPC and WebSocket, but no raw TCP");
            }
            (Some(_), ..) | (_, WorkerProtocol::Http1AndGrpc, _) => "HTTP/1.1 and gRPC",
            (None, WorkerProtocol::Http2, _) => "HTTP/2",
            (None, WorkerProtocol::Both, _) => "HTTP/1.1 and HTTP/2",
            (None, WorkerProtocol::Http1, Ok(_)) => "HTTP/1.1",
        };
        self.report("ok", "health", format!("healthy, and supports {protocol}"));
    }

    /// Warns if the version needs a list of models, and the server has none.
    async fn model_list(&self, worker: &Detected) {
        if !self.needs_model_list {
            return;
        }
        let status = get_status(worker, models::PATH).await;
        if let Some(status) = status
            .ok()
            .filter(|status| matches!(status.as_u16(), 404 | 405 | 501))
        {
            self.report("warning", "models", format!("GET {} gets {status}, so the worker receives the calls for all unlisted models", models::PATH));
            self.report("", "", "publish it with --models NAME instead of --models auto, with the name that its clients send");
        }
    }

    /// Checks whether the worker's server wants a key, and accepts the given one.
    fn server_key(
        &self,
        worker: &Detected,
        status: io::Result<StatusCode>,
    ) -> Result<(), FailedStep> {
        match (
            status.map(|status| status == StatusCode::UNAUTHORIZED),
            &worker.target.server_key,
        ) {
            (Ok(true), Some(_)) => {
                let step = FailedStep::new(
                    "API key",
                    "the worker responds with 401",
                    "write the server's current key into --server-key-file",
                );
                return Err(FailedStep {
                    code: NO_PERMISSION,
                    ..step
                });
            }
            (Ok(true), None) => {
                self.report("warning", "API key", "the worker responds with 401");
                self.report(
                    "",
                    "",
                    "give the server's key with --server-key-file, unless clients send their own",
                );
            }
            (Ok(false), Some(_)) => self.report("ok", "API key", "the worker doesn't reject it"),
            _ => {}
        }
        Ok(())
    }

    /// Reports whether sessions would survive a restart of the sidecar, and whether one of the worker would be noticed.
    fn identity(&mut self, identity: &Identity) {
        let needs_record = identity.layout().needs_record();
        let is_recordable = !needs_record || process_record::file(self.settings).is_some();
        let (problem, advice) = match (identity, Platform::current()) {
            _ if identity.fingerprint().is_some() && is_recordable => {
                let obstacle = crate::survival::obstacle(self.settings, identity);
                self.findings.keeps_sessions = obstacle.is_none();
                let text = match obstacle {
                    None => "identified, so sessions survive a restart of the sidecar".to_owned(),
                    Some(obstacle) => format!(
                        "identified, but a restart of the sidecar ends its sessions: {obstacle}"
                    ),
                };
                self.report("ok", "process", &text);
                if let Identity::Listeners(_) = identity {
                    self.report(
                        "",
                        "",
                        "by its listener, because its process is not visible",
                    );
                } else if needs_record {
                    self.report(
                        "",
                        "",
                        "if its state directory is writable, to record the sessions' processes",
                    );
                }
                return;
            }
            _ if self.findings.is_stateless => return,
            (Identity::ProcessIds(_), _) => {
                return self.report("ok", "process", "visible, so its restart is detected");
            }
            (_, Platform::Linux) => (
                "cannot identify the worker's process, so sessions end with the sidecar, and a second one does not stand by",
                "that needs a loopback address or a Unix socket; in Kubernetes, with --grpc-worker or without a state directory, also a single process",
            ),
            _ => (
                "cannot see the worker's process, so a fast restart can go unnoticed",
                "that needs a loopback address, and on macOS a sidecar that runs as the worker's user",
            ),
        };
        self.report("warning", "process", problem);
        self.report("", "", advice);
    }

    /// Reports several processes on the worker's port. Fails if sessions may have to stay in one, and can't.
    async fn shared_port(
        &mut self,
        worker: &Detected,
        is_installation: bool,
    ) -> Result<(), FailedStep> {
        if self.findings.is_stateless {
            return Ok(());
        }
        self.findings.sharing = shared_port::Sharing::of(worker).await;
        self.findings.hides_grpc_processes = shared_port::hides_grpc_processes(worker).await;
        if is_installation {
            return Ok(());
        }
        if self.findings.hides_grpc_processes {
            return Err(FailedStep {
                code: USAGE,
                ..FailedStep::new("process", shared_port::HIDDEN, shared_port::HIDDEN_ADVICE)
            });
        }
        if let Some(line) = shared_port::describe(&worker.target, self.findings.sharing) {
            self.report("note", "process", line);
        }
        Ok(())
    }

    async fn worker(&mut self, is_installation: bool) -> Result<(), FailedStep> {
        if !self.settings.command.is_empty() {
            self.report(
                "skipped",
                "health",
                "--check doesn't start the worker's command",
            );
            return Ok(());
        }
        let mut probe = self.settings.health_probe(LastReceived::default());
        match probe.check().await {
            WorkerState::Alive { serving: true } => {
                let status = get_status(probe.found(), PROTECTED_PATH).await;
                self.protocol(probe.found(), &status);
                self.model_list(probe.found()).await;
                if self.settings.host.is_none() && host::check(probe.found()).await {
                    self.report("warning", "host", host::PROBLEM);
                    self.report("", "", host::ADVICE);
                }
                self.identity(&probe.found().identity);
                self.shared_port(probe.found(), is_installation).await?;
                self.server_key(probe.found(), status)
            }
            WorkerState::Alive { serving: false } => {
                self.server_key(
                    probe.found(),
                    get_status(probe.found(), PROTECTED_PATH).await,
                )?;
                Err(FailedStep::new(
                    "health",
                    "the worker is running, but fails its health check",
                    "wait until it is ready, or correct --health",
                ))
            }
            WorkerState::Stopped(cause) if is_installation && probe.has_no_server() => {
                self.report("warning", "health", cause);
                let advice = "the worker gets calls once its server listens; in a container, that must be on 0.0.0.0";
                self.report("", "", advice);
                Ok(())
            }
            WorkerState::Unsure(cause)
            | WorkerState::Unreachable(cause)
            | WorkerState::Stopped(cause)
            | WorkerState::Dead(cause) => {
                let advice = "start the worker, or correct --worker and --health";
                Err(FailedStep::new("health", cause, advice))
            }
        }
    }
}

async fn get_status(worker: &Detected, path: &str) -> io::Result<StatusCode> {
    http::get_any(&worker.target, worker.plain_protocol(), path, STEP_TIMEOUT).await
}

/// Runs the transfer of [`PROBE_TRANSFER`]. Returns its durations, or the direction that failed.
async fn transfer(mut stream: Stream) -> Result<String, String> {
    let kib = PROBE_TRANSFER / 1024;
    let started = clock::now();
    let mut data = vec![0; PROBE_TRANSFER as usize];
    let upload = async {
        stream.write_all(&data).await?;
        stream.flush().await?;
        stream.read_u8().await
    };
    within(upload)
        .await
        .map_err(|error| format!("sending {kib} KiB: {error}"))?;
    let sent = started.elapsed().as_millis();
    let download = async {
        stream.write_u8(0).await?;
        stream.flush().await?;
        stream.read_exact(&mut data).await
    };
    within(download)
        .await
        .map_err(|error| format!("receiving {kib} KiB: {error}"))?;
    let received = started.elapsed().as_millis() - sent;
    Ok(format!(
        "{kib} KiB sent in {sent} ms, and received in {received} ms"
    ))
}

async fn within<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timed(STEP_TIMEOUT, step).await
}

async fn timed<T>(timeout: Duration, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let result = clock::within(timeout, step).await;
    result.unwrap_or_else(|| Err(io::Error::new(io::ErrorKind::TimedOut, TIMED_OUT)))
}
