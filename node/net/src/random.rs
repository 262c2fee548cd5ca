//! The only source of randomness: the operating system's generator, or the seeded one of a simulated host.

use std::cell::RefCell;

/// The number of bytes that a thread fetches at a time. Each stateless call needs an id, and a system call for each would be 2 % of
/// its cost.
const BATCH: usize = 512;

thread_local! {
    /// Random bytes that have not been used yet.
    static UNUSED: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Fills an array from the operating system's generator.
///
/// # Panics
///
/// If the operating system's generator fails, because ids and tickets would be guessable.
pub fn bytes<const N: usize>() -> [u8; N] {
    let mut out = [0; N];
    match pontoon_host::Host::current() {
        Some(host) => host.fill(&mut out),
        None => UNUSED.with_borrow_mut(|unused| take(unused, &mut out)),
    }
    out
}

/// Moves bytes from `unused` to `out`, and leaves no copy: they may become a secret.
fn take(unused: &mut Vec<u8>, out: &mut [u8]) {
    if unused.len() < out.len() {
        unused.resize(BATCH.max(out.len()), 0);
        getrandom::fill(unused).expect("the operating system gives randomness");
    }
    let rest = unused.len() - out.len();
    out.fill(0);
    out.swap_with_slice(&mut unused[rest..]);
    unused.truncate(rest);
}

/// A value in `0.0..1.0`, for jitter.
pub fn fraction() -> f64 {
    f64::from(u32::from_le_bytes(bytes())) / f64::from(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn no_bytes_are_returned_twice_whatever_the_sizes() {
        let mut all = Vec::new();
        for _ in 0..100 {
            all.extend(bytes::<24>());
            all.extend(bytes::<200>());
        }
        all.extend(bytes::<{ 2 * BATCH }>());
        let words: BTreeSet<_> = all.chunks(8).collect();
        assert_eq!(words.len(), all.len() / 8);
    }
}
