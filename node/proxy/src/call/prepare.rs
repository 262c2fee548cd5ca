//! Everything before the first byte goes to a worker, in the contract's order (C-KEY-1).

use super::admit::{self, Terms};
use super::authorize::{Authorized, LocalStep};
use super::fault::ErrorBody;
use super::identity::Caller;
use super::locate::{CallError, Located, Lookup};
use super::request_head::CredentialSource;
use super::upgrade::Upgrade;
use super::wanted::{self, Ends};
use super::{Call, browser, function, interface, openai, request_head};
use crate::admission::{CallRequest, Reach};
use crate::session::pin::Key;
use crate::session::{SessionHandle, SessionService};
use crate::tunnel::CallKind;
use http::Method;
use http::header::ORIGIN;
use pontoon_net::{clock, random};
use pontoon_proto::fault::Fault;
use pontoon_proto::head::{Dialect, Head, Wanted};
use pontoon_proto::id::RequestId;

/// The next step of a call.
pub(super) enum Next<M: SessionHandle> {
    Forward(Box<Prepared<M>>),
    /// An absorbed call needs no worker. Its response names the session that it opened or found.
    Absorbed(Option<RequestId>),
    Local(Box<LocalStep>),
}

/// A call that is ready to be forwarded.
pub(super) struct Prepared<M: SessionHandle> {
    pub(super) located: Located<M>,
    pub(super) request: CallRequest,
    pub(super) caller: Caller,
    pub(super) terms: Terms,
    pub(super) upgrade: Option<Upgrade>,
    pub(super) ends: Ends,
}

impl<J: SessionService> Call<'_, J> {
    /// `can_upgrade` is whether the client's connection can switch protocols.
    pub(super) async fn prepare(
        &mut self,
        can_upgrade: bool,
        has_body: bool,
    ) -> Result<Next<J::Handle>, CallError> {
        let (cx, connection, parts) = (self.cx, self.connection, self.parts);
        let upgrade = Upgrade::wanted(parts, can_upgrade, random::bytes)?;
        let mut head = Head::read(&parts.headers);
        if let (Err(_), Some(api_key)) = (head.credential, head.api_key) {
            (head.credential, self.credential) = (Ok(api_key), CredentialSource::ApiKey);
        }
        if let Wanted::Named(id) = head.session {
            self.log.wanted = Some(id);
        }
        if !head.names_a_function() && parts.uri.path().starts_with(function::API) {
            self.format.body = ErrorBody::Json;
        }
        if self.model.is_none() {
            cx.counters.ignored(head.ignored);
        }
        let (caller, mut terms) = match self.authorize(&head).await? {
            Authorized::Call(caller, terms) => (caller, terms),
            Authorized::Local(step) => return Ok(Next::Local(step)),
        };
        let is_openai = terms.interfaces.all(interface::is_openai);
        if is_openai {
            self.format.body = ErrorBody::Json;
        }
        self.registration
            .set_caller(&caller, Some(terms.function.id));
        self.check_target(&head, &caller, &terms).await?;
        let (function, version) = (terms.function.id, head.version?);
        // Checked before a session is opened for the call.
        request_head::authority(parts).map_err(|_| Fault::NotSupported)?;
        let mut lookup = {
            let catalog = cx.catalog.state();
            let name = wanted::choose(&mut head, parts, &caller, &terms, &catalog)?;
            if let Wanted::Named(id) = head.session {
                self.log.wanted = Some(id);
            }
            let is_routed = name.is_some()
                || terms
                    .interfaces
                    .iter()
                    .any(|one| one.session_header.is_some());
            // All visitors of a website have the same key, and must not share a session.
            let may_share = head.session == Wanted::Any
                && !is_routed
                && !head.absorb
                && !parts.headers.contains_key(ORIGIN);
            let shared = may_share
                .then(|| caller.shares(&catalog, function, version))
                .flatten();
            if shared.is_some() && !admit::live_in_one_region(&catalog, &terms.versions) {
                return Err(Fault::SeveralRegions.into());
            }
            // The wait for a worker begins once a buffered body has arrived.
            let began = if self.model.is_some() {
                clock::now()
            } else {
                self.log.started_at()
            };
            self.log.admitted_at = Some(began);
            let (reach, is_named) = (caller.reach(), name.is_some());
            let private = admit::any_private(&catalog, &terms.versions);
            let request = CallRequest {
                tenant: caller.tenant,
                owner: caller.owner,
                credential: caller.recorded(),
                reach,
                private,
                client: self.origin.peer.ip(),
                function,
                versions: terms.versions.clone(),
                named: version.is_some(),
                window: terms.window,
                deadline: began + terms.wait,
                began,
                kind: match (&upgrade, head.dialect) {
                    (Some(_), _) => CallKind::Upgrade,
                    (None, Dialect::Grpc) => CallKind::Grpc,
                    (None, Dialect::GrpcWeb | Dialect::Plain) => CallKind::Plain,
                },
                shared,
                name,
                unslotted: is_openai
                    && !has_body
                    && upgrade.is_none()
                    && head.dialect == Dialect::Plain
                    && openai::is_unslotted(parts),
            };
            let key = Key {
                function,
                version,
                tenant: caller.tenant,
                subject: caller.subject().to_owned(),
                owner: (private || reach != Reach::Tenant).then_some((caller.owner, reach)),
            };
            let pins =
                terms.pins && !head.absorb && upgrade.is_none() && shared.is_none() && !is_named;
            Lookup {
                cx,
                connection,
                head: &head,
                request,
                key,
                pins,
                is_navigation: head.session == Wanted::Cookie && browser::is_navigation(parts),
            }
        };
        let absorbs = head.absorb && matches!(parts.method, Method::POST | Method::DELETE);
        let located = match lookup.choose_stateless() {
            true if absorbs => return Err(Fault::NoSessions.into()),
            true => self.assign(&lookup.request).await?,
            false if absorbs => {
                return Box::pin(lookup.absorb(&parts.method))
                    .await
                    .map(Next::Absorbed);
            }
            false => lookup.locate().await?,
        };
        (self.log.session, self.log.version) = (Some(located.id), Some(located.version));
        if !terms
            .versions
            .iter()
            .any(|known| known.id == located.version)
        {
            // The session's version was newer than this replica of the catalog, which knows it by now (H-7).
            terms = Box::pin(self.admit(&caller, function, &head)).await?;
            self.check_target(&head, &caller, &terms).await?;
        }
        if terms
            .interfaces
            .get(located.version)
            .is_some_and(interface::is_openai)
        {
            self.format.body = ErrorBody::Json;
        }
        let request = lookup.request;
        let ends = match terms.interfaces.session_header(located.version) {
            Some(_) => wanted::ends(&head, parts, &terms, request.name.is_some()),
            None => Ends::Never,
        };
        Ok(Next::Forward(Box::new(Prepared {
            located,
            request,
            caller,
            terms,
            upgrade,
            ends,
        })))
    }
}
