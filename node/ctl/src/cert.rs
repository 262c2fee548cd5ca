//! `pontoon cert`: a cluster's own CA, and its nodes' certificates.
//!
//! [`make`] issues them; this file writes them and prints the next steps. `docs/reference/configuration.md`
//! lists what certificates of another CA need, under `[tls]`.
//!
//! A node that has the CA's key renews its certificate itself. For any other, make a new one with `--force`, which it then loads.

use super::args::ApiArgs;
use super::exit::{Code, CommandError};
use super::renew;
use super::reply::CommandResult;
use pontoon_net::clock;
use pontoon_net::host::atomic_file;
use pontoon_net::text;
use pontoon_net::tls::make::{self, Authority, Pair, Validity};
use pontoon_net::tls::node_name;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// File names in the output directory.
const CA_CERT: &str = "ca.pem";
const CA_KEY: &str = "ca.key";
const NODE_CERT: &str = "node.pem";
const NODE_KEY: &str = "node.key";

/// Creates a cluster's certificates: a CA, and one for each node. Also renews public ones.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Creates a cluster's CA: ca.pem and ca.key
    Ca {
        /// Directory for the two files; created if missing
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Name of the cluster, as `cluster.name` in its nodes' configuration
        #[arg(long, value_name = "NAME", default_value = "dev")]
        cluster: String,
        /// Days until the CA expires
        #[arg(long, value_name = "N", default_value_t = 3650, value_parser = days())]
        days: u64,
        /// Overwrite existing files; certificates of the old CA are not valid with the new one
        #[arg(long)]
        force: bool,
    },
    /// Creates a node's certificate with that CA: node.pem and node.key
    Node {
        /// Directory of the CA that `pontoon cert ca` created
        #[arg(long, value_name = "DIR")]
        ca: PathBuf,
        /// Name of the node, as `name` in its configuration
        #[arg(long, value_name = "NAME")]
        name: String,
        /// Additional host name or IP address of the node, besides localhost; can be repeated [default: those of the certificate
        /// that --force replaces]
        #[arg(long, value_name = "HOST_OR_IP")]
        san: Vec<String>,
        /// Directory for the two files; created if missing. Each node needs its own
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Days until the certificate expires; it never outlives the CA
        #[arg(long, value_name = "N", default_value_t = 365, value_parser = days())]
        days: u64,
        /// Overwrite existing files
        #[arg(long)]
        force: bool,
    },
    /// Orders public (ACME) certificates now, with new keys, and waits for the result
    Renew {
        /// Host name [default: the responding node's names, and all hosts whose last order has failed. While a name waits for its delegation, valid certificates are left out]
        host: Option<String>,
        /// The cluster to connect to.
        #[command(flatten)]
        api: ApiArgs,
    },
}

/// Maximum: a century, because years in X.509 have four digits.
fn days() -> clap::builder::RangedU64ValueParser {
    clap::value_parser!(u64).range(1..=36_500)
}

/// An error of `pontoon cert`.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A flag is invalid, or a file already exists or is missing. The message has the details.
    #[error("{0}")]
    Usage(String),
    /// A file can't be written.
    #[error("cannot write {path}: {source}")]
    Write {
        /// The file.
        path: String,
        /// The cause.
        source: io::Error,
    },
}

impl Error {
    /// The process's exit code.
    pub fn exit_code(&self) -> u8 {
        match self {
            Error::Usage(_) => 64,
            Error::Write { .. } => 1,
        }
    }
}

/// Runs the command, and returns the text to print.
///
/// # Errors
///
/// If the arguments are invalid, a file can't be written, or an order fails.
pub async fn run(verb: &Verb) -> CommandResult {
    let made = match verb {
        Verb::Renew { host, api } => {
            return renew::run(host.clone().unwrap_or_default(), api).await;
        }
        Verb::Ca {
            out,
            cluster,
            days,
            force,
        } => ca(out, cluster, *days, *force),
        Verb::Node {
            ca,
            name,
            san,
            out,
            days,
            force,
        } => node(ca, name, san, out, *days, *force),
    };
    made.map_err(|error| CommandError::new(Code::of(error.exit_code()), error.to_string()))
}

fn ca(out: &Path, cluster: &str, days: u64, force: bool) -> Result<String, Error> {
    let span = Validity::of_days(clock::unix_seconds(), days);
    let made = make::authority(cluster, span).map_err(Error::Usage)?;
    let out = store(out, [CA_CERT, CA_KEY], &made, force)?;
    let cert = out.join(CA_CERT);
    let key = out.join(CA_KEY);
    Ok(format!(
        "CA for the cluster {cluster}, valid until {}:\n\
         \x20 {}  certificate; every node, sidecar and operator needs a copy\n\
         \x20 {}  private key; keep it secret: it can issue certificates for nodes\n\n\
         Next, for each node:\n\
         \x20 pontoon cert node --ca {} --name NAME --out DIR\n",
        clock::date(span.until),
        cert.display(),
        key.display(),
        out.display(),
    ))
}

