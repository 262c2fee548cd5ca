//! The admin request behind `pontoon status` and the top of the console: each model or function, with its machines and its load.

use super::functions::{STATES, model_names};
use super::{Context, FunctionStatus, function_statuses};
use pontoon_net::tls::frontend::FrontendTls;
use pontoon_proto::admin as pb;
use pontoon_proto::id::FunctionId;
use pontoon_proxy::peer::Counted;
use pontoon_raft::catalog::command::VersionState;
use pontoon_raft::catalog::{Catalog, base_name};
use std::collections::BTreeMap;

const SERVICES_MAX: usize = 1_000;

const MACHINES_MAX: usize = 16;

/// The state and the machines of each function's models. The name is empty for its versions without a list.
type Services<'a> = BTreeMap<(FunctionId, &'a str), (FunctionStatus, Vec<String>)>;

impl Context {
    pub(crate) fn status(&self) -> pb::StatusReply {
        let catalog = self.catalog();
        let mut services = Vec::from_iter(self.services(&catalog).into_iter().filter_map(
            |((id, model), (status, mut machines))| {
                let function = catalog.function(id)?;
                machines.sort();
                machines.dedup();
                machines.truncate(MACHINES_MAX);
                Some(pb::Service {
                    tenant: catalog.tenant(function.tenant)?.name.clone(),
                    function: function.name.clone(),
                    function_id: id.to_string(),
                    model: model.to_owned(),
                    state: STATES[status.rank()].to_owned(),
                    machines,
                    workers_ready: status.workers_ready,
                    slots: status.slots,
                    slots_used: status.slots_used,
                    waiting: status.waiting,
                })
            },
        ));
        services.sort_by_cached_key(|one| {
            (
                STATES.iter().position(|state| *state == one.state),
                one.function.clone(),
            )
        });
        let service_count = services.len() as u64;
        services.truncate(SERVICES_MAX);
        let url = self.url();
        pb::StatusReply {
            certificate_expires_unix: self.certificate_expiry(&catalog, &url).unwrap_or(0),
            url,
            services,
            service_count,
        }
    }

    fn services<'a>(&self, catalog: &'a Catalog) -> Services<'a> {
        let mut services = Services::new();
        let mut active = BTreeMap::new();
        for version in catalog
            .versions()
            .filter(|one| one.state == VersionState::Active)
        {
            let names = catalog
                .models(version.id)
                .map(|models| model_names(models))
                .unwrap_or_default();
            for name in names.iter().copied().chain(names.is_empty().then_some("")) {
                services.entry((version.function, name)).or_default();
            }
            active.insert(version.id, names);
        }
        let calls = self.peers.usage().totals();
        for (_, group) in self.cluster.regions() {
            let directory = group.state();
            for worker in directory.workers() {
                let models = catalog.models(worker.version);
                let Some(mut names) = active.get(&worker.version).cloned() else {
                    continue;
                };
                // A worker without a list is shown for the function, unless its models are declared.
                let has_list = models.is_some_and(|models| {
                    models.list(worker.id).is_some() || !models.only().is_empty()
                });
                names.retain(|name| {
                    has_list
                        && models
                            .is_some_and(|models| models.worker_has(worker.id, name) != Some(false))
                });
                let host = directory.sidecar_host(worker.id).map(|host| &*host.name);
                // The default name is the worker's address.
                let machine = host
                    .filter(|host| !host.is_empty() && worker.name.contains(':'))
                    .unwrap_or(&worker.name);
                let is_ejected = self
                    .peers
                    .workers()
                    .problem(worker.id)
                    .is_some_and(|problem| problem.is_ejected);
                for name in names.iter().copied().chain(names.is_empty().then_some("")) {
                    let (status, machines) = services.entry((worker.function, name)).or_default();
                    let before = status.workers_ready;
                    status.add_worker(
                        &directory,
                        worker,
                        calls.get(&Counted::Worker(worker.id)).copied().unwrap_or(0),
                    );
                    if status.workers_ready > before {
                        machines.push(if is_ejected {
                            format!("{machine} (ejected)")
                        } else {
                            machine.to_owned()
                        });
                    }
                }
            }
        }
        for (id, function) in function_statuses(&self.cluster, &self.peers) {
            let mut rest = (function.waiting, function.failed);
            for (name, model) in &function.models {
                if let Some((_, (status, _))) = services
                    .range_mut((id, "")..)
                    .take_while(|(key, _)| key.0 == id)
                    .find(|(key, _)| key.1 == base_name(name))
                {
                    status.add_calls(model.waiting, model.failed, model.calls);
                    rest = (
                        rest.0.saturating_sub(model.waiting),
                        rest.1.saturating_sub(model.failed),
                    );
                }
            }
            // Calls without a listed model may use any worker.
            if rest.0 > 0 || services.contains_key(&(id, "")) {
                let whole = FunctionStatus {
                    waiting: 0,
                    failed: 0,
                    calls: 0,
                    models: BTreeMap::new(),
                    ..function
                };
                let (status, _) = services.entry((id, "")).or_insert((whole, Vec::new()));
                status.add_calls(rest.0, rest.1, function.calls);
            }
        }
        services
    }

    /// The expiry of the certificate that this node presents for a URL.
    fn certificate_expiry(&self, catalog: &Catalog, url: &str) -> Option<u64> {
        let url: http::Uri = url.parse().ok().filter(|_| url.starts_with("https://"))?;
        let public = self.acme.iter().flat_map(|acme| acme.certificates(catalog));
        let mut public =
            public.filter(|one| Some(&*one.host) == url.host() && one.expires_unix > 0);
        public
            .next()
            .map(|one| one.expires_unix)
            .or_else(|| self.front.as_ref().map(FrontendTls::expires))
    }
}
