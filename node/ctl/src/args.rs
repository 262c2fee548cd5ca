//! Arguments that all commands share: the cluster to connect to, and the output format.

use super::values::interval;
use clap::{Args, ValueEnum};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// Arguments of every command: the cluster to talk to, and the output format.
#[derive(Args, Clone, Debug)]
pub struct ApiArgs {
    /// Admin addresses of one or more nodes; the first that responds is used. Omit the port if the host is an
    /// SRV name. The path of a node's node.toml uses its Unix socket, without a token [default: the current context, else
    /// /etc/pontoon/node.toml if there is no token, else http://127.0.0.1:10080].
    #[arg(
        long,
        env = "PONTOON_ENDPOINT",
        value_name = "URL,...",
        help_heading = "Connection and output"
    )]
    pub endpoint: Option<String>,
    /// Context that provides the endpoint and credentials; see `pontoon context`. Takes precedence over
    /// --endpoint.
    #[arg(
        long,
        env = "PONTOON_CONTEXT",
        value_name = "NAME",
        help_heading = "Connection and output"
    )]
    pub context: Option<String>,
    /// DNS servers to use [default: the system's].
    #[arg(
        long,
        env = "PONTOON_DNS",
        value_name = "IP:PORT,...",
        value_delimiter = ',',
        help_heading = "Connection and output"
    )]
    pub dns: Vec<SocketAddr>,
    /// File with the CA of the nodes' certificates, for clusters with TLS.
    #[arg(
        long,
        env = "PONTOON_CA_FILE",
        value_name = "PATH",
        help_heading = "Connection and output"
    )]
    pub ca_file: Option<PathBuf>,
    /// File with the admin token [default: the variable PONTOON_TOKEN].
    #[arg(long, value_name = "PATH", help_heading = "Connection and output")]
    pub token_file: Option<PathBuf>,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = Output::Table, help_heading = "Connection and output")]
    pub output: Output,
}

/// Arguments of every list.
#[derive(Args, Clone, Debug)]
pub struct ListArgs {
    /// Refresh the list every 2s, or at the given interval (at least 1s), until interrupted.
    #[arg(
        long,
        value_name = "INTERVAL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "2s",
        value_parser = interval
    )]
    pub watch: Option<Duration>,
    /// The cluster to connect to.
    #[command(flatten)]
    pub api: ApiArgs,
}

/// Output format.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    /// Aligned columns.
    Table,
    /// Aligned columns, with all fields.
    Wide,
    /// JSON, for scripts.
    Json,
}
