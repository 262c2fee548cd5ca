//! Prepares a development cluster for its first call: creates a tenant, a function with a version, and two keys, and
//! waits until every node is ready.
//!
//! There are no fixed delays. Each wait polls for a state, with a timeout.

use super::Error;
use super::plan::{self, Layout, Node};
use super::saved::Saved;
use pontoon_net::http1;
use pontoon_net::{clock, socket};
use pontoon_proto::admin::admin_client::AdminClient;
use pontoon_proto::admin::{
    CreateFunctionRequest, CreateKeyRequest, CreateTenantRequest, CreateVersionRequest,
    EvictWorkerRequest, FinishUpgradeRequest, GetClusterRequest, Group, ListGroupsRequest,
    ListKeysRequest, ListNodesRequest, ListVersionsRequest, ListWorkersRequest, VersionPolicy,
};
use pontoon_proto::format::FORMAT;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint};
use tonic::{Code, Request, Status};

/// The timeout of each wait. A first election with WAN timing takes 2 s, and a loaded two-core machine may be ten times
/// slower.
const WITHIN: Duration = Duration::from_secs(60);

/// How often a state is checked.
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// The timeout of one request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout of a write, which the cluster acknowledges once every ready node has applied it.
const WRITE_WITHIN: Duration = Duration::from_secs(20);

/// The size limit of a `/readyz` response.
const PAGE_MAX: usize = 64 << 10;

type Client = AdminClient;

/// The admin APIs of all nodes.
pub(super) struct Admins(Vec<(String, Client)>);

/// The result of one poll: done, or what is still missing.
enum Check {
    Done,
    Missing(String),
}

/// Polls until `check` is done. On a timeout, the error says what was still missing.
async fn wait_for<F>(what: &str, mut check: impl FnMut() -> F) -> Result<(), Error>
where
    F: Future<Output = Result<Check, Error>>,
{
    let until = clock::now() + WITHIN;
    loop {
        match check().await? {
            Check::Done => return Ok(()),
            Check::Missing(missing) if clock::now() >= until => {
                return Err(Error::new(format!(
                    "{what} took longer than {WITHIN:?}: {missing}"
                )));
            }
            Check::Missing(_) => tokio::time::sleep(CHECK_EVERY).await,
        }
    }
}

/// Waits until a node's `/readyz` returns 200. `gone` fails if its process has exited.
pub(super) async fn ready(node: &Node, gone: impl Fn() -> Result<(), Error>) -> Result<(), Error> {
    let address = plan::local(node.listen.ops).to_string();
    wait_for(&format!("the start of {}", node.name), async || {
        gone()?;
        Ok(match get(&address, "/readyz").await {
            Ok((200, _)) => Check::Done,
            Ok((_, page)) => Check::Missing(page.trim().to_owned()),
            Err(error) => Check::Missing(error),
        })
    })
    .await
}

/// Waits until `address` accepts connections.
pub(super) async fn listening(
    name: &str,
    address: &str,
    gone: impl Fn() -> Result<(), Error>,
) -> Result<(), Error> {
    wait_for(&format!("the start of {name}"), async || {
        gone()?;
        Ok(match socket::dial(address, RESPONSE_TIMEOUT).await {
            Ok(_) => Check::Done,
            Err(error) => Check::Missing(error.to_string()),
        })
    })
    .await
}

/// The grace period of the demo's version.
const GRACE_MS: u64 = 60_000;

