//! A benchmark client that attaches fake workers, and opens and ends sessions. It proposes these commands straight to a
//! region's directory (its Raft group) through any node, one command per message.
//!
//! Its workers have no process, and are attached at a node that isn't in the cluster. So no node declares them lost or
//! requests tunnels from them, and only the directory is measured.

use crate::error::Error;
use bytes::Bytes;
use pontoon_net::random;
use pontoon_peer::Multiplexer;
use pontoon_proto::id::{
    FunctionId, NodeBoot, NodeId, RegionId, RequestId, TenantId, VersionId, WorkerId,
};
use pontoon_proto::peer as pb;
use pontoon_proto::peer::answer::Answer;
use pontoon_proto::peer::question::Question;
use pontoon_raft::codec::{self, Role};
use pontoon_raft::directory::command::{Command, EndReason, Open, Reply};
use pontoon_raft::directory::{self, SESSIONS_MAX};
use pontoon_raft::machine::SLOTS_MAX;
use pontoon_raft::machine::{Clock, Machine as _};
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::Channel;

/// Deadline of one proposal, elections included.
pub const PROPOSE_WITHIN: Duration = Duration::from_secs(10);

/// A node that isn't in the cluster.
const NOWHERE: NodeBoot = NodeBoot {
    node: NodeId(4_000_000),
    boot: 1,
};

/// The address of a region's group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupAddress {
    /// The cluster's id.
    pub cluster: [u8; 16],
    /// The region.
    pub region: RegionId,
    /// The generation of its group.
    pub generation: u64,
}

/// The version whose sessions are opened.
#[derive(Clone, Copy, Debug)]
pub struct Version {
    tenant: TenantId,
    function: FunctionId,
    version: VersionId,
}

impl Version {
    /// A new version with random ids.
    pub fn random() -> Self {
        Self {
            tenant: TenantId::from_random(random::bytes()),
            function: FunctionId::from_random(random::bytes()),
            version: VersionId::from_random(random::bytes()),
        }
    }
}

/// A client of a region's directory.
#[derive(Clone, Debug)]
pub struct Directory {
    channel: Channel,
    questions: Arc<Multiplexer>,
    group: GroupAddress,
}

impl Directory {
    pub(super) fn new(channel: Channel, group: GroupAddress) -> Self {
        Self {
            channel,
            questions: Arc::default(),
            group,
        }
    }

    /// Attaches workers of the version, with slots for as many sessions as a directory may hold.
    pub async fn attach(&mut self, version: Version) -> Result<(), Error> {
        for number in 0..SESSIONS_MAX as u64 / u64::from(SLOTS_MAX) {
            let attach = Command::AttachWorker {
                worker: WorkerId::from_random(random::bytes()),
                name: format!("bench-{number}"),
                function: version.function,
                version: version.version,
                slots: SLOTS_MAX,
                at: NOWHERE,
                stream: number + 1,
            };
            match self.propose(attach).await? {
                Reply::Attached => {}
                other => return Err(Error(format!("the worker was not attached: {other:?}"))),
            }
        }
        Ok(())
    }

    /// Opens a session, and returns once it is bound.
    pub async fn open(&mut self, version: Version) -> Result<RequestId, Error> {
        let id = RequestId::mint(self.group.region, random::bytes());
        let open = Command::Open(Open {
            id,
            tenant: version.tenant,
            function: version.function,
            version: version.version,
            at: NOWHERE,
            seq: 1,
            // The maximum time: opens are never retried here, so none must be rejected as too old.
            asked: Clock(u64::MAX),
            wait_ms: 0,
            window_ms: 30_000,
            absorbed: false,
            window_asked: false,
        });
        match self.propose(open).await? {
            Reply::Bound(_) => Ok(id),
            other => Err(Error(format!("the session was not bound: {other:?}"))),
        }
    }

    /// Ends a session.
    pub async fn end(&mut self, id: RequestId) -> Result<(), Error> {
        let reason = EndReason::Operator;
        match self.propose(Command::End { id, reason }).await? {
            Reply::Done | Reply::Ended(_) => Ok(()),
            other => Err(Error(format!("the session was not ended: {other:?}"))),
        }
    }

    async fn propose(&mut self, command: Command) -> Result<Reply, Error> {
        const KIND: u8 = directory::Directory::KIND;
        let damaged = |error: codec::Corrupt| Error(error.to_string());
        let body = codec::encode(&command).map_err(damaged)?;
        let request = pb::ProposeRequest {
            envelope: Some(pb::Envelope {
                cluster: Bytes::copy_from_slice(&self.group.cluster),
                group: u32::from(self.group.region.0),
                generation: self.group.generation,
                ..pb::Envelope::default()
            }),
            commands: vec![codec::frame(Role::Command, KIND, 0, &body).map_err(damaged)?],
            wait_ms: PROPOSE_WITHIN.as_millis() as u64,
            forward: true,
        };
        let asking = self
            .questions
            .ask(self.channel.clone(), Question::Propose(request));
        let answer = tokio::time::timeout(PROPOSE_WITHIN, asking).await;
        let Answer::Propose(reply) =
            answer.map_err(|_| Error("no answer in time".to_owned()))??
        else {
            return Err(Error("another question was answered".to_owned()));
        };
        match (reply.refusal(), reply.replies.first()) {
            (pb::Refusal::Unspecified, Some(record)) => {
                let (_, body) = codec::unframe(Role::Reply, KIND, record).map_err(damaged)?;
                codec::decode(&body).map_err(damaged)
            }
            (refusal, _) => Err(Error(format!("refused: {}", refusal.as_str_name()))),
        }
    }
}
