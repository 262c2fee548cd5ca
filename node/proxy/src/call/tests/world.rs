//! The test fixture: a node's client listener with a fake catalog and fake sessions, and an HTTP/2 client for it.

use super::super::context::Context;
use super::catalog::FakeCatalog;
use super::worker::{self, Seen};
use crate::call::Limits;
use crate::call::rewrite::headers::CookiePolicy;
use crate::listen::{self, Listener};
use crate::proxies::Proxies;
use crate::telemetry::counters::Counters;
use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request, Response};
use pontoon_auth::Authority;
use pontoon_auth::Tokens;
use pontoon_net::cores::Cores;
use pontoon_net::drain::Drain;
use pontoon_net::socket::TcpStream;
use pontoon_net::tasks::{self, Kind};
use pontoon_proto::fault::Fault;
use pontoon_proto::format::FORMAT;
use pontoon_proto::id::{FunctionId, KeyId, RegionId, RequestId, TenantId, VersionId};
use pontoon_proto::key::{self, KeyClass};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{
    Command, Function, Key, KeyKind, Pin, Reply, Tenant, TrustedParty, Version,
};
use pontoon_raft::machine::{Clock, Machine as _};
use pontoon_scheduler::{
    Assignment, Balance, CallRequest, Relation, SessionHandle, SessionService, SpeculativeStream,
};
use pontoon_tunnel::{CallKind, Purpose, StreamPermit, WorkerStream};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

pub(super) const F: FunctionId = FunctionId(uuid::Uuid::from_bytes([0x0f; 16]));
pub(super) const G: FunctionId = FunctionId(uuid::Uuid::from_bytes([0x1f; 16]));
pub(super) const V: VersionId = VersionId(uuid::Uuid::from_bytes([0x2f; 16]));
const W: VersionId = VersionId(uuid::Uuid::from_bytes([0x3f; 16]));
/// A version of F that is committed, but not yet in this node's replica.
pub(super) const NEW: VersionId = VersionId(uuid::Uuid::from_bytes([0x6f; 16]));
const T: TenantId = TenantId(uuid::Uuid::from_bytes([0x4f; 16]));
const U: TenantId = TenantId(uuid::Uuid::from_bytes([0x5f; 16]));

/// A session of the fake directory.
#[derive(Clone)]
pub(super) struct Record {
    tenant: TenantId,
    function: FunctionId,
    version: VersionId,
    alive: Arc<AtomicBool>,
}

/// An event in the lifecycle of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    Opened(RequestId),
    Absorbed(RequestId),
    Resumed(RequestId),
    Left(RequestId, bool),
    Released(RequestId),
    Window(RequestId, Duration),
}

/// Sessions without a cluster.
pub(super) struct FakeSessions {
    pub(super) records: Mutex<BTreeMap<RequestId, Record>>,
    pub(super) events: Mutex<Vec<Event>>,
    pub(super) seen: Arc<Seen>,
    /// Each open takes one permit.
    pub(super) gate: Semaphore,
    pub(super) open_starts: AtomicUsize,
    pub(super) fail_opens: Mutex<Vec<Fault>>,
    /// Whether the local replica lags, so that live sessions appear unknown.
    pub(super) lags: AtomicBool,
    /// Whether a session ends when a call is retried in it.
    pub(super) ends_at_retry: AtomicBool,
    /// The sessions whose end was confirmed, in order.
    pub(super) confirmed: Mutex<Vec<RequestId>>,
    minted: AtomicU8,
}

impl FakeSessions {
    fn fits(&self, id: RequestId, request: &CallRequest) -> Option<Record> {
        let records = self.records.lock().unwrap();
        let record = records.get(&id)?;
        (record.alive.load(Ordering::Relaxed)
            && record.tenant == request.tenant
            && record.function == request.function
            && request.versions.iter().any(|v| v.id == record.version))
        .then(|| record.clone())
    }

