//! Counts the streams of an HTTP/2 connection and the bytes that they hold, from which [`super::window`] sizes its windows.

use crate::http2::STREAM_WINDOW;
use futures::task::AtomicWaker;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::Context;

const DEFAULT: usize = STREAM_WINDOW as usize;

/// A stream that has sent less has no use for a larger window.
const LARGE: usize = DEFAULT / 4;

/// The receiving streams of one connection. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Streams(Arc<Counters>);

#[derive(Debug, Default)]
struct Counters {
    /// See [`Streams::needed`].
    needed: AtomicUsize,
    /// The value of `needed` up to which the connection's window suffices.
    covered: AtomicUsize,
    held: AtomicUsize,
    excess: AtomicUsize,
    large: AtomicUsize,
    busy: AtomicUsize,
    is_covered: AtomicBool,
    /// The connection's task.
    task: AtomicWaker,
}

impl Streams {
    /// Counts a stream until the result is dropped.
    pub fn add(&self) -> Share {
        self.0.need(DEFAULT);
        Share {
            of: Some(self.clone()),
            held: 0,
            is_large: false,
            is_busy: false,
        }
    }

    /// The connection window with which no stream waits for another: the default window of each, and their excess.
    pub(super) fn needed(&self) -> usize {
        self.0.needed.load(SeqCst)
    }

    /// The bytes that were received, and can't be forwarded yet.
    pub(super) fn held(&self) -> usize {
        self.0.held.load(Relaxed)
    }

    /// The bytes that streams hold beyond their default windows.
    pub(super) fn excess(&self) -> usize {
        self.0.excess.load(Relaxed)
    }

    /// The number of streams that would use a larger window, and at least 1.
    pub(super) fn large(&self) -> usize {
        self.0.large.load(Relaxed).max(1)
    }

    /// The number of those that are being forwarded, and so share the bandwidth; at least 1.
    pub(super) fn busy(&self) -> usize {
        self.0.busy.load(Relaxed).max(1)
    }

    /// Records that the connection's window suffices until more than `bytes` are needed.
    pub(super) fn cover(&self, bytes: usize) {
        self.0.covered.store(bytes, SeqCst);
    }

    /// Whether the streams have outgrown the window since the last call. The task is woken when they next do.
    pub(super) fn poll_outgrown(&self, cx: &Context<'_>) -> bool {
        let is_outgrown = !self.0.is_covered.load(SeqCst);
        if is_outgrown {
            self.0.task.register(cx.waker());
            self.0.is_covered.store(true, SeqCst);
        }
        is_outgrown
    }
}

impl Counters {
    fn need(&self, more: usize) {
        if self.needed.fetch_add(more, SeqCst) + more > self.covered.load(SeqCst) {
            self.is_covered.store(false, SeqCst);
            self.task.wake();
        }
    }
}

/// One stream's part of the counters. The default counts nothing.
#[derive(Debug, Default)]
pub struct Share {
    of: Option<Streams>,
    held: u32,
    is_large: bool,
    is_busy: bool,
}

impl Share {
    /// Whether it counts towards a connection's streams.
    pub fn is_counted(&self) -> bool {
        self.of.is_some()
    }

    /// Sets the number of bytes whose credit the stream has not released, and the number that it has forwarded.
    pub fn set(&mut self, held: usize, forwarded: usize) {
        let Some(Streams(of)) = &self.of else {
            return;
        };
        if held + forwarded > LARGE && !std::mem::replace(&mut self.is_large, true) {
            of.large.fetch_add(1, Relaxed);
        }
        if forwarded > LARGE && !std::mem::replace(&mut self.is_busy, true) {
            of.busy.fetch_add(1, Relaxed);
        }
        let before = std::mem::replace(&mut self.held, held as u32) as usize;
        if held == before {
            return;
        }
        of.held.fetch_add(held.wrapping_sub(before), Relaxed);
        let excess = held.saturating_sub(DEFAULT);
        let excess_before = before.saturating_sub(DEFAULT);
        if excess > excess_before {
            of.excess.fetch_add(excess - excess_before, Relaxed);
            of.need(excess - excess_before);
        } else if excess < excess_before {
            of.excess.fetch_sub(excess_before - excess, Relaxed);
            of.needed.fetch_sub(excess_before - excess, SeqCst);
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0, 0);
        if let Some(Streams(of)) = &self.of {
            of.needed.fetch_sub(DEFAULT, SeqCst);
            if self.is_large {
                of.large.fetch_sub(1, Relaxed);
            }
            if self.is_busy {
                of.busy.fetch_sub(1, Relaxed);
            }
        }
    }
}
