//! Health checks of the worker (contract K-HLT-1).
//!
//! A busy worker may not respond to its health check for minutes, so it counts as dead only if its port refuses
//! connections, it exits, it stays unresponsive for `--dead-after`, or its [identity](super::identity) shows a restart.
//!
//! A check on another port, including the one of `--grpc-worker`, only decides whether the worker accepts work.
//! Liveness is always determined on its main port.
//!
//! Only [`forwarder`] leaves a connection without a request, because that blocks a server that handles one at a time.

use super::check_result::CheckResult;
use super::detected::Detected;
use super::http::{self, HEALTH_PATH, HealthPath};
use super::identity::{Observation, Platform, Sockets, Verdict};
use super::owners::Owners;
use super::protocol::{self, Detection, Support};
use super::target::{Connection, Target};
use super::{forwarder, grpc_health};
use bytes::Bytes;
use h2::client::SendRequest;
use pontoon_net::socket::TcpStream;
use pontoon_net::{clock, platform, tasks};
use pontoon_proto::connect::WorkerProtocol;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout};

/// Timeout of one health check.
const WITHIN: Duration = Duration::from_secs(2).saturating_add(platform::REFUSAL_DELAY);

/// The reason that is reported for a dead worker whose port is closed.
pub(crate) const REFUSES: &str = "the port refuses connections";

/// Timeout for protocol detection, after which the worker is assumed to use HTTP/1.1.
const SILENT_MAX: Duration = Duration::from_secs(15);

/// The pause before a detection is repeated again, and the longer one if it has occupied the server.
const DETECTION_PAUSE: Duration = Duration::from_millis(500);
const SLOW_DETECTION_PAUSE: Duration = Duration::from_secs(5);

/// How long a port may close all connections before its server counts as gone. One at its limit of connections does that too.
const NO_SERVER_MAX: Duration = Duration::from_secs(5);

/// Maximum length of a service's name in a gRPC health check, so that its length takes one byte.
const SERVICE_MAX: usize = 127;

/// The kind of health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Check {
    /// As `Alive`, but an HTTP worker is loading while `GET /health` returns 503, until it has passed once. After a 200,
    /// [`super::health_poll`] continues.
    Auto,
    /// gRPC's health service if the worker supports HTTP/2, else a connection. Any response other than `NOT_SERVING` passes.
    Alive,
    /// `grpc.health.v1.Health/Check` for a service; the empty name is the whole server. A gRPC server without this service
    /// counts as serving.
    Grpc(String),
    /// A GET request for this path: 2xx is serving.
    Http(String),
    /// A TCP connection.
    Tcp,
}

impl Check {
    /// Parses `auto`, `grpc`, `grpc:SERVICE`, `http:/PATH` or `tcp`.
    pub fn parse(text: &str) -> Option<Self> {
        match text.split_once(':') {
            None if text == "auto" => Some(Check::Auto),
            None if text == "grpc" => Some(Check::Grpc(String::new())),
            None if text == "tcp" => Some(Check::Tcp),
            Some(("http", path)) if path.starts_with('/') => Some(Check::Http(path.to_owned())),
            Some(("grpc", service))
                if (1..=SERVICE_MAX).contains(&service.len()) && !service.contains(['/', ':']) =>
            {
                Some(Check::Grpc(service.to_owned()))
            }
            _ => None,
        }
    }
}

/// The time at which the worker last sent data on any of its connections.
#[derive(Clone, Debug)]
pub struct LastReceived {
    origin: Instant,
    /// Milliseconds after the origin.
    millis: Arc<AtomicU64>,
}

impl Default for LastReceived {
    fn default() -> Self {
        Self {
            origin: clock::now(),
            millis: Arc::default(),
        }
    }
}

impl LastReceived {
    /// Records that the worker has just sent data.
    pub(crate) fn note(&self) {
        let now = clock::now().saturating_duration_since(self.origin);
        self.millis.store(now.as_millis() as u64, Ordering::Relaxed);
    }

    pub(super) fn at(&self) -> Instant {
        self.origin + Duration::from_millis(self.millis.load(Ordering::Relaxed))
    }
}