    fn mint(&self, request: &CallRequest) -> (RequestId, Record) {
        let n = self.minted.fetch_add(1, Ordering::Relaxed) + 1;
        let id = RequestId::mint(RegionId(1), [n; 16]);
        let record = Record {
            tenant: request.tenant,
            function: request.function,
            version: request.versions[0].id,
            alive: Arc::new(AtomicBool::new(true)),
        };
        self.records.lock().unwrap().insert(id, record.clone());
        (id, record)
    }

    pub(super) fn end(&self, id: RequestId) {
        self.records.lock().unwrap()[&id]
            .alive
            .store(false, Ordering::Relaxed);
    }

    pub(super) fn events(&self) -> Vec<Event> {
        self.events.lock().unwrap().clone()
    }

    fn note(&self, event: Event) {
        self.events.lock().unwrap().push(event);
    }

    async fn join(self: &Arc<Self>, id: RequestId, record: Record) -> FakeHandle {
        FakeHandle {
            id,
            record,
            sessions: self.clone(),
            sender: tokio::sync::Mutex::new(worker::dial(&self.seen).await),
            clean: AtomicBool::new(false),
            cut: AtomicBool::new(false),
        }
    }

    async fn may_open(&self) -> Result<(), Fault> {
        self.open_starts.fetch_add(1, Ordering::Relaxed);
        self.gate.acquire().await.unwrap().forget();
        match self.fail_opens.lock().unwrap().pop() {
            Some(fault) => Err(fault),
            None => Ok(()),
        }
    }
}

/// A handle, because the traits are implemented on what a node holds.
#[derive(Clone)]
pub(super) struct Fake(pub(super) Arc<FakeSessions>);

impl SessionService for Fake {
    type Handle = FakeHandle;

    async fn open(
        &self,
        request: &CallRequest,
        _: tokio::sync::oneshot::Sender<SpeculativeStream>,
    ) -> Result<FakeHandle, Fault> {
        self.0.may_open().await?;
        let (id, record) = self.0.mint(request);
        self.0.note(Event::Opened(id));
        Ok(self.0.join(id, record).await)
    }

    async fn absorb(&self, request: &CallRequest) -> Result<RequestId, Fault> {
        self.0.may_open().await?;
        let (id, _) = self.0.mint(request);
        self.0.note(Event::Absorbed(id));
        Ok(id)
    }

    async fn resume(&self, id: RequestId, request: &CallRequest) -> Result<FakeHandle, Fault> {
        let record = self.0.fits(id, request).ok_or(Fault::SessionNotFound)?;
        self.0.note(Event::Resumed(id));
        Ok(self.0.join(id, record).await)
    }

    async fn release(&self, id: RequestId, request: &CallRequest) -> Result<(), Fault> {
        self.0.fits(id, request).ok_or(Fault::SessionNotFound)?;
        self.0.end(id);
        self.0.note(Event::Released(id));
        Ok(())
    }