impl Admins {
    /// Connects when first used.
    pub(super) fn new(layout: &Layout, nodes: &[Node], token: &str) -> Result<Self, Error> {
        let malformed = |error: &dyn std::fmt::Display| Error::new(format!("admin API: {error}"));
        let ca = match layout.ca_file() {
            None => None,
            Some(path) => Some(Certificate::from_pem(
                std::fs::read(&path).map_err(|error| Error::file("read", &path, &error))?,
            )),
        };
        let mut value: MetadataValue<Ascii> = format!("Bearer {token}")
            .parse()
            .map_err(|error| malformed(&error))?;
        value.set_sensitive(true);
        let clients = nodes.iter().map(|node| {
            let scheme = if ca.is_some() { "https" } else { "http" };
            let url = format!("{scheme}://{}", plan::local(node.listen.admin));
            let mut endpoint = Endpoint::from_shared(url)
                .map_err(|error| malformed(&error))?
                .connect_timeout(RESPONSE_TIMEOUT);
            if let Some(ca) = &ca {
                let tls = ClientTlsConfig::new().ca_certificate(ca.clone());
                endpoint = endpoint
                    .tls_config(tls)
                    .map_err(|error| malformed(&error))?;
            }
            let channel = endpoint.connect_lazy();
            let client = AdminClient::new(channel).authorization(value.clone());
            Ok((node.name.clone(), client))
        });
        Ok(Self(clients.collect::<Result<_, Error>>()?))
    }

    fn first(&self) -> Result<Client, Error> {
        let first = self
            .0
            .first()
            .ok_or_else(|| Error::new("the cluster has no nodes"))?;
        Ok(first.1.clone())
    }

    /// Creates whatever is missing. It is safe to repeat: the ids are saved, and a key that was issued but not saved is
    /// unknown to anyone.
    pub(super) async fn prepare(&self, saved: &mut Saved) -> Result<(), Error> {
        let client = self.first()?;
        let tenant = saved.tenant.to_string();
        let function = saved.function.to_string();
        let version = saved.version.to_string();
        write("create the tenant", async || {
            let request = CreateTenantRequest {
                name: "demo".to_owned(),
                id: tenant.clone(),
            };
            client.clone().create_tenant(timed(request)).await
        })
        .await?;
        write("create the function", async || {
            let request = CreateFunctionRequest {
                tenant_id: tenant.clone(),
                name: "demo".to_owned(),
                id: function.clone(),
            };
            client.clone().create_function(timed(request)).await
        })
        .await?;
        write("create the version", async || {
            // An existing version keeps its settings.
            let list = ListVersionsRequest {
                function_id: function.clone(),
                ..Default::default()
            };
            let existing = client
                .clone()
                .list_versions(timed(list))
                .await?
                .into_inner()
                .versions;
            let as_nvcf = VersionPolicy {
                grace_ms: Some(GRACE_MS),
                wait_ms: Some(30_000),
                pin: "connection".to_owned(),
                private: Some(false),
                ..Default::default()
            };
            let policy = existing
                .iter()
                .all(|one| one.id != version)
                .then_some(as_nvcf);
            let request = CreateVersionRequest {
                function_id: function.clone(),
                id: version.clone(),
                policy: Some(VersionPolicy {
                    slots: saved.size.slots,
                    ..policy.unwrap_or_default()
                }),
                ..Default::default()
            };
            client.clone().create_version(timed(request)).await
        })
        .await?;
        let key = async |kind: &str| {
            let answer = write("create a key", async || {
                let request = CreateKeyRequest {
                    kind: kind.to_owned(),
                    tenant_id: tenant.clone(),
                    subject: format!("dev-{kind}"),
                    no_manage: Some(false),
                    version_id: match kind {
                        "worker" => version.clone(),
                        _ => String::new(),
                    },
                    ..Default::default()
                };
                client.clone().create_key(timed(request)).await
            })
            .await?;
            Ok::<_, Error>(answer.secret)
        };
        if saved.client_key.is_none() {
            saved.client_key = Some(key("client").await?);
        }
        if saved.worker_key.is_none() {
            saved.worker_key = Some(key("worker").await?);
        }
        Ok(())
    }

    /// The nodes' numbers by name.
    pub(super) async fn node_ids(&self) -> Result<BTreeMap<String, u64>, Error> {
        let client = self.first()?;
        let wanted = self.0.len();
        let mut ids = BTreeMap::new();
        let until = clock::now() + WITHIN;
        while ids.len() < wanted && clock::now() < until {
            if !ids.is_empty() {
                tokio::time::sleep(CHECK_EVERY).await;
            }
            let nodes = write("list the nodes", async || {
                client.clone().list_nodes(timed(ListNodesRequest {})).await
            })
            .await?;
            ids = nodes
                .nodes
                .into_iter()
                .map(|node| (node.name, node.id))
                .collect();
        }
        Ok(ids)
    }

