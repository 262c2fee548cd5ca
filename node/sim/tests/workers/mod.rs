//! Simulated tests of workers, their sidecars, and the routes between them and the nodes.
//!
//! [`fixture`] starts the cluster of a test, and [`sessions`] has its common checks. [`server`] has scripted workers,
//! [`http_client`] a client without gRPC, [`load_balancer`] a TCP proxy, and [`http_proxy`] an ingress. [`echo`] has
//! streams in each protocol. The other modules have the tests.

mod echo;
mod fixture;
mod http_client;
mod http_proxy;
mod load_balancer;
mod server;
mod sessions;
mod stops;

mod attachment;
mod check;
mod deadlines;
mod first_call;
mod forward_proxies;
mod forwarders;
mod health_checks;
mod ingress;
mod last_bytes;
mod leaks;
mod leases;
mod leaving;
mod link_costs;
mod links;
mod local_servers;
mod observability;
mod outages;
mod protocols;
mod relays;
mod remote_workers;
mod request_bodies;
mod restarts;
mod resumption;
mod routes;
