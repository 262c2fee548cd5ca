//! Builds the components of a node (`Parts`), connects them to each other, and starts their background tasks and servers.

use super::drain::{self, DrainHandle, Work};
use super::error::Error;
use super::freshness::Freshness;
use super::listeners::{Listeners, Sockets};
use super::parts::{Clients, Parts, Servers};
use super::reload::Inheritance;
use super::replicas::Replicas;
use super::upgrade::Upgrade;
use super::{clients, diagnosis, dns, facts, joining, key_uses, memory, old_format};
use crate::config::Config;
use crate::ops;
use crate::ops::Sources;
use crate::waits::Waits;
use futures::FutureExt as _;
use pontoon_admin::Console;
use pontoon_auth::Authority;
use pontoon_auth::Tokens;
use pontoon_health::{Activity, Health};
use pontoon_net::cores::Cores;
use pontoon_net::descriptors;
use pontoon_net::tasks::{self, Kind};
use pontoon_net::tls::accept::{ClientAuth, Incoming, Port};
use pontoon_peer::Peers;
use pontoon_proto::cluster::shown;
use pontoon_proxy::{Active, Counters, Limits, LogLimiter, Registry, ReloadSteps};
use pontoon_scheduler::{Balancer, Limiter, Sessions};
use pontoon_tunnel::{Identity, Metrics, Upstream, WorkerPort};

use pontoon_raft::cluster::Cluster;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How often calls in flight are counted before the process exits.
const IDLE_CHECK: Duration = Duration::from_millis(50);

/// The number of sidecars' connections to the client port that may wait for the worker port.
const SHARED_MAX: usize = 64;

impl Parts {
    /// Builds the parts; nothing listens yet.
    pub(super) fn start(
        config: Arc<Config>,
        cluster: Cluster,
        peers: Peers,
        activity: Activity,
        upgrade: Upgrade,
        clients: Clients,
        (cores, stop): (&Cores, &CancellationToken),
    ) -> Parts {
        let budgets = memory::Budgets::of(&config.limits);
        pontoon_net::budget::set_limit(budgets.windows);
        let metrics: Arc<Metrics> = Arc::default();
        let counters = Arc::new(Counters::new(activity.traffic.clone(), budgets.calls));
        let freshness = Freshness::new(cluster.clone(), config.credentials_without_quorum);
        tasks::spawn(Kind::Critical, "freshness", freshness.clone().watch());
        let logging = old_format::log_until_served(cluster.clone());
        tasks::spawn(Kind::Worker, "old format", logging);
        let data_dir = config.data_dir.clone();
        let followed = cluster.clone();
        tasks::spawn(Kind::Worker, "upgrade", async move {
            upgrade.follow(&data_dir, followed).await
        });
        let replicas = Replicas {
            cluster: cluster.clone(),
            key_uses: counters.key_uses.clone(),
            freshness,
            may_withdraw: config.withdraw_without_quorum,
            port: Arc::default(),
        };
        let authority = config.authority.clone().map(Authority::new);
        if let Some(authority) = authority.clone() {
            tasks::spawn(Kind::Critical, "authority token", authority.watch_token());
        }
        let identity = Identity {
            address: config.advertise.worker.clone(),
            cluster: shown(&peers.me().cluster),
            name: config.name.clone(),
        };
        let directories = Arc::new(replicas.clone());
        let retiring = pontoon_tunnel::retire_models(cluster.clone(), directories.clone());
        tasks::spawn(Kind::Critical, "model lists", retiring);
        let nodes = Arc::new(peers.clone());
        let tracking = activity.workers.losses.clone().track(cluster.clone());
        tasks::spawn(Kind::Critical, "lost machines", tracking);
        let health = Health::start(cluster.clone(), activity.workers.clone());
        let port = WorkerPort::new(
            identity,
            directories,
            nodes,
            metrics.clone(),
            health,
            stop.clone(),
        );
        replicas.port.get_or_init(|| Arc::downgrade(&port));
        let upstream = cores.with_sidecars(|| Upstream::start(port.clone()));
        let limiter = Limiter::start(cluster.clone(), activity.calls.clone(), metrics.clone());
        let balancer = cores.with_sidecars(|| {
            Balancer::start(
                upstream.clone(),
                limiter.clone(),
                peers.clone(),
                &config.region,
            )
        });
        let usage = activity.traffic.daily.clone();
        usage.start(&config.data_dir);
        activity.budgets.start(&config.data_dir);
        let following =
            super::budgets::follow_nodes(activity.budgets.clone(), cluster.clone(), peers.clone());
        tasks::spawn(Kind::Critical, "budgets of nodes", following);
        let sessions = Sessions::start(
            upstream.clone(),
            limiter,
            usage,
            &config.region,
            config.without_quorum,
        );
        let count = count(&cluster, &port, &sessions, &counters, &metrics);
        let browser_notice =
            super::dns::browser_notice(cluster.clone(), peers.clone(), config.clone());
        let drain = DrainHandle::new(
            cluster.clone(),
            port.clone(),
            count,
            config.drain_notice(),
            browser_notice,
        );
        tasks::spawn(Kind::Critical, "drain", drain.clone().watch());
        let writing = key_uses::write(cluster.clone(), counters.key_uses.clone());
        tasks::spawn(Kind::Critical, "uses of keys", writing);
        let in_flight = Arc::default();
        // On a core, because the calls of a retired process need it too.
        cores.spawn_critical(
            "memory budget",
            Box::pin(pontoon_proxy::enforce_memory_budget(
                Arc::clone(&counters),
                Arc::clone(&in_flight),
            )),
        );
        let aborting = super::revocations::abort_calls(cluster.clone(), Arc::clone(&in_flight));
        tasks::spawn(Kind::Critical, "revocations", aborting);
        Parts {
            dns: config.dns_service.clone().map(pontoon_dns::Server::new),
            config,
            cluster,
            peers,
            activity,
            upgrade,
            port,
            sessions,
            balancer,
            counters,
            in_flight,
            metrics,
            clients,
            drain,
            readiness: Arc::default(),
            listening: Arc::new(AtomicBool::new(true)),
            waits: Waits::default(),
            deliveries: crate::waits::Deliveries::default(),
            replicas,
            authority,
            upstream,
            binary: None,
            sockets: Sockets::default(),
            retired: Arc::default(),
            reloading: Arc::default(),
            is_active: CancellationToken::new(),
        }
    }

