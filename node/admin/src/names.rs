//! Resolves a session's name to its id, for the admin API.

use super::Context;
use pontoon_proto::admin as pb;
use pontoon_proto::id::RequestId;
use pontoon_proto::peer::ClosesRequest;
use pontoon_raft::directory::Session;
use tonic::Status;

/// The maximum number of ids in the error for an ambiguous name.
const LISTED_MAX: u32 = 10;

impl Context {
    /// The session with this id, or the live one with this name, or else the last one with this name that has ended.
    pub(super) async fn session_named(&self, name: &str) -> Result<RequestId, Status> {
        if name.is_empty() || name.parse::<RequestId>().is_ok() {
            return super::read::parse("request_id", name);
        }
        let request = pb::ListSessionsRequest {
            name: name.to_owned(),
            limit: LISTED_MAX,
            ..pb::ListSessionsRequest::default()
        };
        let mut live = self.list_sessions(&request)?.sessions;
        let catalog = self.catalog();
        for directory in self.directories("")? {
            let has_name = |session: &&Session| {
                directory
                    .name_of(session.id)
                    .is_some_and(|own| own.text == name)
            };
            let dormant = directory
                .dormant_sessions()
                .filter(has_name)
                .take(LISTED_MAX as usize);
            live.extend(
                dormant.map(|session| super::read::show_session(&catalog, &directory, session)),
            );
        }
        match &live[..] {
            [] => {}
            [only] => return super::read::parse("request_id", &only.request_id),
            _ => {
                let ids: Vec<&str> = live
                    .iter()
                    .map(|session| session.request_id.as_str())
                    .collect();
                return Err(Status::invalid_argument(format!(
                    "sessions of several functions, tenants or owners have this name; give the id of one: {}",
                    ids.join(", ")
                )));
            }
        }
        let request = ClosesRequest {
            session_name: name.to_owned(),
            limit: 1,
            ..ClosesRequest::default()
        };
        let replies = self
            .ask_nodes(&request)
            .await
            .into_iter()
            .filter_map(|(_, reply)| reply);
        let last = replies
            .flat_map(|reply| reply.ended)
            .min_by_key(|ended| ended.ago_ms);
        last.and_then(|ended| RequestId::from_slice(&ended.request_id)).ok_or_else(|| {
            Status::invalid_argument("no current or recent session has that name, and it is not a UUID: see `pontoon session list`, or `pontoon calls --user NAME`")
        })
    }
}