/// The worker's state after a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WorkerState {
    /// It is the same process as before.
    Alive {
        /// Whether it accepts new sessions.
        serving: bool,
    },
    /// The check has failed, but the worker may still be alive.
    Unsure(String),
    /// Its machine is unreachable, but the worker may still be alive.
    Unreachable(String),
    /// Its listener is closed or replaced. Its process may still finish calls.
    Stopped(String),
    /// It is permanently unresponsive or unreachable.
    Dead(String),
}

/// Checks one worker.
pub(crate) struct Probe {
    target: Target,
    check: Check,
    /// How long the worker may be unresponsive (`--dead-after`).
    dead_after: Duration,
    last_received: LastReceived,
    /// A check has found the worker alive.
    was_alive: bool,
    /// The current check has established a connection.
    accepted: bool,
    found: Detected,
    has_detected: bool,
    /// The earliest time at which a doubt repeats the detection.
    detect_again_at: Instant,
    /// The last check has found no server behind the port.
    has_no_server: bool,
    /// The start of that state.
    no_server_since: Option<Instant>,
    /// The start of protocol detection, which times out after `SILENT_MAX`.
    silent_since: Option<Instant>,
    kept: Option<KeptConnection>,
    owners: Owners,
    /// An HTTP/2 connection to it broke without GOAWAY.
    broke: bool,
    /// The checks on other ports.
    other_ports: Vec<Probe>,
    /// The last of them is that of `--grpc-worker`.
    has_grpc_port: bool,
    loading: Loading,
    /// Its HTTP/2 port has responded with a gRPC status.
    is_grpc: bool,
}

/// The progress of [`Check::Auto`] with an HTTP worker.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Loading {
    Unknown,
    Reported,
    Done,
}

/// The HTTP/2 connection that stays open.
struct KeptConnection {
    sender: SendRequest<Bytes>,
    /// Resolves when the connection closes.
    closed: oneshot::Receiver<()>,
}

impl Probe {
    pub(crate) fn new(
        target: &Target,
        check: Check,
        dead_after: Duration,
        last_received: LastReceived,
    ) -> Self {
        last_received.note();
        Self {
            target: target.clone(),
            check,
            dead_after,
            last_received,
            was_alive: false,
            accepted: false,
            found: Detected::new(target),
            has_detected: false,
            detect_again_at: clock::now(),
            has_no_server: false,
            no_server_since: None,
            silent_since: None,
            kept: None,
            owners: Owners::default(),
            broke: false,
            other_ports: Vec::new(),
            has_grpc_port: false,
            loading: Loading::Unknown,
            is_grpc: false,
        }
    }

    /// A probe for [`Self::with_other_ports`]. The port supports HTTP/2, unless the check is an HTTP one.
    pub(crate) fn for_other_port(
        port: &Target,
        check: Check,
        silence: Duration,
        heard: LastReceived,
    ) -> Self {
        let probe = Self::new(port, check, silence, heard);
        if !matches!(probe.check, Check::Http(_)) {
            let support = &probe.found.support;
            support.send_modify(|support| support.protocol = WorkerProtocol::Http2);
        }
        probe
    }

    /// The worker serves only while these checks pass too.
    pub(crate) fn with_other_ports(self, other_ports: Vec<Probe>, has_grpc_port: bool) -> Self {
        Self {
            other_ports,
            has_grpc_port,
            ..self
        }
    }

    /// Forgets the results so far, because a new worker is expected.
    pub(crate) fn reset(&mut self) {
        let others = self.other_ports.iter().map(|other| {
            Self::for_other_port(
                &other.target,
                other.check.clone(),
                self.dead_after,
                self.last_received.clone(),
            )
        });
        *self = Self::new(
            &self.target,
            self.check.clone(),
            self.dead_after,
            self.last_received.clone(),
        )
        .with_other_ports(others.collect(), self.has_grpc_port);
    }

    /// The worker's detected properties; valid once a check has found it alive.
    pub(crate) fn found(&self) -> &Detected {
        &self.found
    }