    /// Starts serving on every port. The peer and ops ports come first, for the Raft groups and for readiness probes.
    ///
    /// # Errors
    /// If a listener's local address can't be read, or the channel of a retired process can't be used.
    pub(super) fn serve(
        &self,
        (listeners, mut incoming, socket): (Listeners, Incoming, Option<pontoon_admin::Socket>),
        cores: Cores,
        inheritance: Option<&mut Inheritance>,
        stop: &CancellationToken,
    ) -> Result<Servers, Error> {
        let draining = self.drain.stages().listener();
        let active = Active {
            cx: Arc::new(self.context(inheritance.as_deref())),
            registry: Registry::new(
                inheritance
                    .as_ref()
                    .map_or(1, |one| one.snapshot.next_connection),
            ),
            balancer: self.balancer.clone(),
            cores: cores.clone(),
            draining: draining.clone(),
        };
        if let Some(Inheritance {
            snapshot, channels, ..
        }) = inheritance
        {
            super::reload::records::restore(self, snapshot);
            self.retired
                .adopt(
                    active.clone(),
                    &self.port,
                    snapshot,
                    std::mem::take(channels),
                )
                .map_err(|error| {
                    Error::Start(format!("cannot reach a retired process: {error}"))
                })?;
        }
        let switch = facts::switch(self, draining.clone());
        let port = self.port.clone();
        let pass: pontoon_peer::PassHandler = Arc::new(move |worker, message, confirm| {
            let port = port.clone();
            async move { port.pass_here(worker, message, confirm).await }.boxed()
        });
        let port = self.port.clone();
        let relay: pontoon_peer::RelayHandler =
            Arc::new(move |open, frames| port.relayed(&open, frames));
        let port = self.port.clone();
        let reach: pontoon_peer::ReachHandler =
            Arc::new(move |wish, frames| port.reached(wish, frames));
        let sessions = self.sessions.clone();
        let closes: pontoon_peer::ClosesHandler = Arc::new(move |asked| sessions.happened(asked));
        let calls = self.in_flight.clone();
        let end_calls: pontoon_peer::EndCallsHandler = Arc::new(move |request| calls.end(request));
        let in_flight = self.in_flight.clone();
        let recent = self.activity.traffic.recent.clone();
        let calls: pontoon_peer::CallsHandler = Arc::new(move |request| {
            recent.list(
                request,
                if request.includes_open {
                    in_flight.open_calls()
                } else {
                    Vec::new()
                },
            )
        });
        // Set later, to break a cycle: diagnostics need the ops sources, whose console needs the admin API, which
        // serves diagnostics.
        let told: Arc<OnceLock<Sources>> = Arc::default();
        let diagnose = diagnosis::handler(&self.config, told.clone());
        let peers = self.peers.clone();
        let handlers = pontoon_peer::Handlers {
            pass,
            relay,
            reach,
            greet: joining::greet_handler(self.cluster.identity()),
            admit: joining::admit_handler(&self.config, &self.cluster, &peers),
            data_dir_id: self.cluster.identity().data_dir_id(),
            closes: closes.clone(),
            end_calls: end_calls.clone(),
            usage: {
                let daily = self.activity.traffic.daily.clone();
                Arc::new(move |request| {
                    let daily = daily.clone();
                    async move { daily.read(request).await }.boxed()
                })
            },
            budgets: {
                let budgets = self.activity.budgets.clone();
                Arc::new(move |request| budgets.page(request))
            },
            traffic: {
                let traffic = self.activity.traffic.clone();
                Arc::new(move |request| traffic.history(request))
            },
            calls: calls.clone(),
            recall: {
                let balancer = self.balancer.clone();
                Arc::new(move |request| balancer.recall(request))
            },
            hand_over: {
                let cluster = self.cluster.clone();
                Arc::new(move |group, to| {
                    let cluster = cluster.clone();
                    async move { cluster.hand_over(group, to).await }.boxed()
                })
            },
            diagnose: diagnose.clone(),
            switch: switch.clone(),
        };
        let cluster = self.cluster.clone();
        let stopped = stop.clone();
        tasks::spawn(Kind::Critical, "peer port", async move {
            pontoon_peer::serve(&mut incoming, peers, Some(cluster), handlers, stopped).await;
        });
        let worker_tls = Port::new("worker", self.peers.tls().cloned(), ClientAuth::None)
            .allow_clear_text(self.config.clear_sidecars);
        let questions = dns::serve(self, listeners.dns, draining.clone());
        let sessions = self.sessions.clone();

        let (to_worker_port, shared) = tokio::sync::mpsc::channel(SHARED_MAX);
        if self.config.acme.is_some() {
            pontoon_acme::protect(&self.config.data_dir);
        }
        if let Some(front) = &self.clients.frontend {
            pontoon_acme::start(
                self.cluster.catalog(),
                &self.peers,
                front,
                self.config.acme.clone(),
            );
            if self.config.listen.client_tls_sidecars {
                front.admit_sidecars(to_worker_port);
            }
        }
        let operators = pontoon_admin::Context {
            build: crate::version::text(),
            last_write_ms: Arc::default(),
            access: clients::access(self),
            acme: self.config.acme.clone(),
            describe_dns: {
                let dns = self.dns.clone();
                Arc::new(move |cluster| dns.iter().for_each(|dns| dns.describe(cluster)))
            },
            frontend: self.clients.frontend.clone(),
            link_base: clients::link_base(&self.config),
            cluster: self.cluster.clone(),
            peers: self.peers.clone(),
            activity: self.activity.clone(),
            end: Arc::new(move |id, reason| {
                let sessions = sessions.clone();
                async move { sessions.end_for_operator(id, reason).await }.boxed()
            }),
            key_uses: self.counters.key_uses.clone(),
            closes,
            calls,
            end_calls,
            diagnose,
            switch: switch.clone(),
            bootstrap: self.config.admin_token_sha256,
            stale: {
                let freshness = self.replicas.freshness.clone();
                Arc::new(move || freshness.stale())
            },
            clear_text: self.config.clear_text,
        };
        let console = Console::new(operators.clone(), self.config.on_loopback);
        let sources = facts::sources(self, draining.clone(), &switch, questions, console);
        told.get_or_init(|| sources.clone());
        let accepts_operators = stop.child_token();
        let ops = accepts_operators
            .clone()
            .run_until_cancelled_owned(ops::serve(
                listeners.ops,
                self.config.ops_proxies.clone(),
                sources,
            ));
        self.spawn_when_active("ops port", ops.map(drop));
        let worker_port = pontoon_tunnel::serve_worker_port(
            listeners.worker,
            shared,
            worker_tls,
            self.config.listen.worker_bbr,
            self.port.clone(),
        );
        // A successor would reject sidecars until its groups have leaders.
        cores.with_sidecars(|| self.spawn_when_active("worker port", worker_port));
        if let Some(webhook) = self.config.webhook.clone() {
            let events = webhook.send_events(&self.port, self.deliveries.clone());
            self.spawn_when_active("webhook events", events);
            let waits = webhook.run(
                self.cluster.clone(),
                facts::versions(self),
                self.deliveries.clone(),
            );
            self.spawn_when_active("webhook", waits);
        }

        let admin = pontoon_admin::serve(
            listeners.admin,
            socket,
            operators,
            accepts_operators.clone(),
        );
        let admin = self.spawn_when_active("admin port", async move {
            if let Err(error) = admin.await {
                tracing::error!(%error, "the admin listener failed");
            }
        });
        let clients =
            clients::ClientPorts::new(self, listeners.client, listeners.client_tls, cores)
                .map_err(|error| Error::Start(format!("a client listener failed: {error}")))?;
        let listening = self.listening.clone();
        self.spawn_when_active(
            "client port",
            clients.serve(active.clone(), draining, listening),
        );
        Ok(Servers {
            active,
            operators: accepts_operators,
            admin,
        })
    }

