//! Decides when to probe a tunnel, and when it is dead (contract K-CON-4). Pure: time and byte counts are arguments.
//!
//! A tunnel that has received nothing for a while is probed, which also lets TCP detect a dead peer. Any received byte counts
//! as a response.

use std::time::Duration;

/// How long a tunnel with calls may receive nothing before it is probed.
const BUSY: Duration = Duration::from_secs(3);

/// The same for an idle tunnel. TCP keepalive already probes the path to the sidecar.
const IDLE: Duration = Duration::from_secs(30);

/// The timeout of a probe. It is long because the worker may be computing, possibly for a call on another tunnel.
const GRACE: Duration = Duration::from_secs(300);

/// The result of a liveness check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LivenessAction {
    /// No action is needed.
    Alive,
    /// Send a probe.
    Probe,
    /// Close the tunnel.
    Dead,
}

/// The liveness state of one tunnel. Times are durations since any fixed instant.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    received: u64,
    last_received: Duration,
    busy: bool,
    probed: Option<Duration>,
}

impl Liveness {
    /// Checks the tunnel, given the total bytes that it has received and whether it has calls.
    pub(super) fn check(&mut self, now: Duration, received: u64, busy: bool) -> LivenessAction {
        if received != self.received {
            self.probed = None;
            self.last_received = now;
        } else if busy && !self.busy {
            // A call after an idle period restarts the timer.
            self.last_received = now;
        }
        self.received = received;
        self.busy = busy;
        let patience = if busy { BUSY } else { IDLE };
        match self.probed {
            Some(probed) if now.saturating_sub(probed.max(self.last_received)) >= GRACE => {
                LivenessAction::Dead
            }
            None if now.saturating_sub(self.last_received) >= patience => {
                self.probed = Some(now);
                LivenessAction::Probe
            }
            _ => LivenessAction::Alive,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(busy: bool, answers: bool, seconds: u64) -> (Vec<u64>, Option<u64>) {
        let mut liveness = Liveness::default();
        let mut probed = Vec::new();
        let mut received = 0;
        for second in 0..seconds {
            let now = Duration::from_secs(second);
            match liveness.check(now, received, busy) {
                LivenessAction::Alive => {}
                LivenessAction::Probe => {
                    probed.push(second);
                    received += u64::from(answers);
                }
                LivenessAction::Dead => return (probed, Some(second)),
            }
        }
        (probed, None)
    }

    /// Proves K-CON-4c.
    #[test]
    fn k_con_4_busy_tunnel_is_probed_after_3_s_and_dead_5_minutes_later() {
        assert_eq!(run(true, false, 600), (vec![3], Some(303)));
        assert_eq!(run(true, true, 10), (vec![3, 7], None));
    }

    /// Proves K-CON-4c.
    #[test]
    fn k_con_4_idle_tunnel_is_probed_after_30_s_and_dead_5_minutes_later() {
        assert_eq!(run(false, false, 600), (vec![30], Some(330)));
        assert_eq!(run(false, true, 61), (vec![30], None));
    }

    #[test]
    fn tunnel_that_receives_data_is_never_probed() {
        let mut liveness = Liveness::default();
        for second in 0..1000 {
            let verdict = liveness.check(Duration::from_secs(second), second, true);
            assert_eq!(verdict, LivenessAction::Alive);
        }
    }
}