    /// Whether the last check has found a port without a server behind it.
    pub(crate) fn has_no_server(&self) -> bool {
        self.has_no_server
    }

    /// Waits until the open connection closes, a process of the worker exits, or the detection is doubted.
    pub(crate) async fn closed(&mut self) {
        let closed = async {
            match &mut self.kept {
                Some(kept) => drop((&mut kept.closed).await),
                None => std::future::pending().await,
            }
        };
        let doubted = async {
            sleep_until(self.detect_again_at).await;
            let mut is_doubted = self.found.is_doubted.subscribe();
            let _sender_is_kept = is_doubted.wait_for(|is_doubted| *is_doubted).await;
        };
        tokio::select! {
            () = doubted => {}
            () = closed => {
                let mut kept = self.kept.take();
                let graceful = kept.as_mut().is_none_or(|kept| said_goaway(&mut kept.sender));
                self.broke |= !graceful;
            }
            () = self.owners.exited() => {}
        }
    }

    /// Checks the worker.
    pub(crate) async fn check(&mut self) -> WorkerState {
        self.accepted = self.kept.is_some();
        if let Err(state) = self.detect().await {
            return state;
        }
        // The request may be repeated after a silent connection.
        let limit = match self.check {
            Check::Http(_) => WITHIN + forwarder::SILENCE,
            _ => WITHIN,
        };
        let mut finding = match timeout(limit, self.ask()).await {
            Ok(CheckResult::Failed(cause)) if self.accepted => CheckResult::Busy(cause),
            Ok(finding) => finding,
            Err(_) if self.accepted => {
                CheckResult::Busy(format!("no response within {} s", WITHIN.as_secs()))
            }
            Err(_) => CheckResult::Failed("connection timed out".to_owned()),
        };
        if let CheckResult::Failed(_) | CheckResult::Refused | CheckResult::Busy(_) = finding {
            self.kept = None;
        }
        let now = self.found.target.list_sockets().await;
        match self.judge(&finding, now.as_ref()) {
            Verdict::Same | Verdict::Closed => {}
            Verdict::Busy => finding = CheckResult::Busy("its listen backlog is full".to_owned()),
            Verdict::Restarted | Verdict::Exited(_) => {
                return WorkerState::Stopped("it was restarted".to_owned());
            }
        }
        if matches!(finding, CheckResult::Serving) {
            finding = self.check_loading().await;
        }
        for other in &mut self.other_ports {
            if matches!(finding, CheckResult::Serving) {
                finding = other.ask_other_port().await;
            }
        }
        self.copy_grpc_limit();
        match finding {
            CheckResult::NoServer => self.without_server(),
            CheckResult::Serving => self.check_alive(now, true).await,
            CheckResult::NotServing => self.check_alive(now, false).await,
            // The worker is alive, but gets no new work until it passes the check.
            CheckResult::Wrong(_) if self.was_alive => self.check_alive(now, false).await,
            CheckResult::Wrong(cause) => WorkerState::Unsure(cause),
            CheckResult::Refused => WorkerState::Stopped(REFUSES.to_owned()),
            CheckResult::Failed(_) | CheckResult::Busy(_)
                if self.was_alive && self.last_received.at().elapsed() >= self.dead_after =>
            {
                WorkerState::Dead(format!(
                    "unresponsive for {:.0?}",
                    self.last_received.at().elapsed()
                ))
            }
            CheckResult::Failed(cause) if now.is_none() => self.without_connection(cause).await,
            // A local worker's listen backlog is full.
            CheckResult::Failed(cause) | CheckResult::Busy(cause) => WorkerState::Unsure(cause),
        }
    }

    /// The verdict on a port that closes its new connections. That is like a refusal, unless the server is only at its limit.
    fn without_server(&mut self) -> WorkerState {
        self.has_no_server = true;
        let cause = forwarder::NO_SERVER.to_owned();
        let since = *self.no_server_since.get_or_insert_with(clock::now);
        let is_connected = self.kept.is_some() || !self.found.connections.is_empty();
        if self.was_alive && (is_connected || !self.broke && since.elapsed() < NO_SERVER_MAX) {
            WorkerState::Unreachable(cause)
        } else {
            WorkerState::Stopped(cause)
        }
    }

