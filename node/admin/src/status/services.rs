//! The admin request behind `pontoon status` and the top of the console: each model or function, with its machines and its load.

use super::State;
use super::rows::Rows;
use crate::Context;
use pontoon_net::tls::frontend::FrontendTls;
use pontoon_proto::admin as pb;
use pontoon_raft::catalog::Catalog;

const SERVICES_MAX: usize = 1_000;

const MACHINES_MAX: usize = 16;

impl Context {
    pub(crate) fn status(&self) -> pb::StatusReply {
        let facts = self.call_facts();
        let functions = facts.catalog.functions().map(|function| function.id);
        let mut status = self.status_of(
            &facts.catalog,
            facts.rows(functions, &facts.function_statuses()),
        );
        status.services.truncate(SERVICES_MAX);
        status
    }

    pub(crate) fn status_of(&self, catalog: &Catalog, rows: Rows<'_>) -> pb::StatusReply {
        let departed = self.activity.workers.losses.functions();
        let services = rows.into_iter().filter_map(|((id, model), mut row)| {
            let function = catalog.function(id)?;
            let state = State::of(&row.status);
            let order = state.order(row.status.workers > 0 || departed.contains(&id));
            row.machines.sort();
            row.machines.dedup();
            row.machines.truncate(MACHINES_MAX);
            let service = pb::Service {
                tenant: catalog.tenant(function.tenant)?.name.clone(),
                function: function.name.clone(),
                qualified_function: catalog.qualified_name(function.id),
                function_id: id.to_string(),
                model: model.to_owned(),
                state: state.name().to_owned(),
                machines: row.machines,
                workers_ready: row.status.workers_ready,
                slots: row.status.slots,
                slots_used: row.status.slots_used,
                waiting: row.status.waiting,
            };
            Some(((order, &function.name), service))
        });
        let mut services = Vec::from_iter(services);
        services.sort_by_key(|(order, _)| *order);
        let url = self.url();
        pb::StatusReply {
            certificate_expires_unix: self.certificate_expiry(catalog, &url).unwrap_or(0),
            url,
            public_routes: crate::public_routes::all(
                catalog,
                self.link_base.as_ref(),
                pontoon_net::clock::unix_seconds(),
            ),
            service_count: services.len() as u64,
            services: services.into_iter().map(|(_, one)| one).collect(),
        }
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
            .or_else(|| self.frontend.as_ref().map(FrontendTls::expires))
    }
}
