//! Admin requests about public certificates: `pontoon cert renew`, and their part of a restore.

use super::access::Caller;
use super::{Context, GROUP_WAIT};
use pontoon_acme::saved;
use pontoon_proto::admin as pb;
use pontoon_raft::catalog::acme::Step;
use pontoon_raft::catalog::command::Command;
use tonic::{Response, Status};

impl Context {
    pub(super) async fn renew_certificates(
        &self,
        caller: Caller,
        request: pb::RenewCertificatesRequest,
    ) -> Result<Response<pb::RenewCertificatesReply>, Status> {
        let settings = self.acme.as_ref().ok_or_else(|| {
            Status::failed_precondition(
                "this node has no [acme] table; for its own certificate, see `pontoon cert node`",
            )
        })?;
        let wanted = request.host.trim_end_matches('.').to_ascii_lowercase();
        let catalog = self.catalog();
        let hosts = settings.renewable(catalog.acme());
        let hosts = hosts.filter(|(name, is_default)| {
            if wanted.is_empty() {
                *is_default
            } else {
                *name == wanted
            }
        });
        let mut hosts = Vec::from_iter(hosts.map(|(name, _)| name));
        let mut states = catalog
            .members()
            .filter_map(|node| self.peers.state(node.at.node));
        if hosts.is_empty()
            && !wanted.starts_with('*')
            && states.any(|state| state.acme_hosts.contains(&wanted))
        {
            hosts.push(&wanted);
        }
        if hosts.is_empty() {
            return Err(Status::not_found(format!(
                "no node orders a certificate for {wanted:?}: add it to acme.hosts, which this node has as {:?}",
                settings.hosts
            )));
        }
        for host in hosts.iter().filter(|_| !request.dry_run) {
            let command = Command::Acme {
                host: (*host).to_owned(),
                step: Step::Renew,
            };
            self.write(&caller, command, host).await?;
            self.record(format!("renew the certificate for {host}"), host, &caller)
                .await;
        }
        let catalog = self.catalog();
        let certificates = hosts
            .iter()
            .map(|host| settings.describe(catalog.acme(), host));
        Ok(Response::new(pb::RenewCertificatesReply {
            certificates: certificates.collect(),
        }))
    }

    /// Adds a backup's accounts and certificates, once its functions exist.
    pub(super) async fn restore_certificates(&self, text: &[u8]) -> Result<(), Status> {
        let commands = saved::commands(text, &self.catalog());
        let commands = commands
            .ok_or_else(|| Status::invalid_argument("the backup's certificates are malformed"))?;
        self.check_command(Command::Acme {
            host: "any".to_owned(),
            step: Step::Renew,
        })?;
        for command in commands {
            let proposed = self.cluster.catalog().propose(command, GROUP_WAIT).await;
            proposed.map_err(|_| {
                Status::unavailable("the catalog has no quorum: repeat the command")
            })?;
        }
        Ok(())
    }
}
