//! Keeps the latest log lines in memory for problem reports.

use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;

/// Number of bytes that are kept: half an hour of a node with two calls a second. Of 1,000 calls a second only the last
/// seconds are left; the log output has all.
const BYTES_MAX: usize = 1 << 20;

/// The bytes of old lines that are evicted in one step, because finding a line's end costs more than writing a line.
const ROOM: usize = BYTES_MAX / 64;

static RECENT: Mutex<Recent> = Mutex::new(Recent {
    bytes: VecDeque::new(),
});

/// The latest lines, oldest first. They share one ring buffer, because each call writes a line.
#[derive(Debug)]
struct Recent {
    bytes: VecDeque<u8>,
}

impl Recent {
    fn push(&mut self, line: &[u8]) {
        let line = &line[..line.len().min(BYTES_MAX)];
        if self.bytes.len() + line.len() > BYTES_MAX {
            let surplus = (line.len() + ROOM).min(self.bytes.len());
            let last = surplus - 1;
            let rest = self.bytes.range(last..).position(|byte| *byte == b'\n');
            let whole_lines = rest.map_or(self.bytes.len(), |rest| surplus + rest);
            self.bytes.drain(..whole_lines);
        }
        self.bytes.extend(line);
    }
}

fn lock() -> MutexGuard<'static, Recent> {
    RECENT.lock()
}

/// The latest lines, oldest first.
pub(super) fn lines() -> Vec<u8> {
    let recent = lock();
    let (first, second) = recent.bytes.as_slices();
    [first, second].concat()
}

/// Keeps whole lines.
pub(super) fn keep(lines: &[u8]) {
    lock().push(lines);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_lines_are_kept_whole_and_their_size_is_bounded() {
        let mut recent = Recent {
            bytes: VecDeque::new(),
        };
        let line = |number| format!("{number:09}\n");
        let last = 2 * BYTES_MAX / 10;
        for number in 0..=last {
            recent.push(line(number).as_bytes());
            assert!(recent.bytes.len() <= BYTES_MAX);
        }
        let kept = recent.bytes.len() / 10;
        assert!(kept * 10 > BYTES_MAX - 2 * ROOM);
        let all: String = (last + 1 - kept..=last).map(line).collect();
        assert!(recent.bytes.iter().eq(all.as_bytes()));
        recent.push(&vec![b'x'; 2 * BYTES_MAX]);
        assert_eq!(recent.bytes.len(), BYTES_MAX);
        recent.push(b"last\n");
        assert_eq!(recent.bytes, *b"last\n");
    }
}
