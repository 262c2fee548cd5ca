//! A fake replica of the catalog, which lags until it is read.

use crate::call::CatalogReplica;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

/// The catalog as this node sees it, and as it would after a read.
pub(super) struct FakeCatalog {
    pub(super) known: Mutex<Arc<Catalog>>,
    pub(super) committed: Arc<Catalog>,
    pub(super) reachable: AtomicBool,
    pub(super) reads: AtomicUsize,
}

impl CatalogReplica for FakeCatalog {
    fn stale(&self) -> Option<&'static str> {
        None
    }

    fn state(&self) -> Arc<Catalog> {
        self.known.lock().unwrap().clone()
    }

    fn read(&self) -> BoxFuture<'_, Option<Arc<Catalog>>> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        let reachable = self.reachable.load(Ordering::Relaxed);
        let catch_up = move || {
            self.known.lock().unwrap().clone_from(&self.committed);
            self.state()
        };
        async move { reachable.then(catch_up) }.boxed()
    }

    fn is_connected(&self) -> bool {
        self.reachable.load(Ordering::Relaxed)
    }

    fn is_failing_open(&self) -> bool {
        false
    }

    fn is_withdrawn(&self) -> bool {
        false
    }

    fn write(&self, _: Command) -> BoxFuture<'_, Option<Arc<Catalog>>> {
        async { None }.boxed()
    }
}
