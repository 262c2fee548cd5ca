//! Asks a cluster about a node before its first start. It uses the peer port with the new node's credentials, because the admin ports
//! may be on loopback (O-INI-3).

use super::block::Files;
use super::files::{self, NewFiles};
use super::named_file::NamedFile;
use super::usage;
use crate::exit::{Code, CommandError};
use crate::table::printable;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use pontoon_net::tls::renewal::{self, Renewal};
use pontoon_net::tls::{self, Tls};
use pontoon_net::{clock, grpc, random, socket};
use pontoon_proto::peer::peer_client::PeerClient;
use pontoon_proto::{cluster, peer as pb};
use pontoon_schema::node_config::{Raw, Seed};
use std::time::Duration;

const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Allows for the dial, and for the callee's read and its own dial.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A client of the nodes that a new node's configuration names.
pub(super) struct Client {
    tls: Tls,
    envelope: pb::Envelope,
    nodes: Vec<Seed>,
}

/// The reason why a node has not responded.
enum Failure {
    /// No connection was made.
    Dial(String),
    Other(String),
}

impl Client {
    pub(super) fn new(config: &Raw, contents: &Files) -> Result<Self, CommandError> {
        let cluster = &config.cluster;
        let members = cluster
            .members
            .iter()
            .map(|member| (&*member.name, &*member.region));
        let token = contents
            .get(NamedFile::JoinToken.name())
            .map_or("", |token| token.trim());
        let envelope = pb::Envelope {
            cluster: cluster::id(&cluster.name, token, members).to_vec().into(),
            ..pb::Envelope::default()
        };
        let members = cluster.members.iter().map(|member| Seed {
            name: member.name.clone(),
            peer: member.peer.clone(),
        });
        let nodes = members.chain(cluster.seeds.iter().cloned());
        Ok(Self {
            tls: open_tls(config, contents)?,
            envelope,
            nodes: nodes.filter(|node| node.name != config.name).collect(),
        })
    }

    /// Asks all nodes about `name`, and has them dial `peer` unless that is empty. One node that can connect is enough.
    pub(super) async fn check(
        &self,
        name: &str,
        peer: &str,
    ) -> Result<pb::CheckJoinReply, CommandError> {
        let request = pb::CheckJoinRequest {
            envelope: Some(self.envelope.clone()),
            name: name.to_owned(),
            peer: peer.to_owned(),
        };
        let mut pending = FuturesUnordered::from_iter(self.nodes.iter().map(async |node| {
            let result = clock::within(REQUEST_TIMEOUT, self.ask(node, request.clone())).await;
            (
                node,
                result.unwrap_or_else(|| Err(Failure::Other("no response".to_owned()))),
            )
        }));
        let mut checked = None;
        let mut causes = String::new();
        let mut has_connected = false;
        while let Some((node, result)) = pending.next().await {
            has_connected |= !matches!(result, Err(Failure::Dial(_)));
            match result {
                Ok(reply) if reply.dial_error.is_empty() => return Ok(reply),
                Ok(reply) => checked = Some(reply),
                Err(Failure::Dial(why) | Failure::Other(why)) => {
                    causes += &format!(
                        "\n  {}",
                        printable(&format!("{} at {}: {why}", node.name, node.peer))
                    );
                }
            }
        }
        let cure = if has_connected {
            "Check `pontoon cluster health` on one of them, and print a new block there"
        } else {
            "Check that they run, that this machine has a route to those addresses, and that their firewalls open that TCP port for it. Then repeat this command"
        };
        checked.ok_or_else(|| {
            CommandError::new(
                Code::Unreachable,
                format!(
                    "nothing was changed, because no node of the cluster responds:{causes}\n{cure}."
                ),
            )
        })
    }

    async fn ask(
        &self,
        node: &Seed,
        request: pb::CheckJoinRequest,
    ) -> Result<pb::CheckJoinReply, Failure> {
        let stream = socket::dial_wan(&node.peer, DIAL_TIMEOUT).await;
        let stream = stream.map_err(|error| Failure::Dial(error.to_string()))?;
        let stream = self.tls.connect(stream, Some(&node.name)).await;
        let channel =
            grpc::channel(stream.map_err(Failure::Other)?, "peer", |endpoint| endpoint).await;
        let reply = PeerClient::new(channel.map_err(Failure::Other)?)
            .check_join(request)
            .await;
        reply
            .map(tonic::Response::into_inner)
            .map_err(|status| Failure::Other(status.message().to_owned()))
    }
}

/// Loads the certificates from temporary files. Like the node, it renews the certificate of an old block.
fn open_tls(config: &Raw, contents: &Files) -> Result<Tls, CommandError> {
    let name = format!("pontoon-join-{}", hex::encode(random::bytes::<16>()));
    let directory = std::env::temp_dir().join(name);
    let path = |file: NamedFile| directory.join(file.name());
    let mut temporary = NewFiles::default();
    for file in [
        NamedFile::Ca,
        NamedFile::Cert,
        NamedFile::Key,
        NamedFile::CaKey,
    ] {
        if let Some(content) = contents.get(file.name()) {
            temporary.write(&path(file), content, files::SECRET)?;
        }
    }
    let files = tls::Files {
        ca: path(NamedFile::Ca),
        cert: path(NamedFile::Cert),
        key: path(NamedFile::Key),
    };
    let renewal = Renewal {
        ca_key: None,
        store: directory.join(renewal::STORE),
        is_read_only: true,
        names: Vec::new(),
    };
    Tls::open_renewing(files, renewal, &config.name, &config.cluster.name).map_err(|problem| {
        usage(format!(
            "--from: the block's certificate is unusable: {}; print a new block",
            problem.0
        ))
    })
}