    /// Takes the stream limit from the connection to the port of `--grpc-worker`, which has received a response.
    fn copy_grpc_limit(&self) {
        let port = self.other_ports.last().filter(|_| self.has_grpc_port);
        if let Some(kept) = port.and_then(|port| port.kept.as_ref()) {
            let limit = u32::try_from(kept.sender.current_max_send_streams()).ok();
            let update =
                |support: &mut Support| std::mem::replace(&mut support.streams_max, limit) != limit;
            self.found.support.send_if_modified(update);
        }
    }

    /// The verdict on a remote worker that no connection has reached.
    async fn without_connection(&self, cause: String) -> WorkerState {
        if !self.was_alive {
            // The next check starts again, at any address of its name.
            return WorkerState::Dead(cause);
        }
        let moved = clock::within(WITHIN, self.target.has_moved_from(&self.found.target));
        if moved.await == Some(true) {
            return WorkerState::Dead(
                "it is unreachable, and its name has another address".to_owned(),
            );
        }
        WorkerState::Unreachable(cause)
    }

    /// Checks whether an HTTP worker that has never passed [`Check::Auto`] is still loading. Only 503 means that.
    async fn check_loading(&mut self) -> CheckResult {
        if self.check != Check::Auto || self.loading == Loading::Done || self.is_grpc {
            return CheckResult::Serving;
        }
        let target = &self.found.target;
        let read = http::HEALTH_START;
        let response = match &self.kept {
            Some(kept) => {
                http::fetch_over_open(kept.sender.clone(), target, HEALTH_PATH, read, WITHIN).await
            }
            None => {
                http::fetch_health(target, WorkerProtocol::Http1, HEALTH_PATH, read, WITHIN).await
            }
        };
        match &response {
            Ok(_) => self.found.is_assumed.store(false, Ordering::Relaxed),
            Err(error) if forwarder::has_no_server(error) => return CheckResult::NoServer,
            Err(_) => {}
        }
        let path = HealthPath::of(&response);
        if path != HealthPath::Unknown || response.is_err() {
            *self.found.health_path.lock() = Some(path);
            self.loading = Loading::Done;
            return CheckResult::Serving;
        }
        if std::mem::replace(&mut self.loading, Loading::Reported) == Loading::Unknown {
            tracing::warn!(
                "GET {HEALTH_PATH} returned 503, so the worker counts as loading and gets no calls yet; if that status means something else, use --health tcp"
            );
        }
        CheckResult::NotServing
    }

    /// Runs the check of a live worker on another port. Any failure, even a timeout, only takes it out of service.
    async fn ask_other_port(&mut self) -> CheckResult {
        let cause = match timeout(WITHIN, self.ask()).await {
            Err(_) => "request timed out".to_owned(),
            Ok(CheckResult::Refused) => REFUSES.to_owned(),
            Ok(CheckResult::NoServer) => forwarder::NO_SERVER.to_owned(),
            Ok(CheckResult::Failed(cause) | CheckResult::Busy(cause)) => cause,
            Ok(finding) => return finding,
        };
        self.kept = None;
        CheckResult::Wrong(format!("the health check at {}: {cause}", self.target))
    }

    async fn check_alive(&mut self, sockets: Option<Sockets>, serving: bool) -> WorkerState {
        self.was_alive = true;
        self.no_server_since = None;
        self.last_received.note();
        self.owners.update(&self.found, sockets).await;
        self.found.identity = self
            .owners
            .identity(&self.found.identity, Platform::current());
        WorkerState::Alive { serving }
    }

    /// Compares the listeners after a check with the worker's identity.
    fn judge(&mut self, finding: &CheckResult, sockets: Option<&Sockets>) -> Verdict {
        let observation = match finding {
            CheckResult::Failed(_) | CheckResult::Busy(_) | CheckResult::NoServer => {
                return Verdict::Same;
            }
            CheckResult::Refused => Observation::Refused { sockets },
            _ => Observation::Accepted {
                sockets,
                has_broken: std::mem::take(&mut self.broke),
            },
        };
        self.found.identity.judge(Platform::current(), observation)
    }