    /// Returns the workers that any node lists now, which are those of an earlier run. Evicts the demo's `own` among
    /// them: they have exited, and their sessions would wait for them for the whole grace period.
    pub(super) async fn evict_earlier_workers(
        &self,
        saved: &Saved,
        own: &[plan::Worker],
    ) -> Result<BTreeSet<String>, Error> {
        let version = saved.version.to_string();
        let mut known = BTreeSet::new();
        for (_, client) in &self.0 {
            let reply = write("list the workers", async || {
                client
                    .clone()
                    .list_workers(timed(ListWorkersRequest::default()))
                    .await
            })
            .await?;
            for worker in reply.workers {
                let is_own =
                    worker.version_id == version && own.iter().any(|one| one.name == worker.name);
                if known.insert(worker.id.clone()) && is_own {
                    let request = EvictWorkerRequest {
                        id: worker.id,
                        dry_run: false,
                    };
                    write("evict a worker of the previous run", async || match client
                        .clone()
                        .evict_worker(timed(request.clone()))
                        .await
                    {
                        Err(status) if status.code() == Code::NotFound => {
                            Ok(tonic::Response::new(Default::default()))
                        }
                        evicted => evicted,
                    })
                    .await?;
                }
            }
        }
        Ok(known)
    }

    /// Waits until every node writes the newest entry format, which limits and other settings need. Old data needs no rollback here.
    pub(super) async fn newest_format(&self) -> Result<(), Error> {
        for (node, client) in &self.0 {
            wait_for(
                &format!("enabling the newest entry format on {node}"),
                async || {
                    let asked = client.clone().get_cluster(timed(GetClusterRequest {}));
                    Ok(match asked.await {
                        Ok(reply) if reply.get_ref().format >= u32::from(FORMAT) => Check::Done,
                        Ok(reply) if reply.get_ref().upgrade_waits => {
                            let finished = client
                                .clone()
                                .finish_upgrade(timed(FinishUpgradeRequest::default()))
                                .await;
                            finished.map_or_else(
                                |status| Check::Missing(status_text(&status)),
                                |_| Check::Done,
                            )
                        }
                        Ok(reply) => Check::Missing(format!(
                            "it still writes format {}",
                            reply.get_ref().format
                        )),
                        Err(status) => Check::Missing(status_text(&status)),
                    })
                },
            )
            .await?;
        }
        Ok(())
    }

    /// Waits until every node reports that each group tolerates a failure, which `pontoon cluster health` requires. Groups with
    /// a voter that the user has added are skipped, because it may not be running.
    pub(super) async fn fault_tolerant(&self) -> Result<(), Error> {
        let is_own = |voter: &String| self.0.iter().any(|(name, _)| name == voter);
        let is_degraded = |group: &&Group| {
            group.voters.len() >= 3
                && group.failure_tolerance < 1
                && group.voters.iter().all(is_own)
        };
        for (node, client) in &self.0 {
            wait_for(&format!("the first heartbeats of {node}"), async || {
                let request = timed(ListGroupsRequest::default());
                Ok(match client.clone().list_groups(request).await {
                    Ok(reply) => match reply.get_ref().groups.iter().find(is_degraded) {
                        Some(group) => {
                            Check::Missing(format!("group {} has no fault tolerance", group.name))
                        }
                        None => Check::Done,
                    },
                    Err(status) => Check::Missing(status_text(&status)),
                })
            })
            .await?;
        }
        Ok(())
    }

