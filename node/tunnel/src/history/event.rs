//! An event of a session: the one value that goes to the log, to `session explain` and to the webhook (O-WHY-2).

use pontoon_proto::id::{FunctionId, KeyId, RequestId, TenantId, VersionId, WorkerId};
use pontoon_proto::peer::session_event::Kind;
use pontoon_proto::peer::{Search, SessionEvent};
use pontoon_proto::reload::id_bytes;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::directory::command::{Account, Credential, Name, SidecarHost, WorkerNames};
use pontoon_raft::directory::saves::StateId;
use std::borrow::Cow;
use std::sync::Arc;
use tracing::field::display;

/// The compact form of a [`SessionEvent`], which explains the fields.
#[derive(Clone, Debug)]
pub struct Event {
    /// What has happened.
    pub kind: Kind,
    /// The session.
    pub id: Option<RequestId>,
    /// The label of the reason or result.
    pub reason: Cow<'static, str>,
    /// The label of the cause behind that.
    pub cause: Cow<'static, str>,
    /// The duration, in milliseconds.
    pub lasted_ms: u64,
    /// The session's name.
    pub name: Option<Arc<Name>>,
    /// Its user, function and version.
    pub account: Option<Arc<Account>>,
    /// Its worker.
    pub worker: Option<WorkerNames>,
    /// Its slot.
    pub slot: u32,
    /// The state that it restores or saves.
    pub state: Option<Arc<StateId>>,
}

impl Event {
    /// An event of which nothing else is known.
    pub fn new(kind: Kind) -> Self {
        Self {
            kind,
            id: None,
            reason: "".into(),
            cause: "".into(),
            lasted_ms: 0,
            name: None,
            account: None,
            worker: None,
            slot: 0,
            state: None,
        }
    }

    fn subject<'a>(&'a self, catalog: Option<&'a Catalog>) -> Option<&'a str> {
        let credential = &self.account.as_ref()?.credential;
        credential
            .subject
            .as_deref()
            .or_else(|| Some(&catalog?.key(credential.key?)?.subject))
    }

    /// An end without a worker is only one of an open's attempts, so it matches nothing.
    pub(super) fn matches(&self, search: &Search, catalog: &Catalog) -> bool {
        let worker = self.worker.as_ref();
        let account = self.account.as_deref();
        let names = [
            self.name.as_ref().map(|name| &*name.text),
            self.subject(Some(catalog)),
            worker.map(|worker| &*worker.name),
            worker.and_then(|worker| Some(&*worker.host.as_ref()?.name)),
        ];
        let ids = [
            self.id.map(|id| id.0),
            worker.map(|worker| worker.id.0),
            account.map(|account| account.function.0),
            account.and_then(|account| Some(account.credential.key?.0)),
        ];
        (worker.is_some() || self.kind != Kind::Ended)
            && (names.into_iter().flatten().any(|name| search.matches(name))
                || ids.into_iter().flatten().any(|id| search.matches_id(id)))
    }

    /// The catalog has the names of its function, version and user.
    pub(super) fn to_proto(&self, catalog: Option<&Catalog>, ago_ms: u64) -> SessionEvent {
        let worker = self.worker.as_ref();
        let account = self.account.as_deref();
        let named = catalog.zip(account);
        SessionEvent {
            kind: self.kind.into(),
            request_id: id_bytes(self.id.map(RequestId::to_bytes)),
            reason: self.reason.to_string(),
            cause: self.cause.to_string(),
            lasted_ms: self.lasted_ms,
            ago_ms,
            name: self
                .name
                .as_ref()
                .map(|name| name.text.clone())
                .unwrap_or_default(),
            tenant: id_bytes(account.map(|account| account.tenant.to_bytes())),
            subject: self.subject(catalog).unwrap_or_default().to_owned(),
            key: id_bytes(
                account
                    .and_then(|account| account.credential.key)
                    .map(KeyId::to_bytes),
            ),
            function: id_bytes(account.map(|account| account.function.to_bytes())),
            function_name: named
                .map(|(catalog, account)| catalog.qualified_name(account.function))
                .unwrap_or_default(),
            version: id_bytes(account.map(|account| account.version.to_bytes())),
            version_name: named
                .and_then(|(catalog, account)| catalog.version_name(account.version))
                .unwrap_or_default()
                .to_owned(),
            worker: id_bytes(worker.map(|worker| worker.id.to_bytes())),
            worker_name: worker
                .map(|worker| worker.name.to_string())
                .unwrap_or_default(),
            worker_host: worker
                .and_then(|worker| Some(worker.host.as_ref()?.name.clone()))
                .unwrap_or_default(),
            slot: self.slot,
            session_key: self
                .state
                .as_ref()
                .map(|state| state.key.to_vec())
                .unwrap_or_default()
                .into(),
            serial: self.state.as_ref().map_or(0, |state| state.serial),
        }
    }

