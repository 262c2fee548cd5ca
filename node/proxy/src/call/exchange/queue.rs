//! The bytes of a body that wait to be forwarded. Small frames are merged, so that a stalled stream of tiny messages doesn't
//! incur an overhead for each.

use bytes::{Bytes, BytesMut};
use std::collections::VecDeque;

/// Frames smaller than this are merged. Each would keep the codec's whole read buffer alive, which it shares with other streams.
const SMALL: usize = 8 << 10;

/// Bytes in the order of their arrival.
#[derive(Default)]
pub(super) struct Queue {
    /// The first chunk. It is stored inline, because most bodies never queue a second one.
    front: Bytes,
    chunks: VecDeque<Bytes>,
    /// Merged small frames, behind everything in `chunks`.
    tail: BytesMut,
    len: usize,
}

impl Queue {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn push(&mut self, frame: Bytes) {
        self.len += frame.len();
        if self.len == frame.len() {
            self.front = frame;
        } else if frame.len() < SMALL {
            self.tail.extend_from_slice(&frame);
        } else {
            if !self.tail.is_empty() {
                self.chunks
                    .push_back(std::mem::take(&mut self.tail).freeze());
            }
            self.chunks.push_back(frame);
        }
    }

    /// The next bytes, at most `max`. The last ones of a chunk take its memory with them.
    pub(super) fn pop(&mut self, max: usize) -> Bytes {
        if self.front.is_empty() {
            let next = self.chunks.pop_front();
            self.front = next.unwrap_or_else(|| std::mem::take(&mut self.tail).freeze());
        }
        let chunk = if max < self.front.len() {
            self.front.split_to(max)
        } else {
            std::mem::take(&mut self.front)
        };
        self.len -= chunk.len();
        chunk
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drain(queue: &mut Queue, step: usize) -> Vec<u8> {
        let mut out = Vec::new();
        while queue.len > 0 {
            let chunk = queue.pop(step);
            assert!(!chunk.is_empty() && chunk.len() <= step);
            out.extend_from_slice(&chunk);
        }
        out
    }

    #[test]
    fn queue_preserves_order_for_any_chunk_size() {
        let frames: Vec<Vec<u8>> = [1, 3, SMALL - 1, SMALL, 1000, 2, 3 * SMALL, 10, 10, SMALL]
            .into_iter()
            .enumerate()
            .map(|(n, len)| vec![n as u8; len])
            .collect();
        let whole = frames.concat();
        for step in [1, 7, 256, 1000, 1 << 20] {
            let mut queue = Queue::default();
            for frame in &frames {
                queue.push(Bytes::from(frame.clone()));
            }
            assert_eq!(queue.len, whole.len());
            assert_eq!(drain(&mut queue, step), whole, "step {step}");
            assert_eq!(queue.len, 0);
        }
    }

    #[test]
    fn c_fwd_7_tiny_frames_that_wait_are_merged() {
        let mut queue = Queue::default();
        for _ in 0..20_000 {
            queue.push(Bytes::from_static(b"ten bytes!"));
        }
        assert_eq!(queue.len, 200_000);
        assert!(queue.chunks.len() <= 1);
        assert_eq!(drain(&mut queue, 1 << 20).len(), 200_000);
        assert!(!queue.tail.try_reclaim(1), "an empty queue keeps no memory");
    }

    #[test]
    fn a_single_small_frame_is_not_copied() {
        let frame = Bytes::from_static(b"ping");
        let mut queue = Queue::default();
        queue.push(frame.clone());
        assert_eq!(queue.pop(100).as_ptr(), frame.as_ptr());
    }
}