    async fn ended(&self, id: RequestId) {
        let alive = self.0.records.lock().unwrap()[&id].alive.clone();
        while alive.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn confirm_end(&self, id: RequestId, _: &CallRequest) {
        self.0.confirmed.lock().unwrap().push(id);
    }

    async fn named(&self, _: &CallRequest) -> Result<Option<RequestId>, Fault> {
        Ok(None)
    }

    fn shared(&self, _: &CallRequest) -> Option<RequestId> {
        None
    }

    fn outage_grace(&self, _: RequestId, _: Instant) -> Option<Duration> {
        None
    }

    fn is_restoring(&self, _id: RequestId) -> bool {
        false
    }

    fn awaits_save(&self, _request: &CallRequest) -> bool {
        false
    }

    fn is_dormant(&self, _: RequestId) -> bool {
        false
    }

    async fn require(&self, _: RequestId, _: &CallRequest) -> Result<(), Fault> {
        Ok(())
    }

    async fn await_revival(&self, _: RequestId, _: tokio::time::Instant) {}

    fn mobility(&self, _: RequestId) -> pontoon_scheduler::Mobility {
        pontoon_scheduler::Mobility::Anywhere
    }

    fn delays_stop(&self, _: RequestId) -> bool {
        false
    }

    fn relation(&self, id: RequestId, request: &CallRequest) -> Relation {
        let records = self.0.records.lock().unwrap();
        match records
            .get(&id)
            .filter(|record| record.alive.load(Ordering::Relaxed))
        {
            None => Relation::Unknown,
            Some(record)
                if (record.tenant, record.function) != (request.tenant, request.function) =>
            {
                Relation::Foreign
            }
            Some(record) if !request.allows(record.version) => Relation::OtherVersion,
            Some(_) if self.0.lags.load(Ordering::Relaxed) => Relation::Unknown,
            Some(_) => Relation::Usable,
        }
    }

    fn rejected(&self, _: RequestId, _: std::net::IpAddr, _: Fault) {}
}

impl Balance for Fake {
    fn admit(&self, _: &CallRequest) -> Result<Assignment, Fault> {
        Err(Fault::NoWorkerInTime)
    }

    fn explain(&self, _: &CallRequest) -> &'static str {
        "no worker"
    }

    fn has_ready_worker(&self, _: &CallRequest) -> bool {
        true
    }

    fn workers_named(&self, _: VersionId, _: &str) -> Vec<pontoon_proto::id::WorkerId> {
        Vec::new()
    }

    fn describe_worker(&self, id: pontoon_proto::id::WorkerId) -> String {
        id.to_string()
    }

    fn has_several_workers(&self, _: VersionId) -> bool {
        false
    }

    fn workers(&self, _: VersionId) -> Vec<pontoon_proto::id::WorkerId> {
        Vec::new()
    }
}

/// A connection's membership in a fake session.
pub(super) struct FakeHandle {
    id: RequestId,
    record: Record,
    sessions: Arc<FakeSessions>,
    sender: tokio::sync::Mutex<SendRequest<Bytes>>,
    clean: AtomicBool,
    cut: AtomicBool,
}

impl SessionHandle for FakeHandle {
    fn id(&self) -> RequestId {
        self.id
    }

    fn version(&self) -> VersionId {
        self.record.version
    }

    fn protect(&self) -> Duration {
        Duration::ZERO
    }

    fn envelope_key(&self) -> Option<pontoon_raft::directory::command::EnvelopeKey> {
        None
    }

    async fn stream(
        &self,
        _: CallKind,
        purpose: Purpose,
        _: Instant,
    ) -> Result<WorkerStream, Fault> {
        if matches!(purpose, Purpose::Retry { .. })
            && self.sessions.ends_at_retry.load(Ordering::Relaxed)
        {
            self.sessions.end(self.id);
        }
        if self.ended() {
            return Err(Fault::SessionNotFound);
        }
        let mut sender = self.sender.lock().await;
        if sender.clone().ready().await.is_err() {
            *sender = worker::dial(&self.sessions.seen).await;
        }

        Ok(WorkerStream::H2(sender.clone(), StreamPermit::detached()))
    }

    fn request_window(&self, window: Duration) {
        self.sessions.note(Event::Window(self.id, window));
    }

    fn mark_identified(&self) {}

    fn mark_clean(&self) {
        self.clean.store(true, Ordering::Relaxed);
    }

    fn mark_drained(&self) {
        self.mark_cut();
    }

    fn mark_cut(&self) {
        self.cut.store(true, Ordering::Relaxed);
    }

    fn suspend(&self) {
        self.mark_cut();
    }

    fn ended(&self) -> bool {
        !self.record.alive.load(Ordering::Relaxed)
    }
}

impl Drop for FakeHandle {
    fn drop(&mut self) {
        let clean = self.clean.load(Ordering::Relaxed) && !self.cut.load(Ordering::Relaxed);
        self.sessions.note(Event::Left(self.id, clean));
    }
}

