//! Holds a running node's boot epoch for its background tasks, and increments and persists it after the node was declared lost.

use crate::identity::{Identity, IdentityError};
use pontoon_host::tasks::blocking_io;
use pontoon_proto::id::NodeBoot;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Publishes and increments this node's boot epoch.
pub(crate) struct Boots {
    identity: Arc<Identity>,
    present: watch::Sender<NodeBoot>,
    raising: tokio::sync::Mutex<()>,
}

impl Boots {
    /// Starts from the boot epoch in `identity`, which must be settled.
    pub(crate) fn new(identity: Arc<Identity>) -> Boots {
        Boots {
            present: watch::channel(identity.at()).0,
            identity,
            raising: tokio::sync::Mutex::default(),
        }
    }

    /// The current boot epoch.
    pub(crate) fn at(&self) -> NodeBoot {
        *self.present.borrow()
    }

    /// Subscribes to changes of the boot epoch.
    pub(crate) fn watch(&self) -> watch::Receiver<NodeBoot> {
        self.present.subscribe()
    }

    /// Increments the boot epoch if `over` is still the current one. The new epoch is persisted before it is published.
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
        // The caller retries; a full disk must not make it spin.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