    /// Waits until every node knows the version and both keys, and lists `workers` new workers as ready, each attached
    /// to at least two nodes (or to the only one).
    pub(super) async fn all_know(
        &self,
        saved: &Saved,
        workers: usize,
        earlier: &BTreeSet<String>,
        gone: impl Fn() -> Result<(), Error>,
    ) -> Result<(), Error> {
        let attached_min = self.0.len().min(2);
        let version = saved.version.to_string();
        let function = saved.function.to_string();
        for (node, client) in &self.0 {
            wait_for(&format!("attaching the workers to {node}"), async || {
                gone()?;
                let mut client = client.clone();
                let list = match client
                    .list_workers(timed(ListWorkersRequest::default()))
                    .await
                {
                    Ok(reply) => reply.into_inner().workers,
                    Err(status) => return Ok(Check::Missing(status_text(&status))),
                };
                let ready = list.iter().filter(|worker| {
                    worker.version_id == version
                        && worker.state == "ready"
                        && worker.attached_at.len() >= attached_min
                        && !earlier.contains(&worker.id)
                });
                let ready = ready.count();
                if ready < workers {
                    return Ok(Check::Missing(format!(
                        "{ready} of {workers} workers are ready"
                    )));
                }
                let request = ListVersionsRequest {
                    function_id: function.clone(),
                    ..Default::default()
                };
                let versions = match client.list_versions(timed(request)).await {
                    Ok(reply) => reply.into_inner().versions,
                    Err(status) => return Ok(Check::Missing(status_text(&status))),
                };
                let keys = match client.list_keys(timed(ListKeysRequest::default())).await {
                    Ok(reply) => reply.into_inner().keys,
                    Err(status) => return Ok(Check::Missing(status_text(&status))),
                };
                Ok(
                    match (
                        versions.iter().any(|one| one.id == version),
                        keys.len() >= 2,
                    ) {
                        (true, true) => Check::Done,
                        _ => Check::Missing(
                            "the node does not know the version or its keys yet".to_owned(),
                        ),
                    },
                )
            })
            .await?;
        }
        Ok(())
    }
}

/// Waits until a node's client port takes traffic. A health check is no call, so the console shows only those of the user.
pub(super) async fn serves_calls(node: &Node) -> Result<(), Error> {
    let address = plan::local(node.listen.client).to_string();
    wait_for(&format!("the client port of {}", node.name), async || {
        Ok(match get(&address, "/health").await {
            Ok((200, _)) => Check::Done,
            Ok((status, _)) => Check::Missing(format!("its health check returns {status}")),
            Err(error) => Check::Missing(error),
        })
    })
    .await
}

/// Sends a request, and retries transient errors: a new cluster may still be electing leaders.
async fn write<T>(
    what: &str,
    ask: impl AsyncFn() -> Result<tonic::Response<T>, Status>,
) -> Result<T, Error> {
    let until = clock::now() + WITHIN;
    loop {
        match ask().await {
            Ok(answer) => return Ok(answer.into_inner()),
            Err(status) => {
                let again = matches!(
                    status.code(),
                    Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Aborted
                );
                if !again || clock::now() >= until {
                    return Err(Error::new(format!(
                        "cannot {what}: {}",
                        status_text(&status)
                    )));
                }
                tokio::time::sleep(CHECK_EVERY).await;
            }
        }
    }
}

fn timed<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(WRITE_WITHIN);
    request
}

fn status_text(status: &Status) -> String {
    format!(
        "{}: {}",
        pontoon_proto::grpc::code_name(status.code()),
        status.message()
    )
}

/// One HTTP/1.1 GET: the status and the page.
async fn get(address: &str, path: &str) -> Result<(u16, String), String> {
    let ask = async {
        let stream = socket::dial(address, RESPONSE_TIMEOUT)
            .await
            .map_err(|error| error.to_string())?;
        let request = http::Request::get(path)
            .header(http::header::HOST, address)
            .body(bytes::Bytes::new())
            .map_err(|error| error.to_string())?;
        let response = http1::send(stream, request, http1::Read::Body(PAGE_MAX)).await;
        let response = response.map_err(|error| error.to_string())?;
        let page = String::from_utf8_lossy(response.body()).into_owned();
        Ok((response.status().as_u16(), page))
    };
    tokio::time::timeout(RESPONSE_TIMEOUT, ask)
        .await
        .unwrap_or_else(|_| Err("request timed out".to_owned()))
}