/// A node's client listener and its fakes.
pub(super) struct World {
    pub(super) sessions: Arc<FakeSessions>,
    pub(super) catalog: Arc<FakeCatalog>,
    pub(super) counters: Arc<Counters>,
    pub(super) drain: Drain,
    pub(super) address: SocketAddr,
    pub(super) served: tokio::task::JoinHandle<()>,
    /// The keys: alice and bob of one tenant, one of another, one with a scope, one not yet known.
    pub(super) keys: Keys,
}

pub(super) struct Keys {
    pub(super) alice: String,
    pub(super) bob: String,
    pub(super) stranger: String,
    pub(super) scoped: String,
    pub(super) fresh: String,
}

/// The settings of a test's `World`.
pub(super) struct Plan {
    pub(super) limits: Limits,
    /// The settings of both versions, except for the second one's pin.
    pub(super) policy: Version,
    /// The initial number of permits for opens.
    pub(super) opens: usize,
    /// Whether the other tenant may call function F.
    pub(super) shared: bool,
    /// The trusts of the first tenant. They are visible only to a linearizable read.
    pub(super) parties: Vec<TrustedParty>,
    /// The authority for credentials that are neither keys nor tokens.
    pub(super) authority: Option<Authority>,
}

impl Default for Plan {
    fn default() -> Self {
        Self {
            limits: Limits::default(),
            policy: standard_version(),
            opens: 1 << 20,
            shared: false,
            parties: Vec::new(),
            authority: None,
        }
    }
}

impl World {
    pub(super) async fn new() -> Self {
        Self::with(Plan::default()).await
    }