    /// Detects the worker's address and protocol if they are unknown or doubted. An error is the result of the whole check.
    async fn detect(&mut self) -> Result<(), WorkerState> {
        let found = &self.found;
        let is_doubted = *found.is_doubted.borrow() || !found.has_responded();
        let is_due = is_doubted && clock::now() >= self.detect_again_at;
        if !std::mem::take(&mut self.has_no_server) && self.has_detected && !is_due {
            return Ok(());
        }
        found.is_doubted.send_replace(false);
        if !self.has_detected {
            return self.detect_first().await;
        }
        let detected = protocol::detect(&found.target, WITHIN, forwarder::SHORT_SILENCE).await;
        let was_quick = detected
            .as_ref()
            .is_ok_and(|found| found.support.is_some() && !found.was_silent);
        self.detect_again_at = clock::now()
            + if was_quick {
                DETECTION_PAUSE
            } else {
                SLOW_DETECTION_PAUSE
            };
        match detected.map(|detection| detection.support) {
            Ok(Some(support)) => self.set_support(support).await,
            Err(error) if forwarder::has_no_server(&error) => return Err(self.without_server()),
            // The check itself finds out whether the worker is busy or gone.
            Ok(None) | Err(_) => {}
        }
        Ok(())
    }

    async fn detect_first(&mut self) -> Result<(), WorkerState> {
        // The worker may start in a moment, so the next check repeats a detection that has failed.
        let detected = protocol::detect(&self.target, WITHIN, forwarder::SILENCE).await;
        let Detection {
            target, support, ..
        } = detected.map_err(|error| match unreachable(&error) {
            CheckResult::Failed(cause) => WorkerState::Unsure(cause),
            CheckResult::NoServer => self.without_server(),
            _ => WorkerState::Stopped(REFUSES.to_owned()),
        })?;
        self.found.target = target;
        let since = *self.silent_since.get_or_insert_with(clock::now);
        let is_configured = matches!(self.check, Check::Grpc(_));
        if support.is_none() && !is_configured && since.elapsed() < SILENT_MAX {
            let cause = "the worker accepts connections, but its protocol is not detected yet";
            return Err(WorkerState::Unsure(cause.to_owned()));
        }
        self.set_support(support.unwrap_or(Support::HTTP1)).await;
        let is_assumed = &self.found.is_assumed;
        is_assumed.store(support.is_none(), Ordering::Relaxed);
        self.has_detected = true;
        Ok(())
    }

    async fn set_support(&mut self, mut support: Support) {
        let before = *self.found.support.borrow();
        if matches!(self.check, Check::Grpc(_)) && support.protocol != WorkerProtocol::Http2 {
            support.protocol = WorkerProtocol::Http2;
            support.has_http1 = None;
        }
        if support.has_http1.is_none() {
            support.has_http1 = self.found.has_http1(self.has_grpc_port).await;
        }
        if self.has_grpc_port {
            support.streams_max = before.streams_max;
        }
        self.found.is_assumed.store(false, Ordering::Relaxed);
        if support != before {
            self.found.support.send_replace(support);
        }
        if self.has_detected && support.protocol != before.protocol {
            tracing::info!(
                protocol = support.protocol.label(),
                "the worker has another protocol than was detected; its sessions continue"
            );
            *self.found.health_path.lock() = None;
            self.loading = Loading::Unknown;
            self.is_grpc = false;
            self.kept = None;
        }
    }

