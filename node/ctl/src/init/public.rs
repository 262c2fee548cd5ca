//! `pontoon init --acme` and `--function-domain`: the settings of a public server, and the wait for its first certificate.

use super::named_file::NamedFile;
use super::usage;
use crate::args::ApiArgs;
use crate::client;
use crate::exit::{Code, CommandError};
use crate::links::ORDER_WAIT;
use crate::reply::into_reply;
use crate::table::printable;
use pontoon_net::discovery::is_label;
use pontoon_net::external::ExternalServer;
use pontoon_net::{clock, text};
use pontoon_proto::admin as pb;
use pontoon_schema::node_config::is_email;
use pontoon_schema::node_config::{Raw, is_public_name};
use std::path::PathBuf;
use std::time::Duration;

/// The flags of a public server. Nodes from `--join` and `--restore` copy their settings instead.
#[derive(Clone, Debug, clap::Args)]
#[group(id = "public", multiple = true, conflicts_with_all = ["join", "restore"])]
pub(super) struct Flags {
    /// Get certificates from Let's Encrypt with this contact, and accept its terms. Clients, sidecars and the sidecars' install
    /// script then share port 443
    #[arg(long, value_name = "EMAIL")]
    pub(super) acme: Option<String>,
    /// Directory URL of another ACME CA
    #[arg(long, value_name = "URL", requires = "acme")]
    acme_directory: Option<String>,
    /// File with the CA of that URL's certificate [default: the system's CAs]
    #[arg(long, value_name = "PATH", requires = "acme_directory")]
    acme_ca_file: Option<PathBuf>,
    /// Domain whose wildcard DNS record leads to the nodes. Each function gets a host below it, which links need. Without --host,
    /// it changes the existing node in --dir, and reloads it
    #[arg(long, value_name = "DOMAIN")]
    pub(super) function_domain: Option<String>,
}

impl Flags {
    /// The function domain in lower case, without a wildcard or a final dot.
    pub(super) fn function_domain(&self) -> Result<Option<String>, CommandError> {
        let Some(domain) = &self.function_domain else {
            return Ok(None);
        };
        let domain = domain
            .trim_start_matches("*.")
            .trim_end_matches('.')
            .to_ascii_lowercase();
        if !domain.split('.').all(is_label) {
            return Err(usage(format!(
                "--function-domain {domain:?} is not a DNS name, such as apps.example.com"
            )));
        }
        Ok(Some(domain))
    }

    /// The settings of nodes that clients reach by these hosts, and the content of `--acme-ca-file`.
    pub(super) fn settings(&self, hosts: &[String]) -> Result<(Raw, Option<String>), CommandError> {
        let mut settings = Raw::default();
        settings.clients.function_domain = self.function_domain()?;
        let Some(email) = &self.acme else {
            return Ok((settings, None));
        };
        if !is_email(email) {
            return Err(usage(format!("--acme {email:?} is not an email address")));
        }
        if let Some(host) = hosts.iter().find(|host| !is_public_name(host)) {
            return Err(usage(format!(
                "--host {host} can't get a public certificate: give a DNS name that leads to the server, or omit --acme"
            )));
        }
        settings.acme.email = Some(email.clone());
        settings.listen.client_tls_sidecars = true;
        settings.clients.installer = true;
        if let Some(url) = &self.acme_directory {
            ExternalServer::parse(url, false)
                .map_err(|why| usage(format!("--acme-directory {why}")))?;
            settings.acme.directory = Some(url.clone());
        }
        let Some(path) = &self.acme_ca_file else {
            return Ok((settings, None));
        };
        settings.acme.ca_file = Some(NamedFile::AcmeCa.name().into());
        let ca = text::read(path)
            .map_err(|error| usage(format!("--acme-ca-file {}: {error}", path.display())))?;
        Ok((settings, Some(ca)))
    }
}

/// Waits for the result of a running node's first order, and returns a line about it.
pub(super) async fn await_certificate(api: &ApiArgs, config: &Raw) -> Result<String, CommandError> {
    let mut client = client::connect(api).await?;
    let began = clock::now();
    let error = loop {
        let cluster = into_reply(api, client.get_cluster(pb::GetClusterRequest {}).await)?;
        match cluster.certificates.first() {
            Some(first) if first.expires_unix > 0 => {
                return Ok(format!(
                    "{} has its certificate, and renews it by itself.\n",
                    first.host
                ));
            }
            Some(first) if !first.error.is_empty() => break printable(&first.error),
            _ if began.elapsed() >= ORDER_WAIT => break "the CA has not responded".to_owned(),
            _ => tokio::time::sleep(Duration::from_millis(250)).await,
        }
    };
    let host = config.cluster_host().unwrap_or_default();
    let port = config.listen.client_tls.port();
    let forward = if port == 443 {
        String::new()
    } else {
        format!(", and leads to port {port}")
    };
    Err(CommandError::new(
        Code::NotNow,
        format!(
            "the node runs, but has no public certificate: {error}\n\
             Check that:\n  \
             - the DNS records of {host}, including any AAAA record, lead to this machine, and no CAA record excludes the CA\n  \
             - TCP port 443 is open to the internet{forward}, with no proxy that terminates TLS\n  \
             - this machine can connect to the CA\n\
             Then run `pontoon cert renew`; don't repeat init. The node also retries by itself."
        ),
    ))
}