    pub(super) async fn with(plan: Plan) -> Self {
        let mut known = Catalog::new();
        let mut index = 0;
        let mut apply = |catalog: &mut Catalog, command| {
            index += 1;
            let reply = catalog.apply(index, Clock(index), command, &mut Vec::new());
            assert_eq!(reply, Reply::Done);
        };
        let actor = || "test".to_owned();
        for (id, name) in [(T, "one"), (U, "two")] {
            let name = name.to_owned();
            let tenant = Tenant {
                id,
                name,
                actor: actor(),
            };
            apply(&mut known, Command::CreateTenant(tenant));
        }
        for (id, version, pin) in [(F, V, plan.policy.pin), (G, W, Pin::Connection)] {
            let function = Function {
                id,
                tenant: T,
                name: format!("function-{}", id.0.as_bytes()[0]),
                actor: actor(),
            };
            apply(&mut known, Command::CreateFunction(function));
            let version = Version {
                id: version,
                function: id,
                pin,
                ..plan.policy.clone()
            };
            apply(&mut known, Command::CreateVersion(version));
        }
        if plan.shared {
            let format = FORMAT;
            apply(&mut known, Command::RaiseFormat { format });
            let share = Command::SetShare {
                function: F,
                tenant: U,
                shared: true,
                actor: actor(),
            };
            apply(&mut known, share);
        }
        let mut make = |catalog: &mut Catalog, n: u8, subject: &str, tenant, functions| {
            let secret = key::mint(KeyClass::Client, [n; key::RANDOM_LEN]);
            let record = Key {
                subject: subject.to_owned(),
                ..Key::new(
                    KeyId::from_random([n; 16]),
                    KeyKind::Client { tenant, functions },
                    key::hash(secret.expose()),
                    actor(),
                )
            };
            apply(catalog, Command::CreateKey(record));
            secret.expose().to_owned()
        };
        let alice = make(&mut known, 1, "alice", T, vec![]);
        let bob = make(&mut known, 2, "bob", T, vec![]);
        let stranger = make(&mut known, 3, "eve", U, vec![]);
        let scoped = make(&mut known, 4, "carol", T, vec![G]);
        let mut committed = known.clone();
        let fresh = make(&mut committed, 5, "dave", T, vec![]);
        let new = Version {
            id: NEW,
            function: F,
            ..plan.policy
        };
        apply(&mut committed, Command::CreateVersion(new));
        if !plan.parties.is_empty() {
            let format = FORMAT;
            apply(&mut committed, Command::RaiseFormat { format });
        }
        for party in plan.parties {
            let trust = Command::SetTrust {
                party,
                tenant: T,
                trusted: true,
                actor: actor(),
            };
            apply(&mut committed, trust);
        }
        let catalog = Arc::new(FakeCatalog {
            known: Mutex::new(Arc::new(known)),
            committed: Arc::new(committed),
            reachable: AtomicBool::new(true),
            reads: AtomicUsize::new(0),
        });
        let sessions = Arc::new(FakeSessions {
            records: Mutex::default(),
            events: Mutex::default(),
            seen: Arc::default(),
            gate: Semaphore::new(plan.opens),
            open_starts: AtomicUsize::new(0),
            fail_opens: Mutex::default(),
            lags: AtomicBool::new(false),
            ends_at_retry: AtomicBool::new(false),
            confirmed: Mutex::default(),
            minted: AtomicU8::new(0),
        });
        let counters = Arc::new(Counters::default());
        let cx = Arc::new(Context {
            budgets: Default::default(),
            reload: crate::call::ReloadSteps::first(),
            catalog: catalog.clone(),
            tokens: Tokens::new(false),
            authority: plan.authority,
            sessions: Fake(sessions.clone()),
            balancer: Arc::new(Fake(sessions.clone())),
            counters: counters.clone(),
            log_limiter: Arc::default(),
            limits: plan.limits,
            region: "us-east".to_owned(),
            commit: None,
            in_flight: Arc::default(),
            strict_pins: Arc::default(),
            absences: Arc::default(),
            installer: None,
            lookup_cache: crate::call::LookupCache::default(),
            cookies: CookiePolicy::default(),
            balancers: Proxies::default(),
            function_domain: None,
            tls: None,
            link_base: None,
            bootstrap: None,
            buffers: crate::call::BufferBudget::new(256 << 20),
            forwards_address: false,
        });
        let listener = pontoon_net::socket::listen("test", "127.0.0.1:0")
            .await
            .unwrap();
        let address = listener.local_addr().unwrap();
        let drain = Drain::default();
        let served = listen::serve_with(
            vec![Listener {
                listener,
                tls: None,
                proxies: Proxies::default(),
            }],
            Cores::default(),
            cx,
            crate::Registry::new(1),
            drain.listener(),
        );
        let served = tasks::spawn(Kind::Worker, "test listener", served);
        World {
            sessions,
            catalog,
            counters,
            drain,
            address,
            served,
            keys: Keys {
                alice,
                bob,
                stranger,
                scoped,
                fresh,
            },
        }
    }

    /// Opens a client connection.
    pub(super) async fn connect(&self) -> Client {
        self.connect_through(self.address).await
    }

    /// Opens a client connection to this address, such as that of an emulated link.
    pub(super) async fn connect_through(&self, near: SocketAddr) -> Client {
        let stream = TcpStream::connect(near).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let (sender, connection) = h2::client::Builder::new()
            .initial_window_size(256 * 1024)
            .initial_connection_window_size(16 * 1024 * 1024)
            .handshake::<_, Bytes>(stream)
            .await
            .unwrap();
        let ended = tasks::spawn(Kind::Worker, "test client", async move {
            connection.await.err().map(|error| format!("{error}"))
        });
        Client {
            sender,
            ended: Arc::new(ended),
            key: self.keys.alice.clone(),
        }
    }

    pub(super) fn seen(&self) -> &Seen {
        &self.sessions.seen
    }
}

/// A client connection.
pub(super) struct Client {
    pub(super) sender: SendRequest<Bytes>,
    pub(super) ended: Arc<tokio::task::JoinHandle<Option<String>>>,
    key: String,
}

/// A complete response.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) head: Response<()>,
    pub(super) body: Bytes,
    pub(super) trailers: HeaderMap,
}

