//! The admin API's paginated lists of tenants, keys, functions, versions, trusts, workers and sessions, read from this node's
//! replicas.
//!
//! A page token names the last record of a page, so any node can continue a list, and a record that exists throughout appears
//! exactly once.

use super::read::{names, region_name};
use super::{Context, trust, view};
use pontoon_health::Counted;
use pontoon_proto::admin as pb;
use pontoon_proto::id::{RequestId, WorkerId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::directory::{Directory, Session, Worker};
use prost::Message;
use std::str::FromStr;
use std::sync::Arc;
use tonic::Status;

/// The default and the maximum number of sessions in a response.
const SESSIONS: usize = 1_000;
const SESSIONS_MAX: usize = 10_000;

/// A page ends with the record that reaches this size: half of the 4 MiB that gRPC clients accept by default.
const PAGE_BYTES: usize = 2 << 20;

/// Returns one page and the token of the next, which is empty after the last. A `size` of 0 returns all records.
fn page<T: Message>(
    records: impl Iterator<Item = T>,
    size: u32,
    token: impl Fn(&T) -> String,
) -> (Vec<T>, String) {
    let mut page = Vec::new();
    let mut bytes = 0;
    for record in records {
        if let Some(last) = page.last()
            && size > 0
            && (page.len() >= size as usize || bytes >= PAGE_BYTES)
        {
            let token = token(last);
            return (page, token);
        }
        bytes += record.encoded_len();
        page.push(record);
    }
    (page, String::new())
}

/// The last record of the previous page.
fn after<T>(token: &str, read: impl FnOnce(&str) -> Option<T>) -> Result<Option<T>, Status> {
    let invalid = || {
        Status::invalid_argument(
            "page_token is invalid: send the next_page_token of the previous response, or none",
        )
    };
    (!token.is_empty())
        .then(|| read(token).ok_or_else(invalid))
        .transpose()
}

fn after_id<T: FromStr>(token: &str) -> Result<Option<T>, Status> {
    after(token, |token| token.parse().ok())
}

impl Context {
    pub(super) fn list_tenants(
        &self,
        request: &pb::ListTenantsRequest,
    ) -> Result<pb::ListTenantsReply, Status> {
        let catalog = self.catalog();
        let all = catalog
            .tenants_after(after_id(&request.page_token)?)
            .map(|tenant| self.show_tenant(&catalog, tenant));
        let (tenants, next_page_token) = page(all, request.page_size, |last| last.id.clone());
        Ok(pb::ListTenantsReply {
            tenants,
            next_page_token,
        })
    }

    pub(super) fn list_keys(
        &self,
        request: &pb::ListKeysRequest,
    ) -> Result<pb::ListKeysReply, Status> {
        let catalog = self.catalog();
        let all = catalog
            .keys_after(after_id(&request.page_token)?)
            .map(|key| view::key(&catalog, key));
        let (keys, next_page_token) = page(all, request.page_size, |last| last.id.clone());
        Ok(pb::ListKeysReply {
            keys,
            next_page_token,
        })
    }

    pub(super) fn list_functions(
        &self,
        request: &pb::ListFunctionsRequest,
    ) -> Result<pb::ListFunctionsReply, Status> {
        let tenant = (!request.tenant_id.is_empty())
            .then(|| self.tenant_id("tenant_id", &request.tenant_id))
            .transpose()?;
        let catalog = self.catalog();
        let all = catalog
            .functions_after(after_id(&request.page_token)?)
            .filter(|function| tenant.is_none_or(|tenant| catalog.may_call(tenant, function.id)))
            .map(|function| view::function(&catalog, function));
        let (functions, next_page_token) = page(all, request.page_size, |last| last.id.clone());
        Ok(pb::ListFunctionsReply {
            functions,
            next_page_token,
        })
    }

    pub(super) fn list_versions(
        &self,
        request: &pb::ListVersionsRequest,
    ) -> Result<pb::ListVersionsReply, Status> {
        let function = (!request.function_id.is_empty())
            .then(|| self.function_id("function_id", &request.function_id))
            .transpose()?;
        let catalog = self.catalog();
        let all = catalog
            .versions_after(after_id(&request.page_token)?)
            .filter(|version| function.is_none_or(|function| version.function == function))
            .map(|version| self.show_version(&catalog, version));
        let (versions, next_page_token) = page(all, request.page_size, |last| last.id.clone());
        Ok(pb::ListVersionsReply {
            versions,
            next_page_token,
        })
    }

    pub(super) fn list_trusts(
        &self,
        request: &pb::ListTrustsRequest,
    ) -> Result<pb::ListTrustsReply, Status> {
        let last = after(&request.page_token, |token| {
            let [issuer, audience, account] = serde_json::from_str::<[String; 3]>(token).ok()?;
            trust::party(&pb::SetTrustRequest {
                issuer,
                audience,
                account,
                ..Default::default()
            })
            .ok()
        })?;
        let catalog = self.catalog();
        let all = catalog
            .trusts_after(last)
            .map(|trust| trust::view(&catalog, trust));
        let (trusts, next_page_token) = page(all, request.page_size, |last| {
            serde_json::json!([last.issuer, last.audience, last.account]).to_string()
        });
        Ok(pb::ListTrustsReply {
            trusts,
            next_page_token,
        })
    }

    pub(crate) fn list_workers(
        &self,
        request: &pb::ListWorkersRequest,
    ) -> Result<pb::ListWorkersReply, Status> {
        let catalog = &*self.cluster.local_catalog();
        let last = after(&request.page_token, |token| {
            let (region, id) = token.split_once('/')?;
            Some((
                catalog.region_by_name(region)?.number,
                id.parse::<WorkerId>().ok()?,
            ))
        })?;
        let directories = self.directories(&request.region)?;
        let all = directories.iter().flat_map(|directory| {
            let rest = directory
                .workers()
                .filter(move |worker| Some((directory.region(), worker.id)) > last);
            rest.map(move |worker| self.show_worker(catalog, directory, worker))
        });
        let (workers, next_page_token) = page(all, request.page_size, |last| {
            format!("{}/{}", last.region, last.id)
        });
        Ok(pb::ListWorkersReply {
            workers,
            next_page_token,
        })
    }

    /// A worker with its stateless calls at all nodes.
    pub(super) fn show_worker(
        &self,
        catalog: &Catalog,
        directory: &Directory,
        worker: &Worker,
    ) -> pb::Worker {
        let mut shown = view::worker(
            catalog,
            &region_name(catalog, directory.region()),
            directory,
            worker,
        );
        shown.slots_used += self.activity.calls.total(Counted::Worker(worker.id)) as u32;
        let problem = self.activity.workers.problem(worker.id);
        if let Some(problem) = problem.filter(|problem| !problem.is_outdated()) {
            shown.problem = problem.to_string();
            if problem.is_ejected && pontoon_findings::is_ready(&shown) {
                shown.state = "ejected".to_owned();
            }
        }
        shown
    }

    pub(super) fn list_sessions(
        &self,
        request: &pb::ListSessionsRequest,
    ) -> Result<pb::ListSessionsReply, Status> {
        let limit = match request.limit as usize {
            0 => SESSIONS,
            asked => asked.min(SESSIONS_MAX),
        };
        let last: Option<RequestId> = after_id(&request.page_token)?;
        let last_region = last.and_then(RequestId::region);
        let catalog = self.catalog();
        let mut sessions = Vec::new();
        for directory in self
            .directories(&request.region)?
            .iter()
            .filter(|one| Some(one.region()) >= last_region)
        {
            let is_wanted = |session: &&Session| {
                let name = || directory.name_of(session.id);
                (request.name.is_empty() || name().is_some_and(|name| name.text == request.name))
                    && (request.user.is_empty()
                        || view::user(&catalog, directory, session.id) == request.user)
            };
            let rest =
                directory.sessions_after(last.filter(|_| last_region == Some(directory.region())));
            let region = region_name(&catalog, directory.region());
            let room = limit + 1 - sessions.len();
            sessions.extend(
                rest.filter(is_wanted)
                    .take(room)
                    .map(|session| view::session(&catalog, &region, directory, session)),
            );
        }
        let truncated = sessions.len() > limit;
        sessions.truncate(limit);
        let next_page_token = sessions
            .last()
            .filter(|_| truncated)
            .map(|last| last.request_id.clone())
            .unwrap_or_default();
        Ok(pb::ListSessionsReply {
            sessions,
            truncated,
            next_page_token,
        })
    }

    /// The directories of all regions in the order of their numbers, or that of the named region.
    pub(super) fn directories(&self, only: &str) -> Result<Vec<Arc<Directory>>, Status> {
        let catalog = self.catalog();
        let wanted = catalog.region_by_name(only).map(|region| region.number);
        if !only.is_empty() && wanted.is_none() {
            return Err(Status::not_found(format!(
                "there is no region {only:?}; regions: {}",
                names(catalog.regions())
            )));
        }
        let regions = self
            .cluster
            .regions()
            .into_iter()
            .filter(|(number, _)| wanted.is_none_or(|wanted| wanted == *number));
        Ok(regions
            .map(|(_, group)| self.cluster.local_directory(&group))
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_ends_at_its_size_or_at_its_byte_limit() {
        let key = |subject_bytes| pb::Key {
            subject: "x".repeat(subject_bytes),
            ..Default::default()
        };
        for (records, bytes, size, expected) in [
            (3, 1, 0, (3, "")),
            (3, 1, 3, (3, "")),
            (4, 1, 3, (3, "more")),
            (4, PAGE_BYTES / 2, 9, (2, "more")),
            (4, PAGE_BYTES, 0, (4, "")),
        ] {
            let (page, token) = page(std::iter::repeat_n(key(bytes), records), size, |_| {
                "more".to_owned()
            });
            assert_eq!((page.len(), &*token), expected);
        }
    }
}