    /// `None` for a kind of a newer build.
    pub(super) fn from_proto(event: SessionEvent) -> Option<Self> {
        let owners =
            TenantId::from_slice(&event.tenant).zip(FunctionId::from_slice(&event.function));
        let account = owners.zip(VersionId::from_slice(&event.version)).map(
            |((tenant, function), version)| {
                let credential = Credential {
                    key: KeyId::from_slice(&event.key),
                    subject: Some(event.subject.as_str().into()),
                };
                Arc::new(Account {
                    tenant,
                    function,
                    version,
                    credential,
                })
            },
        );
        let name = owners.filter(|_| !event.name.is_empty());
        let host = SidecarHost {
            name: event.worker_host,
            ..SidecarHost::default()
        };
        Some(Self {
            kind: event.kind.try_into().ok()?,
            id: RequestId::from_slice(&event.request_id),
            reason: event.reason.into(),
            cause: event.cause.into(),
            lasted_ms: event.lasted_ms,
            name: name.map(|(tenant, function)| {
                Arc::new(Name {
                    function,
                    tenant,
                    text: event.name,
                })
            }),
            account,
            worker: WorkerId::from_slice(&event.worker).map(|id| WorkerNames {
                id,
                name: event.worker_name.into(),
                host: Some(Arc::new(host)),
            }),
            slot: event.slot,
            state: event.session_key[..].try_into().ok().map(|key| {
                Arc::new(StateId {
                    key,
                    serial: event.serial,
                })
            }),
        })
    }
}

pub(super) fn log(event: &SessionEvent) {
    fn text(text: &str) -> Option<&str> {
        Some(text).filter(|text| !text.is_empty())
    }
    let id = |bytes: &[u8]| RequestId::from_slice(bytes).map(display);
    let message = match event.kind() {
        Kind::Ended => "a session has ended",
        Kind::Opened => "a session has opened",
        Kind::Failed => "a session has failed to open",
        Kind::State => "a session's restore or save has a result",
        Kind::Paused => "a worker was unreachable, and has returned",
    };
    let state =
        (event.serial > 0).then(|| pontoon_proto::state_texts(&event.session_key, event.serial));
    tracing::info!(
        session = id(&event.request_id),
        name = text(&event.name),
        reason = text(&event.reason).map(display),
        cause = text(&event.cause).map(display),
        lasted_ms = matches!(event.kind(), Kind::Ended | Kind::Failed | Kind::Paused)
            .then_some(event.lasted_ms),
        worker = id(&event.worker),
        worker_name = text(&event.worker_name),
        worker_host = text(&event.worker_host),
        tenant = id(&event.tenant),
        function = id(&event.function),
        function_name = text(&event.function_name),
        version = id(&event.version),
        version_name = text(&event.version_name),
        subject = text(&event.subject),
        key = id(&event.key),
        session_key = state.as_ref().map(|[key, _]| display(key)),
        serial = state.as_ref().map(|[_, serial]| display(serial)),
        "{message}"
    );
}