    async fn ask(&mut self) -> CheckResult {
        let service = match &self.check {
            Check::Grpc(service) => Some(service.clone()),
            Check::Auto | Check::Alive if self.found.protocol() == WorkerProtocol::Http2 => {
                Some(String::new())
            }
            _ => None,
        };
        if let Some(service) = service {
            let sender = match &self.kept {
                Some(kept) => kept.sender.clone(),
                None => match self.keep().await {
                    Ok(sender) => sender,
                    Err(error) => return unreachable(&error),
                },
            };
            return match grpc_health::check(sender, self.target.host(), &service, &mut self.is_grpc)
                .await
            {
                // These checks accept any response.
                Ok(CheckResult::Wrong(_)) if !matches!(self.check, Check::Grpc(_)) => {
                    CheckResult::Serving
                }
                Ok(finding) => finding,
                Err(error) => {
                    self.found.doubt();
                    CheckResult::Failed(error.to_string())
                }
            };
        }
        if let Check::Http(path) = &self.check {
            let silence = &self.found.silence;
            silence.on_request(clock::now());
            let target = &self.found.target;
            let read = http::Read::Headers;
            let answer =
                http::fetch_health(target, WorkerProtocol::Http1, path, read, WITHIN).await;
            let answer = answer.map(|response| response.status());
            if answer.is_ok() {
                self.found.is_assumed.store(false, Ordering::Relaxed);
            }
            silence.on_result(self.was_alive && http::has_timed_out(&answer), clock::now());
            return match answer {
                Ok(status) if status.is_success() => CheckResult::Serving,
                Ok(::http::StatusCode::SERVICE_UNAVAILABLE) => CheckResult::NotServing,
                Ok(status) => CheckResult::Wrong(format!(
                    "GET {path} returned {status}, but --health http:{path} requires 2xx; --health auto accepts any response"
                )),
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                    CheckResult::Refused
                }
                Err(error) if forwarder::has_no_server(&error) => CheckResult::NoServer,
                Err(error) => {
                    // A new connection shows whether the connect or the request failed.
                    self.accepted = self.dial().await.is_ok();
                    CheckResult::Failed(error.to_string())
                }
            };
        }
        // The kernel accepts connections for a frozen server too. Only completed ones fill its backlog, which reveals it.
        let may_be_frozen = self.found.silence.duration(clock::now()) > self.dead_after;
        let accepted = match self.found.target.address_for_probe() {
            Some(address) if !may_be_frozen => TcpStream::probe(address).await,
            _ => self.dial().await.map(drop),
        };
        match accepted {
            Ok(()) => CheckResult::Serving,
            Err(error) => unreachable(&error),
        }
    }

    async fn dial(&self) -> io::Result<Connection> {
        self.found.target.dial(WITHIN, self.found.protocol()).await
    }

    /// Opens the HTTP/2 connection that stays open.
    async fn keep(&mut self) -> io::Result<SendRequest<Bytes>> {
        let stream = self.dial().await?;
        self.accepted = true;
        let (close, closed) = oneshot::channel();
        let (sender, connection) = h2::client::Builder::new()
            .enable_push(false)
            .handshake::<_, Bytes>(stream)
            .await
            .map_err(io::Error::other)?;
        tasks::spawn(tasks::Kind::Worker, "worker-kept", async move {
            let _how = connection.await;
            drop(close);
        });
        let kept = KeptConnection {
            sender: sender.clone(),
            closed,
        };
        self.kept = Some(kept);
        Ok(sender)
    }
}

fn unreachable(error: &io::Error) -> CheckResult {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => CheckResult::Refused,
        _ if forwarder::has_no_server(error) => CheckResult::NoServer,
        _ => CheckResult::Failed(error.to_string()),
    }
}

