//! The present boot of a running node, which its loops share.

use crate::identity::{Identity, IdentityError};
use pontoon_host::tasks::blocking_io;
use pontoon_proto::id::NodeBoot;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// This node's boots: the present one, and how another begins.
pub(crate) struct Boots {
    identity: Arc<Identity>,
    present: watch::Sender<NodeBoot>,
    raising: tokio::sync::Mutex<()>,
}

impl Boots {
    /// The boots of the node that a settled folder belongs to.
    pub(crate) fn new(identity: Arc<Identity>) -> Boots {
        Boots {
            present: watch::channel(identity.at()).0,
            identity,
            raising: tokio::sync::Mutex::default(),
        }
    }

    /// The present boot.
    pub(crate) fn at(&self) -> NodeBoot {
        *self.present.borrow()
    }

    /// The present boot, as it rises.
    pub(crate) fn watch(&self) -> watch::Receiver<NodeBoot> {
        self.present.subscribe()
    }

    /// Begins another life, once, when `over` is the present one. It is durable before it is shown.
    pub(crate) async fn raise(&self, over: NodeBoot) {
        let _alone = self.raising.lock().await;
        if self.at() != over {
            return;
        }
        let identity = self.identity.clone();
        match blocking_io(move || Ok(identity.raise_boot())).await {
            Ok(Ok(next)) => {
                tracing::warn!(%over, %next, "this node was declared lost: starting a new boot epoch");
                self.present.send_replace(next);
            }
            Ok(Err(error)) => self.raise_failed(&error).await,
            Err(error) => tracing::error!(%error, "incrementing the boot epoch panicked"),
        }
    }

    async fn raise_failed(&self, error: &IdentityError) {
        tracing::error!(%error, "cannot persist the next boot epoch");
        // The caller tries again; a full disk must not make it spin.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
