//! `Local`, a process-wide static that has a separate value in each simulated process (host).

use crate::Host;
use std::sync::OnceLock;

/// A lazily initialised `static` with one value for the real process, and one for each simulated [`Host`].
pub struct Local<T> {
    real: OnceLock<T>,
    init: fn() -> T,
}

impl<T: Send + Sync + 'static> Local<T> {
    /// `init` runs on first use in each process.
    pub const fn new(init: fn() -> T) -> Self {
        Self {
            real: OnceLock::new(),
            init,
        }
    }

    /// Calls `read` with the value of the caller's process.
    pub fn with<R>(&'static self, read: impl FnOnce(&T) -> R) -> R {
        match Host::current() {
            None => read(self.real.get_or_init(self.init)),
            Some(host) => read(&host.local(std::ptr::from_ref(self).addr(), self.init)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};

    #[test]
    fn each_host_has_its_own_value() {
        static COUNT: Local<AtomicU32> = Local::new(AtomicU32::default);
        let next = || COUNT.with(|count| count.fetch_add(1, Ordering::Relaxed));
        let first = Host::new(1);
        let second = Host::new(2);
        assert_eq!([first.enter(next), first.enter(next)], [0, 1]);
        assert_eq!([second.enter(next), next(), first.enter(next)], [0, 0, 2]);
    }
}
