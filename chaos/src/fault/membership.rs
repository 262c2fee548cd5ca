//! Injects the faults of discovery and membership: wrong DNS records, expired certificates, node removal and voter moves.

use crate::cluster::admin::timed;
use crate::cluster::certificates::VALID_FOR;
use crate::cluster::wait_for;
use crate::cluster::world::World;
use crate::error::Error;
use crate::scenario::{DnsAnswer, Survive};
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use std::time::Duration;

/// Validity of a certificate that should expire during the run: a node reloads it within 4 s, and uses it briefly.
const EXPIRES: Duration = Duration::from_secs(6);

impl World {
    /// Sets the DNS fault for a node's name. `None` restores the correct record.
    pub(super) fn set_dns_answer(
        &self,
        node: usize,
        answer: Option<DnsAnswer>,
    ) -> Result<(), Error> {
        let dns = self.dns.as_ref();
        let dns = dns.ok_or_else(|| Error("the nodes have no names".into()))?;
        dns.set_answer(node, answer);
        Ok(())
    }

    /// Gives a node a short-lived certificate, and waits until new connections fail because it has expired. Returns their error.
    pub(super) async fn expire_certificate(&self, node: usize) -> Result<String, Error> {
        self.issue_certificate(node, EXPIRES)?;
        wait_for("the end of a certificate", async || {
            match self.connect_tls(node).await {
                Err(error) if error.0.contains("expired") => Ok(error.0),
                Err(error) => Err(error),
                Ok(()) => Err(Error("the certificate is still valid".into())),
            }
        })
        .await
    }

    /// Gives a node a long-lived certificate, and waits until the node uses it.
    pub(super) async fn renew_certificate(&mut self, node: usize) -> Result<(), Error> {
        self.issue_certificate(node, VALID_FOR)?;
        if self.nodes[node].process.has_exited() {
            return Ok(());
        }
        wait_for("a renewed certificate", async || {
            self.connect_tls(node).await
        })
        .await
    }

    fn issue_certificate(&self, node: usize, validity: Duration) -> Result<(), Error> {
        let certificates = self.certificates.as_ref();
        let certificates =
            certificates.ok_or_else(|| Error("the nodes have no certificates".into()))?;
        certificates.issue(&self.nodes[node].name, self.address(node), validity)
    }

    async fn connect_tls(&self, node: usize) -> Result<(), Error> {
        let certificates = self.certificates.as_ref();
        let certificates =
            certificates.ok_or_else(|| Error("the nodes have no certificates".into()))?;
        let node = &self.nodes[node];
        certificates.connect(&node.name, node.listen.worker).await
    }

    /// Removes a node from the cluster, and waits until its process exits.
    pub(super) async fn remove_node(&mut self, node: usize) -> Result<String, Error> {
        let name = self.nodes[node].name.clone();
        let began = clock::now();
        let request = pb::RemoveNodeRequest {
            name: name.clone(),
            dry_run: false,
            careful: false,
        };
        let other = self.running_node(Some(node))?;
        wait_for("a removal", async || {
            let removed = self.admin(other).remove_node(timed(request.clone())).await;
            match removed {
                // NOT_FOUND means that an earlier request removed it, and the response was lost.
                Err(status) if status.code() != tonic::Code::NotFound => Err(status.into()),
                _ => Ok(()),
            }
        })
        .await?;
        let until = began + Duration::from_secs(90);
        while !self.nodes[node].process.has_exited() {
            if clock::now() > until {
                let tail = self.nodes[node].process.log_tail();
                return Err(Error(format!(
                    "{name} was removed, and still runs:\n{tail}"
                )));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(format!(
            "{name} was removed, and ended after {:.1?}",
            began.elapsed()
        ))
    }

    /// The name of a group that has no fault tolerance left, if any. A node that loses its log or its membership is a lost
    /// voter, and the cluster need not tolerate a second failure before the first is repaired.
    pub(crate) async fn find_fragile_group(&mut self) -> Result<Option<String>, Error> {
        let asked = self.running_node(None)?;
        // Without a response, assume the worst.
        let Ok(groups) = self.groups(asked).await else {
            return Ok(Some("a group".into()));
        };
        let mut fragile = groups
            .into_iter()
            .filter(|group| group.failure_tolerance < 1);
        Ok(fragile.next().map(|group| group.name))
    }

    /// The index of a node that runs, and isn't `except`.
    fn running_node(&mut self, except: Option<usize>) -> Result<usize, Error> {
        let mut others = (0..self.nodes.len()).filter(|node| Some(*node) != except);
        let found = others.find(|node| !self.nodes[*node].process.has_exited());
        found.ok_or_else(|| Error("no node runs that can be asked".into()))
    }

    /// Sets the failure that a region's directory must tolerate, and waits until its voters have moved.
    pub(crate) async fn move_voters(
        &mut self,
        region: usize,
        survive: Survive,
    ) -> Result<String, Error> {
        let name = self.regions[region].clone();
        let asked = self.running_node(None)?;
        let before = self.voters(asked, &name).await?;
        let request = pb::SetSurviveRequest {
            region: name.clone(),
            survive: match survive {
                Survive::Zone => "zone".to_owned(),
                Survive::Region => "region".to_owned(),
            },
            dry_run: false,
        };
        wait_for("setting what the region survives", async || {
            let set = self.admin(asked).set_survive(timed(request.clone())).await;
            Ok(set.map(drop)?)
        })
        .await?;
        let after = wait_for("a move of voters", async || {
            let voters = self.voters(asked, &name).await?;
            if voters == before {
                Err(Error(format!("they are still {}", voters.join(", "))))
            } else {
                Ok(voters)
            }
        });
        let after = after.await?;
        Ok(format!(
            "voters {} became {}",
            before.join(", "),
            after.join(", ")
        ))
    }

    async fn voters(&self, node: usize, group: &str) -> Result<Vec<String>, Error> {
        let groups = self.groups(node).await?.into_iter();
        let mut groups = groups.filter(|found| found.name == group);
        let mut voters = groups.next().map(|group| group.voters).unwrap_or_default();
        voters.sort();
        Ok(voters)
    }
}