/// Whether this sender's connection received GOAWAY before it closed.
fn said_goaway(sender: &mut SendRequest<Bytes>) -> bool {
    let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
    match sender.poll_ready(&mut cx) {
        std::task::Poll::Ready(Err(error)) => error.is_go_away(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::worker::identity::Identity;

    fn target(address: &str) -> Target {
        Target::parse(address, None, None).unwrap()
    }

    const LONG: Duration = Duration::from_secs(300);

    #[test]
    fn checks_are_read_as_documented() {
        let grpc = |name: &str| Some(Check::Grpc(name.to_owned()));
        assert_eq!(Check::parse("auto"), Some(Check::Auto));
        assert_eq!(Check::parse("grpc"), grpc(""));
        assert_eq!(Check::parse("grpc:a.B"), grpc("a.B"));
        assert_eq!(Check::parse("tcp"), Some(Check::Tcp));
        assert_eq!(
            Check::parse("http:/a:b"),
            Some(Check::Http("/a:b".to_owned()))
        );
        for wrong in ["http:a", "grpc:/a", "grpc:", "", "http"] {
            assert_eq!(Check::parse(wrong), None, "{wrong}");
        }
    }

    /// Proves K-HLT-1b.
    #[tokio::test]
    #[cfg_attr(
        any(feature = "portable", not(target_os = "linux")),
        ignore = "needs Linux"
    )]
    async fn k_hlt_1_refused_port_or_restarted_listener_is_dead_immediately() {
        let bind = |address: &str| std::net::TcpListener::bind(address).unwrap();
        // A child that another test is starting has a copy of each socket until `exec`. shutdown(2) ends that copy's listening too.
        let close =
            |listener| rustix::net::shutdown(listener, rustix::net::Shutdown::Read).unwrap();
        let first = bind("127.0.0.1:0");
        let address = first.local_addr().unwrap().to_string();
        let mut probe = Probe::new(&target(&address), Check::Tcp, LONG, LastReceived::default());
        // Skips protocol detection, to which this listener would not respond.
        probe.has_detected = true;
        assert_eq!(probe.check().await, WorkerState::Alive { serving: true });
        assert_eq!(probe.found().identity.owners(), [std::process::id()]);
        close(first);
        let second = bind(&address);
        assert!(matches!(probe.check().await, WorkerState::Stopped(_)));
        probe.reset();
        probe.has_detected = true;
        assert_eq!(probe.check().await, WorkerState::Alive { serving: true });
        close(second);
        assert!(matches!(probe.check().await, WorkerState::Stopped(_)));
    }

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    async fn k_hlt_1_worker_without_visible_sockets_is_checked_by_its_port() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        // This address reaches the listener, but no sockets are listed for it.
        let address = format!("0.0.0.0:{}", listener.local_addr().unwrap().port());
        let mut probe = Probe::new(&target(&address), Check::Tcp, LONG, LastReceived::default());
        probe.has_detected = true;
        for _ in 0..2 {
            assert_eq!(probe.check().await, WorkerState::Alive { serving: true });
        }
        assert_eq!(probe.found().identity, Identity::Port);
        rustix::net::shutdown(listener, rustix::net::Shutdown::Read).unwrap();
        assert_eq!(
            probe.check().await,
            WorkerState::Stopped(REFUSES.to_owned())
        );
    }

    #[tokio::test]
    #[cfg_attr(
        any(feature = "portable", not(target_os = "linux")),
        ignore = "needs Linux"
    )]
    async fn k_hlt_6_check_completes_connections_only_while_the_server_may_be_frozen() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut probe = Probe::new(
            &target(&address),
            Check::Tcp,
            Duration::ZERO,
            LastReceived::default(),
        );
        probe.has_detected = true;
        let completed = async |probe: &mut Probe| {
            for _ in 0..20 {
                assert_eq!(probe.check().await, WorkerState::Alive { serving: true });
            }
            listener.incoming().map_while(Result::ok).count()
        };
        // The kernel completes a handshake if this process is not scheduled for 200 ms.
        assert!(completed(&mut probe).await < 10);
        probe.found.silence.on_request(clock::now());
        probe.found.silence.on_result(true, clock::now());
        assert!(completed(&mut probe).await > 10);
    }

    /// Proves K-HLT-1c.
    #[tokio::test(start_paused = true)]
    async fn k_hlt_1_unresponsive_worker_is_dead_only_after_the_timeout() {
        pontoon_testing::advance_time_when_idle();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let check = Check::Http("/".to_owned());
        let silence = Duration::from_secs(3);
        let mut probe = Probe::new(&target(&address), check, silence, LastReceived::default());
        // The state after a first successful check.
        probe.was_alive = true;
        probe.has_detected = true;
        assert!(matches!(probe.check().await, WorkerState::Unsure(_)));
        probe.last_received.note();
        assert!(matches!(probe.check().await, WorkerState::Unsure(_)));
        assert!(matches!(probe.check().await, WorkerState::Dead(_)));
    }
}
