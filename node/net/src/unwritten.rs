//! Detects when h2 or hyper has written the chunks of a body. Neither can flush one stream, and both discard its queued chunks
//! when it is aborted.

use crate::memory::Charge;
use bytes::Bytes;
use std::time::Duration;
use tokio_util::task::TaskTracker;

/// The time that a connection's task gets to write headers, which can't be tracked.
const HEADERS_DELAY: Duration = Duration::from_millis(2);

/// The chunks of one body that a codec still has.
#[derive(Debug, Default)]
pub struct Unwritten(Option<TaskTracker>);

impl Unwritten {
    /// Returns the same bytes, which count as unwritten until they are dropped. This costs an allocation.
    pub fn track(&mut self, chunk: Bytes) -> Bytes {
        self.track_with(chunk, Charge::default())
    }

    /// Like [`Self::track`], with a charge that lasts as long.
    pub fn track_with(&mut self, chunk: Bytes, charge: Charge) -> Bytes {
        with_guard(chunk, (self.0.get_or_insert_default().token(), charge))
    }

    /// Whether the codec has dropped all tracked chunks.
    pub fn is_empty(&self) -> bool {
        self.0.as_ref().is_none_or(TaskTracker::is_empty)
    }

    /// Returns when the codec has dropped all tracked chunks, because it has written them or the stream has failed.
    pub fn written(&self) -> impl Future<Output = ()> + Send + use<> {
        let chunks = self.0.clone();
        async move {
            let Some(chunks) = chunks else {
                return tokio::time::sleep(HEADERS_DELAY).await;
            };
            chunks.close();
            chunks.wait().await;
        }
    }
}

/// Returns the same bytes. `guard` is dropped with the last of them.
pub fn with_guard(chunk: Bytes, guard: impl Send + 'static) -> Bytes {
    struct Guarded<T>(Bytes, T);

    impl<T> AsRef<[u8]> for Guarded<T> {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    Bytes::from_owner(Guarded(chunk, guard))
}