impl Answer {
    /// The value of a header, or else of a trailer.
    pub(super) fn get(&self, name: &str) -> &str {
        self.head
            .headers()
            .get(name)
            .or_else(|| self.trailers.get(name))
            .map_or("", |value| value.to_str().unwrap())
    }

    pub(super) fn session(&self) -> RequestId {
        self.get("nvcf-reqid").parse().unwrap()
    }

    pub(super) fn cookies(&self) -> Vec<&str> {
        let all = self.head.headers().get_all("set-cookie");
        all.iter().map(|value| value.to_str().unwrap()).collect()
    }

    pub(super) fn fault(&self) -> (&str, &str) {
        (self.get("grpc-status"), self.get("grpc-message"))
    }
}

impl Client {
    /// Another handle of the same connection.
    pub(super) fn twin(&self) -> Client {
        Client {
            sender: self.sender.clone(),
            ended: self.ended.clone(),
            key: self.key.clone(),
        }
    }

    /// The same connection with another key.
    pub(super) fn with_key(&self, key: &str) -> Client {
        Client {
            key: key.to_owned(),
            ..self.twin()
        }
    }

    /// A gRPC request of alice for function F.
    pub(super) fn request(&self, path: &str) -> http::request::Builder {
        Request::builder()
            .method("POST")
            .uri(format!("http://gateway.test{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("authorization", format!("Bearer {}", self.key))
            .header("function-id", F.to_string())
    }

    /// Sends the request headers, and returns the pending response and the stream for the body.
    pub(super) async fn start(
        &mut self,
        request: http::request::Builder,
        ends: bool,
    ) -> (ResponseFuture, SendStream<Bytes>) {
        let mut sender = self.sender.clone().ready().await.unwrap();
        sender
            .send_request(request.body(()).unwrap(), ends)
            .unwrap()
    }

    /// Sends a request, and reads its complete response.
    pub(super) async fn send(
        &mut self,
        request: http::request::Builder,
        body: &'static [u8],
    ) -> Result<Answer, h2::Error> {
        let (response, mut stream) = self.start(request, body.is_empty()).await;
        if !body.is_empty() {
            stream.send_data(Bytes::from_static(body), true)?;
        }
        bounded(read(response)).await
    }

    /// A whole unary call of alice.
    pub(super) async fn unary(&mut self, headers: &[(&str, &str)]) -> Answer {
        let mut request = self.request("/unary");
        for (name, value) in headers {
            if let Some(all) = request.headers_mut() {
                let name: http::HeaderName = name.parse().unwrap();
                all.insert(name, value.parse().unwrap());
            }
        }
        self.send(request, b"hello").await.unwrap()
    }
}

/// Reads a complete response, releasing flow-control credit.
pub(super) async fn read(response: ResponseFuture) -> Result<Answer, h2::Error> {
    let (head, mut body) = response.await?.into_parts();
    let mut whole = Vec::new();
    while let Some(frame) = frame(&mut body).await {
        whole.extend_from_slice(&frame?);
    }
    let trailers = body.trailers().await?.unwrap_or_default();
    Ok(Answer {
        head: Response::from_parts(head, ()),
        body: whole.into(),
        trailers,
    })
}

/// Reads the next frame and releases its flow-control credit.
pub(super) async fn frame(body: &mut RecvStream) -> Option<Result<Bytes, h2::Error>> {
    let frame = body.data().await?;
    if let Ok(frame) = &frame {
        body.flow_control().release_capacity(frame.len()).unwrap();
    }
    Some(frame)
}

/// Awaits a future, and panics after 20 s.
pub(super) async fn bounded<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(20), what)
        .await
        .expect("it should have happened by now")
}

/// Polls until a condition holds.
pub(super) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    for _ in 0..4000 {
        if holds() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("never: {what}");
}

pub(super) fn standard_version() -> Version {
    Version::new(V, F, String::new())
}
