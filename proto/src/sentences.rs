//! The sentences that programs of 0.9.0 send or read in place of a code.
//!
//! Two other places must read a text: serde's errors have no kinds, and the client port's errors have only the codes that NVCF has.
//!
//! Delete this module once 0.9.0 is no longer the last release, or the sidecar floor.

use crate::admin::Node;
use crate::worker::refused::{Detail, Reason};
use crate::worker::{Refused, WorkerDead};

/// The text of [`Detail::CheckPassed`].
pub const MALFORMED_SESSION: &str = "request_id must have 16 bytes";

/// The beginning of the text of [`Detail::RegionUnknown`].
pub const NO_REGION: &str = "there is no region";

/// The cause of a [`WorkerDead`] whose sidecar was asked to stop.
pub const STOPPING: &str = "the sidecar is stopping";

/// The beginning of the catalog's rejection of a node whose newest format is too old.
pub const FORMAT_TOO_OLD: &str = "this build supports entry formats up to";

/// A part of the catalog's rejection of a node that was removed.
pub const NODE_REMOVED: &str = "was removed from the cluster";

/// The detail of a rejection, also from a node that sends none.
pub fn detail(rejection: &Refused) -> Detail {
    match (rejection.detail(), rejection.reason(), &*rejection.text) {
        (Detail::Unspecified, Reason::Malformed, MALFORMED_SESSION) => Detail::CheckPassed,
        (Detail::Unspecified, Reason::Malformed, text) if text.starts_with(NO_REGION) => {
            Detail::RegionUnknown
        }
        (detail, ..) => detail,
    }
}

/// Whether a sidecar has ended its worker because it was asked to stop.
pub fn is_stop(report: &WorkerDead) -> bool {
    report.is_stop.unwrap_or(report.cause == STOPPING)
}

/// Whether a node's disk is full.
pub fn has_full_disk(node: &Node) -> bool {
    node.has_full_disk
        .unwrap_or_else(|| node.trouble.contains("free up disk space"))
}

/// Whether the catalog has rejected a node of format 13 because it was removed.
pub fn is_removal(rejection: &str) -> bool {
    rejection.contains(NODE_REMOVED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_decide_and_the_sentences_of_0_9_0_stand_in_for_them() {
        for (sent, text, expected) in [
            (Detail::CheckPassed, "any text", Detail::CheckPassed),
            (Detail::Unspecified, "any text", Detail::Unspecified),
            (
                Detail::Unspecified,
                "request_id must have 16 bytes",
                Detail::CheckPassed,
            ),
            (
                Detail::Unspecified,
                "there is no region \"eu\": set --region",
                Detail::RegionUnknown,
            ),
        ] {
            let rejection = Refused {
                reason: Reason::Malformed.into(),
                detail: sent.into(),
                text: text.to_owned(),
                ..Refused::default()
            };
            assert_eq!(detail(&rejection), expected, "{text}");
        }
        for (sent, expected) in [(None, true), (Some(false), false)] {
            let report = WorkerDead {
                cause: "the sidecar is stopping".to_owned(),
                is_stop: sent,
            };
            let node = Node {
                trouble: "storage failed: quota exceeded; free up disk space".to_owned(),
                has_full_disk: sent,
                ..Node::default()
            };
            assert_eq!([is_stop(&report), has_full_disk(&node)], [expected; 2]);
        }
    }
}
