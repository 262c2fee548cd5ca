//! Tests of operator tasks that need real processes, TLS or third-party programs. `node/sim/tests/admin` has the others.
//!
//! * Starting clusters: [`starts`], [`getting_started`], [`guides`], and [`released`] and [`old_format`] with the data of older builds.
//! * The command line: [`cli`], [`publish`], [`reports`], [`bad_input`], [`parser_memory`].
//! * Observability: [`bad_day`], [`console`], [`metrics`], [`prometheus`], [`traces`], [`secrets`].
//! * TLS: [`tls`], [`listener`], [`public_server`].
//! * The worker of `pontoon dev`: [`demo_worker`].

mod bad_day;
mod bad_input;
mod cli;
mod console;
mod demo_worker;
mod getting_started;
mod guides;
mod listener;
mod log_filter;
mod metrics;
mod old_format;
mod other_users;
mod parser_memory;
mod prometheus;
mod public_server;
mod publish;
mod released;
mod reports;
mod secrets;
mod starts;
mod tls;
mod traces;

use crate::support::cluster::{Cluster, folder};
use crate::support::shared::Shared;

/// As [`Cluster::shared`], with TLS.
fn shared_tls_cluster() -> &'static Cluster {
    static SHARED: Shared<Cluster> = Shared::new(Cluster::interrupt);
    SHARED.get(|| Cluster::start_in(&folder(), &["--tls"]))
}