    fn context(&self, inheritance: Option<&Inheritance>) -> pontoon_proxy::Context<Sessions> {
        pontoon_proxy::Context {
            reload: inheritance.map_or_else(ReloadSteps::first, |_| ReloadSteps::successor()),
            catalog: Arc::new(self.replicas.clone()),
            tls: self.peers.tls().cloned(),
            tokens: Tokens::new(self.config.clear_text),
            authority: self.authority.clone(),
            sessions: self.sessions.clone(),
            balancer: Arc::new(self.balancer.clone()),
            budgets: self.activity.budgets.clone(),
            in_flight: self.in_flight.clone(),
            strict_pins: Arc::default(),
            absences: super::absences::watch(self, self.drain.stages().listener()),
            installer: self.config.clients.installer.then(|| {
                let url = self.config.public_addresses().url;
                pontoon_proxy::Installer::new(&url, self.config.clients.installer_dir.clone())
            }),
            lookup_cache: pontoon_proxy::LookupCache::default(),
            counters: self.counters.clone(),
            log_limiter: Arc::new(LogLimiter::new(self.config.log.calls)),
            limits: self.limits(),
            region: self.config.region.clone(),
            commit: crate::version::commit(),
            cookies: pontoon_proxy::CookiePolicy {
                http_only: self.config.clients.cookie_http_only,
                cross_site: self.config.clients.cookie_cross_site,
            },
            balancers: self.config.balancers.clone(),
            function_domain: self.config.clients.function_domain.clone(),
            link_base: clients::link_base(&self.config),
            bootstrap: self.config.admin_token_sha256,
            buffers: pontoon_proxy::BufferBudget::new(self.config.limits.buffer_bytes as usize),
            forwards_address: self.config.clients.forward_client_address,
        }
    }