fn node(
    ca: &Path,
    name: &str,
    san: &[String],
    out: &Path,
    days: u64,
    force: bool,
) -> Result<String, Error> {
    let authority = read_authority(ca)?;
    let own = node_name(name, &authority.cluster);
    let mut old = make::names_in(&text::read(&out.join(NODE_CERT)).unwrap_or_default());
    let is_same_node = old.contains(&own);
    let is_renewal = san.is_empty() && is_same_node;
    old.retain(|one| *one != own);
    let (made, names, span) =
        issue(&authority, name, if is_renewal { &old } else { san }, days).map_err(Error::Usage)?;
    let out = store(out, [NODE_CERT, NODE_KEY], &made, force)?;
    old.retain(|one| !names.iter().any(|name| name.eq_ignore_ascii_case(one)));
    if is_same_node && !old.is_empty() {
        crate::reply::note(&format!(
            "the new certificate lacks these names of the old one: {}; to keep them, repeat the command with a --san for each",
            old.join(", ")
        ));
    }
    let ca_cert = absolute(&ca.join(CA_CERT));
    let quoted = |path: &Path| toml::Value::from(path.to_string_lossy().into_owned()).to_string();
    Ok(format!(
        "Certificate for {}, {}, valid until {}.\n\
         Its private key is in {}; only the node needs it.\n\n\
         Add this to the configuration of {name}, whose `cluster.name` must be {:?}:\n\n\
         [tls]\n\
         ca_file = {}\n\
         cert_file = {}\n\
         key_file = {}\n",
        own,
        names.join(", "),
        clock::date(span.until),
        out.join(NODE_KEY).display(),
        authority.cluster,
        quoted(&ca_cert),
        quoted(&out.join(NODE_CERT)),
        quoted(&out.join(NODE_KEY)),
    ))
}

/// Issues a node's certificate for localhost and `san`. Also returns all its names and its validity period.
pub(super) fn issue(
    authority: &Authority,
    name: &str,
    san: &[String],
    days: u64,
) -> Result<(Pair, Vec<String>, Validity), String> {
    let mut span = Validity::of_days(clock::unix_seconds(), days);
    span.until = span.until.min(authority.until);
    let mut names: Vec<String> = ["localhost", "127.0.0.1", "::1"].map(Into::into).to_vec();
    for name in san {
        if !names.contains(name) {
            names.push(name.clone());
        }
    }
    Ok((make::node(authority, name, &names, span)?, names, span))
}

fn read_authority(folder: &Path) -> Result<Authority, Error> {
    let read = |name: &str| {
        let path = folder.join(name);
        text::read(&path).map_err(|error| {
            Error::Usage(format!(
                "--ca: cannot read {}: {error}; `pontoon cert ca --out {}` creates a CA",
                path.display(),
                folder.display()
            ))
        })
    };
    let cert = read(CA_CERT)?;
    let key = read(CA_KEY)?;
    Authority::find(&cert, &key)
        .map(|(authority, _)| authority)
        .map_err(|why| Error::Usage(format!("--ca: {}: {why}", folder.display())))
}

/// Writes a certificate and its key, which only its owner can read. Returns the absolute path of their filesystem directory.
fn store(folder: &Path, names: [&str; 2], made: &Pair, force: bool) -> Result<PathBuf, Error> {
    let failed = |path: &Path| {
        let path = path.display().to_string();
        move |source| Error::Write { path, source }
    };
    for name in names {
        let path = folder.join(name);
        if !force && path.exists() {
            return Err(Error::Usage(format!(
                "{} already exists: choose another directory, or overwrite it with --force",
                path.display()
            )));
        }
    }
    fs::create_dir_all(folder).map_err(failed(folder))?;
    // A running node loads the two once neither has changed for 2 s.
    for (name, text, mode) in [(names[1], &made.key, 0o600), (names[0], &made.cert, 0o644)] {
        let path = folder.join(name);
        let replaced = fs::metadata(&path).ok();
        atomic_file::replace(&path, text.as_bytes(), mode).map_err(failed(&path))?;
        // When root renews a certificate, the node's user must still be able to read it.
        if let Some(old) = replaced {
            pontoon_net::platform::restore_owner(&path, &old).map_err(failed(&path))?;
        }
    }
    Ok(absolute(folder))
}

fn absolute(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

/// Makes the certificates for `pontoon dev --tls`: a CA if there is none, and new ones for these nodes.
pub fn create_for_development(
    folder: &Path,
    cluster: &str,
    nodes: impl Iterator<Item = String>,
) -> Result<(), Error> {
    if !folder.join(CA_CERT).exists() {
        ca(folder, cluster, 3650, false)?;
    }
    for name in nodes {
        let own = folder.join(&name);
        // Reissued at each start, because the previous certificate may have expired.
        node(folder, &name, &[], &own, 365, true)?;
    }
    Ok(())
}

/// The files of a node that [`create_for_development`] has made.
pub fn files(folder: &Path, node: &str) -> pontoon_net::tls::Files {
    pontoon_net::tls::Files {
        ca: folder.join(CA_CERT),
        cert: folder.join(node).join(NODE_CERT),
        key: folder.join(node).join(NODE_KEY),
    }
}
