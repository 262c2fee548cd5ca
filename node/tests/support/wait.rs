//! Polls for a condition, with a timeout. Tests wait for a state, never for a fixed time.

use pontoon_net::clock;
use std::time::Duration;

/// The limits of the pause between two polls.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A pause lasts this many times as long as the poll before it. A poll that runs an admin command takes 20 ms of CPU, so a few
/// waiting tests would otherwise starve the processes that they wait for.
const PAUSE_FACTOR: u32 = 8;

/// Polls `look` until it returns a value. Panics with `what` after the timeout.
#[track_caller]
pub fn until<T>(bound: Duration, what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    match within(bound, &mut look) {
        Some(found) => found,
        None => panic!("waited {bound:?} in vain: {what}"),
    }
}

/// As [`until`], but returns `None` after the timeout.
pub fn within<T>(bound: Duration, mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = clock::now() + bound;
    loop {
        let start = clock::now();
        if let Some(found) = look() {
            return Some(found);
        }
        if clock::now() >= deadline {
            return None;
        }
        std::thread::sleep((start.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX));
    }
}

/// Blocks the thread to emulate a slow link. Never use it to wait for an event.
pub fn emulate_delay(span: Duration) {
    std::thread::sleep(span);
}

/// Paces an emulated client or server. Never use it to wait for an event.
pub async fn pace(span: Duration) {
    tokio::time::sleep(span).await;
}
