//! The admin request behind `pontoon session end`: ends one session or stateless call, or all those of a key or user (O-END-1).

use super::access::Caller;
use super::read::{parse, region_name};
use super::{Context, view};
use futures::FutureExt as _;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use pontoon_auth::user_name;
use pontoon_proto::admin as pb;
use pontoon_proto::connect::printable_name;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{KeyId, RequestId, TenantId, WorkerId};
use pontoon_proto::peer::{CallInFlight, EndCallsRequest};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::directory::command::EndReason;
use pontoon_raft::directory::saves::Phase;
use pontoon_raft::directory::{Directory, Session};
use pontoon_raft::group::Group;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;

/// How long a node or a region's group may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the sessions of one region may take to end, within the timeout of an admin request.
const SESSIONS_TIMEOUT: Duration = Duration::from_secs(20);

/// The number of sessions of a region that are ended concurrently. Their commands share log entries.
const CONCURRENT_MAX: usize = 1_000;

/// The maximum number of sessions, and of calls, in a reply.
const LISTED_MAX: usize = 1_000;

/// The part of a subject that fits an audit entry, in bytes.
const AUDITED_SUBJECT_MAX: usize = 160;

/// The sessions and calls that a request names.
enum Selector<'a> {
    /// A stateless call.
    Call(RequestId),
    Key(KeyId),
    Subject(TenantId, &'a str),
    /// Only for calls, and only to list them.
    Worker(WorkerId),
}

impl Selector<'_> {
    fn request(&self, dry_run: bool) -> EndCallsRequest {
        let mut request = EndCallsRequest {
            dry_run,
            ..Default::default()
        };
        match self {
            Self::Call(id) => request.request_id = id.to_bytes().to_vec().into(),
            Self::Worker(id) => request.worker = id.to_bytes().to_vec().into(),
            Self::Key(id) => request.key = id.to_bytes().to_vec().into(),
            Self::Subject(tenant, subject) => {
                (request.tenant, request.subject) =
                    (tenant.to_bytes().to_vec().into(), (*subject).to_owned())
            }
        }
        request
    }

    /// The object of its audit entry, and that entry's target.
    fn describe(&self) -> (String, String) {
        match self {
            Self::Call(id) => (format!("call {id}"), id.to_string()),
            Self::Worker(id) => (format!("the calls of worker {id}"), id.to_string()),
            Self::Key(id) => (
                format!("the sessions and calls of key {id}"),
                id.to_string(),
            ),
            Self::Subject(tenant, subject) => (
                format!(
                    "the sessions and calls of user {} of tenant {tenant}",
                    printable_name(subject, AUDITED_SUBJECT_MAX)
                ),
                tenant.to_string(),
            ),
        }
    }

    fn selects(&self, catalog: &Catalog, directory: &Directory, session: &Session) -> bool {
        directory
            .credential(session.id)
            .is_some_and(|credential| match self {
                Self::Call(_) | Self::Worker(_) => false,
                Self::Key(id) => credential.key == Some(*id),
                Self::Subject(tenant, subject) => {
                    session.tenant == *tenant && view::subject(catalog, credential) == *subject
                }
            })
    }
}

