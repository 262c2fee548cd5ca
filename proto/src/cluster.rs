//! Derives a cluster's id from its join token, validates the join tokens of other nodes, and derives the id's public
//! form.

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

/// The id of a cluster that is created with this join token: the first 16 bytes of a SHA-256 over its name, the token,
/// and the names and regions of its initial members. Addresses are left out, because they may change.
///
/// The cluster keeps its id when the token is rotated. Nodes present a later token to each other as the id derived from
/// it: see [`JoinTokens`].
pub fn id<'a>(
    name: &str,
    join_token: &str,
    members: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> [u8; 16] {
    let mut hash = Sha256::new();
    let mut part = |text: &str| {
        hash.update((text.len() as u64).to_be_bytes());
        hash.update(text.as_bytes());
    };
    part("pontoon cluster id 1");
    part(name);
    part(join_token);
    for (name, region) in members {
        part(name);
        part(region);
    }
    first(&hash.finalize())
}

/// The valid join tokens, each as the cluster id derived from it. A node presents all of its tokens, and accepts any
/// peer that presents one of them. To rotate a token, the nodes are restarted with both, and then with only the new
/// one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JoinTokens {
    /// The current token.
    pub present: [u8; 16],
    /// The token that it replaces, during a rotation.
    pub old: Option<[u8; 16]>,
}

impl JoinTokens {
    /// The older token: the presumed cluster id for a node that has not contacted the cluster yet.
    pub fn first(&self) -> [u8; 16] {
        self.old.unwrap_or(self.present)
    }

    /// All valid tokens.
    pub fn iter(&self) -> impl Iterator<Item = [u8; 16]> + use<> {
        [Some(self.present), self.old].into_iter().flatten()
    }

    /// The tokens to send along with the cluster id; empty if the only token is the one that the id is derived from.
    pub fn beside(&self, id: [u8; 16]) -> Vec<Bytes> {
        let all = self.iter().filter(|_| *self != id.into());
        all.map(|token| Bytes::copy_from_slice(&token)).collect()
    }

    /// Whether a message presents a valid token: in `shown`, or as its `id` if `shown` is empty.
    pub fn admit(&self, id: &[u8], shown: &[Bytes]) -> bool {
        self.iter().any(|token| match shown {
            [] => *id == token,
            shown => shown.iter().any(|shown| shown[..] == token),
        })
    }
}

impl From<[u8; 16]> for JoinTokens {
    /// The token with which the cluster of this id was created.
    fn from(id: [u8; 16]) -> JoinTokens {
        JoinTokens {
            present: id,
            old: None,
        }
    }
}

/// The public form of a cluster id, for operators and sidecars. The id itself is a secret: without TLS, any peer that
/// knows it is accepted as a node, until the join token has been rotated.
pub fn shown(id: &[u8; 16]) -> [u8; 16] {
    let mut hash = Sha256::new();
    hash.update(b"pontoon shown cluster id 1");
    hash.update(id);
    first(&hash.finalize())
}

fn first(digest: &[u8]) -> [u8; 16] {
    let mut id = [0; 16];
    id.copy_from_slice(&digest[..16]);
    id
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_depends_on_token_and_members_and_is_not_what_is_shown() {
        let of = |token, member| id("dev", token, [(member, "r")]);
        let one = of("a token", "a");
        assert_eq!(one, of("a token", "a"));
        assert_ne!(one, of("another token", "a"));
        assert_ne!(one, of("a token", "b"));
        assert_ne!(one, shown(&one));
    }
}
