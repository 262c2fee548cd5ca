//! Whether a tunnel still lives (contract K-CON-4). Pure: time and byte counts come in.
//!
//! A silence calls for a probe, which gives the kernel something to miss an answer to. Whatever is received answers it.

use std::time::Duration;

/// How long a tunnel with calls may be silent, ...
const BUSY: Duration = Duration::from_secs(3);

/// ... and one without: the kernel probes the way to the sidecar by itself.
const IDLE: Duration = Duration::from_secs(30);

/// How long a probe may stay unanswered: the worker may be computing, also for a call on another tunnel.
const GRACE: Duration = Duration::from_secs(300);

/// What a check found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Nothing has to be done.
    Alive,
    /// Send a probe.
    Probe,
    /// Close the tunnel.
    Dead,
}

/// Watches one tunnel. `now` is a span since any fixed moment.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    received: u64,
    heard: Duration,
    busy: bool,
    probed: Option<Duration>,
}

impl Liveness {
    /// Looks at the tunnel: how many bytes it has received in all, and whether it has calls.
    pub(super) fn check(&mut self, now: Duration, received: u64, busy: bool) -> Verdict {
        if received != self.received {
            self.probed = None;
            self.heard = now;
        } else if busy && !self.busy {
            // A call that begins after a long idle time starts its own patience.
            self.heard = now;
        }
        self.received = received;
        self.busy = busy;
        let patience = if busy { BUSY } else { IDLE };
        match self.probed {
            Some(probed) if now.saturating_sub(probed.max(self.heard)) >= GRACE => Verdict::Dead,
            None if now.saturating_sub(self.heard) >= patience => {
                self.probed = Some(now);
                Verdict::Probe
            }
            _ => Verdict::Alive,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(busy: bool, answers: bool, seconds: u64) -> (Vec<u64>, Option<u64>) {
        let (mut liveness, mut probed, mut received) = (Liveness::default(), Vec::new(), 0);
        for second in 0..seconds {
            let now = Duration::from_secs(second);
            match liveness.check(now, received, busy) {
                Verdict::Alive => {}
                Verdict::Probe => {
                    probed.push(second);
                    received += u64::from(answers);
                }
                Verdict::Dead => return (probed, Some(second)),
            }
        }
        (probed, None)
    }

    #[test]
    fn k_con_4_a_busy_tunnel_is_asked_after_3_s_and_dead_5_minutes_later() {
        assert_eq!(run(true, false, 600), (vec![3], Some(303)));
        assert_eq!(run(true, true, 10), (vec![3, 7], None));
    }

    #[test]
    fn k_con_4_an_idle_tunnel_is_asked_after_30_s_and_dead_5_minutes_later() {
        assert_eq!(run(false, false, 600), (vec![30], Some(330)));
        assert_eq!(run(false, true, 61), (vec![30], None));
    }

    #[test]
    fn a_tunnel_that_receives_is_never_asked() {
        let mut liveness = Liveness::default();
        for second in 0..1000 {
            let verdict = liveness.check(Duration::from_secs(second), second, true);
            assert_eq!(verdict, Verdict::Alive);
        }
    }
}