impl Context {
    pub(super) async fn end_session(
        &self,
        caller: Caller,
        request: pb::EndSessionRequest,
    ) -> Result<pb::EndSessionReply, Status> {
        let fields = [
            &request.request_id,
            &request.key_id,
            &request.tenant,
            &request.subject,
        ];
        let selector = match fields.map(|field| !field.is_empty()) {
            [true, false, false, false] => match self.session_named(&request.request_id).await? {
                id if request.discard => return self.discard(&caller, id, request.dry_run).await,
                id if id.region().is_some() => {
                    return self.end_one(&caller, id, request.dry_run).await;
                }
                id => Selector::Call(id),
            },
            _ if request.discard => {
                return Err(Status::invalid_argument("discard needs only a request_id"));
            }
            [false, true, false, false] => {
                let id = parse("key_id", &request.key_id)?;
                self.catalog()
                    .key(id)
                    .ok_or_else(|| super::write::unknown("key", &request.key_id))?;
                Selector::Key(id)
            }
            [false, false, true, true] => {
                Selector::Subject(self.tenant_named(&request.tenant)?, &request.subject)
            }
            _ => {
                return Err(Status::invalid_argument(
                    "give exactly one of request_id, key_id, and tenant with subject",
                ));
            }
        };
        let regions = self.cluster.regions();
        let has_sessions = !matches!(selector, Selector::Call(_));
        let in_regions = regions
            .iter()
            .filter(|_| has_sessions)
            .map(|(_, group)| self.end_in_region(group, &selector, request.dry_run));
        let (mut reply, in_regions) = tokio::join!(
            self.end_calls(&selector, request.dry_run),
            join_all(in_regions)
        );
        for of_region in in_regions {
            reply.sessions.extend(of_region.sessions);
            reply.session_count += of_region.session_count;
            reply
                .unconfirmed_regions
                .extend(of_region.unconfirmed_regions);
        }
        reply.sessions.truncate(LISTED_MAX);
        if !has_sessions && reply.call_count == 0 && reply.unheard.is_empty() {
            return Err(Status::not_found(
                "this is not the id of a session, and no call in flight has it",
            ));
        }
        if !request.dry_run {
            let (what, target) = selector.describe();
            self.record(format!("end {what}"), &target, &caller).await;
        }
        Ok(reply)
    }

    async fn end_one(
        &self,
        caller: &Caller,
        id: RequestId,
        dry_run: bool,
    ) -> Result<pb::EndSessionReply, Status> {
        let session = self.get_session(&id.to_string()).await?;
        if session.state.starts_with("ended") {
            return Err(Status::not_found(format!(
                "session {id} has already ended: {}",
                session.state
            )));
        }
        if !dry_run {
            self.end_as(caller, id, EndReason::Operator, "end").await?;
        }
        Ok(pb::EndSessionReply {
            session: Some(session),
            ended: !dry_run,
            ..Default::default()
        })
    }

    /// Ends a session without saving it, or gives up the save of one that has ended (C-SAV-4).
    async fn discard(
        &self,
        caller: &Caller,
        id: RequestId,
        dry_run: bool,
    ) -> Result<pb::EndSessionReply, Status> {
        let no_save = || {
            Status::not_found(format!(
                "session {id} has no unsaved state: `pontoon status` names the saves that fail"
            ))
        };
        let group = id
            .region()
            .and_then(|region| self.cluster.region(region))
            .ok_or_else(no_save)?;
        let directory = group
            .read(RESPONSE_TIMEOUT)
            .await
            .unwrap_or_else(|_| group.state());
        let catalog = self.catalog();
        let region = region_name(&catalog, directory.region());
        let session = match (directory.session(id), directory.save(id)) {
            (Some(session), _) if session.serial > 0 => {
                view::session(&catalog, &region, &directory, session)
            }
            (_, Some(save)) if save.phase != Phase::Finished => {
                view::ended_session(&region, id, save.reason)
            }
            _ => return Err(no_save()),
        };
        if !dry_run {
            self.end_as(caller, id, EndReason::Discarded, "discard the state of")
                .await?;
        }
        Ok(pb::EndSessionReply {
            session: Some(session),
            ended: !dry_run,
            ..Default::default()
        })
    }

    /// Ends one session, and records that in the audit log with this verb.
    async fn end_as(
        &self,
        caller: &Caller,
        id: RequestId,
        reason: EndReason,
        verb: &str,
    ) -> Result<(), Status> {
        let ended = (self.end)(id, reason).await;
        // Without a response, it may have ended.
        if ended != Err(Fault::SessionNotFound) {
            self.record(format!("{verb} session {id}"), &id.to_string(), caller)
                .await;
        }
        ended.map_err(|fault| match fault {
            Fault::SessionNotFound => {
                Status::not_found(format!("session {id} has just ended for another reason"))
            }
            Fault::DirectoryUnavailable => Status::unavailable(
                "the session's home group or its worker's sidecar did not respond, so the \
                 session may or may not have ended: see `pontoon session show`, and retry",
            ),
            other => Status::internal(other.row().text),
        })
    }