    fn limits(&self) -> Limits {
        let limits = &self.config.limits;
        let connections_max =
            descriptors::connections_max(limits.connections_max, self.clients.descriptors);
        if connections_max < limits.connections_max {
            tracing::info!(
                connections_max,
                "client connections are limited to 80 % of the open file limit, which is below limits.connections_max"
            );
        }
        let usual = Limits::default();
        Limits {
            connections_max,
            streams_max: limits.streams_max,
            header_list: limits.header_list_bytes,
            handshake: Duration::from_millis(limits.handshake_ms),
            idle: limits.idle_ms.map_or(usual.idle, Duration::from_millis),
            keeps_pinned: limits.idle_ms.is_none(),
            idle_http1: limits
                .http1_idle_ms
                .or(limits.idle_ms)
                .map_or(usual.idle_http1, Duration::from_millis),
            ..usual
        }
    }

    /// Returns once no call is in flight, local or relayed, and no client is connected. It waits briefly first, so that
    /// connections accepted just before the drain are counted. It checks again after relaying has stopped, because a
    /// sidecar may have opened a relayed tunnel in between.
    pub(super) async fn idle(&self) {
        for relaying_ended in [false, true] {
            if relaying_ended {
                self.port.stop_relaying();
            }
            loop {
                tokio::time::sleep(IDLE_CHECK).await;
                if self.drain.work().is_idle() {
                    break;
                }
            }
        }
    }
}

/// Counts the open work of this node.
fn count(
    cluster: &Cluster,
    port: &Arc<WorkerPort>,
    sessions: &Sessions,
    counters: &Arc<Counters>,
    metrics: &Arc<Metrics>,
) -> drain::Count {
    let cluster = cluster.clone();
    let port = port.clone();
    let sessions = sessions.clone();
    let counters = counters.clone();
    let metrics = metrics.clone();
    Arc::new(move || Work {
        calls: (counters.calls.get()).saturating_sub(counters.silent_calls.get()),
        connections: counters.connections.get(),
        new_connections: counters.new_connections.get(),
        sessions: sessions.count() as u64,
        tunnels: metrics.worker_connections_active.get(),
        relays: metrics.relays_active.get(),
        groups_led: cluster.groups_led() as u64,
        sidecars: port.sidecars.workers().len() as u64,
        sidecars_only_here: drain::sidecars_only_here(&cluster, &port).len() as u64,
    })
}
