//! Collects the diagnostic files of all nodes for a bug report, and streams them to the client.

use super::{Context, view};
use futures::{StreamExt as _, stream};
use pontoon_peer::DiagnosisFile;
use pontoon_proto::admin as pb;
use pontoon_proto::grpc::Replies;
use pontoon_proto::id::NodeId;
use std::time::Duration;
use tonic::{Response, Status};

/// The timeout for fetching one node's files, about 2 MB.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes of a file in one message.
const PART: usize = 64 << 10;

/// Number of nodes that are queried concurrently. It limits the files that this node holds in memory.
const CONCURRENT_MAX: usize = 4;

impl Context {
    pub(super) fn collect_debug_info(&self) -> Response<Replies<pb::DebugInfoPart>> {
        let catalog = self.catalog();
        let own = self.peers.at().node;
        let all = catalog.members().map(|node| node.at.node);
        let all: Vec<NodeId> = all.collect();
        let context = self.clone();
        let answers = stream::iter(all).map(move |node| {
            let context = context.clone();
            async move {
                let name = view::node_name(&context.catalog(), node);
                let files = if node == own {
                    Ok((context.diagnose)())
                } else {
                    context.peers.diagnose(node, RESPONSE_TIMEOUT).await
                };
                parts(&name, files)
            }
        });
        let answers = answers.buffer_unordered(CONCURRENT_MAX);
        let parts = answers.flat_map(|parts| stream::iter(parts.into_iter().map(Ok::<_, Status>)));
        Response::new(parts.boxed())
    }
}

fn parts(node: &str, files: Result<Vec<DiagnosisFile>, String>) -> Vec<pb::DebugInfoPart> {
    let of_node = || pb::DebugInfoPart {
        node: node.to_owned(),
        ..pb::DebugInfoPart::default()
    };
    let files = match files {
        Ok(files) => files,
        Err(missing) => {
            return vec![pb::DebugInfoPart {
                missing,
                ..of_node()
            }];
        }
    };
    let parts = files.iter().flat_map(|(file, content)| {
        content.chunks(PART).map(|part| pb::DebugInfoPart {
            file: file.clone(),
            content: part.to_vec(),
            ..of_node()
        })
    });
    parts.collect()
}