    /// Ends the selected sessions of one region. The reply has only that region's fields.
    async fn end_in_region(
        &self,
        group: &Group<Directory>,
        selector: &Selector<'_>,
        dry_run: bool,
    ) -> pb::EndSessionReply {
        let latest = group.read(RESPONSE_TIMEOUT).await;
        let mut is_confirmed = latest.is_ok();
        let catalog = self.catalog();
        let directory = latest.unwrap_or_else(|_| group.state());
        let region = region_name(&catalog, directory.region());
        let selected: Vec<&Session> = directory
            .sessions()
            .chain(directory.dormant_sessions())
            .filter(|session| selector.selects(&catalog, &directory, session))
            .collect();
        if is_confirmed && !dry_run {
            let ids: Vec<RequestId> = selected.iter().map(|session| session.id).collect();
            let ended = stream::iter(ids)
                .map(|id| (self.end)(id, EndReason::Operator))
                .buffer_unordered(CONCURRENT_MAX);
            let all = ended.fold(true, |all, ended| async move {
                all && matches!(ended, Ok(()) | Err(Fault::SessionNotFound))
            });
            is_confirmed = timeout(SESSIONS_TIMEOUT, all).await.unwrap_or(false);
        }
        let listed = selected.iter().take(LISTED_MAX);
        pb::EndSessionReply {
            sessions: listed
                .map(|session| view::session(&catalog, &region, &directory, session))
                .collect(),
            session_count: selected.len() as u64,
            unconfirmed_regions: (!is_confirmed).then_some(region).into_iter().collect(),
            ..Default::default()
        }
    }

    /// The users of a worker's sessions and of its calls in flight.
    pub(super) async fn users_of(&self, directory: &Directory, worker: WorkerId) -> Vec<String> {
        let calls = self.end_calls(&Selector::Worker(worker), true).await.calls;
        let catalog = self.catalog();
        let of_calls = calls
            .iter()
            .map(|call| user_name(&call.subject, Some(&call.key_id)));
        let of_sessions = directory.sessions_of(worker).filter_map(|session| {
            let credential = directory.credential(session.id)?;
            Some(user_name(
                view::subject(&catalog, credential),
                credential.key,
            ))
        });
        let users = BTreeSet::from_iter(of_calls.chain(of_sessions));
        users
            .into_iter()
            .take(pontoon_net::drain::USERS_MAX)
            .collect()
    }

    /// Ends the selected calls at all nodes.
    async fn end_calls(&self, selector: &Selector<'_>, dry_run: bool) -> pb::EndSessionReply {
        let request = selector.request(dry_run);
        let catalog = self.catalog();
        let own = (self.end_calls)(&request);
        let mut reply = pb::EndSessionReply {
            ended: !dry_run,
            ..Default::default()
        };
        let at = |node| {
            self.peers
                .end_calls(node, request.clone(), RESPONSE_TIMEOUT)
                .map(Result::ok)
        };
        for (node, of_node) in self.with_other_nodes(own, at).await {
            let node = view::node_name(&catalog, node);
            match of_node {
                Some(of_node) => {
                    reply.call_count += of_node.count;
                    reply
                        .calls
                        .extend(of_node.calls.into_iter().map(|one| call(&node, one)));
                }
                None => reply.unheard.push(node),
            }
        }
        reply.calls.truncate(LISTED_MAX);
        reply
    }
}

fn call(node: &str, call: CallInFlight) -> pb::Call {
    pb::Call {
        request_id: view::id_text(&call.request_id),
        node: node.to_owned(),
        tenant_id: view::id_text(&call.tenant),
        function_id: view::id_text(&call.function),
        subject: call.subject,
        key_id: view::id_text(&call.key),
    }
}
