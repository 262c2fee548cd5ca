//! Human-readable descriptions of why sessions and tunnels ended.
//!
//! The reason labels come from other nodes, whose build may be newer. An unknown label is shown unchanged.

use pontoon_proto::fault::Fault;
use pontoon_proto::peer::session_event::Kind;
use pontoon_proto::peer::{Closed, SessionEvent};
use pontoon_raft::directory::command::EndCause;
use pontoon_raft::directory::command::EndReason;

/// Describes the reason label of an ended session.
pub(super) fn why(reason: &str) -> &str {
    EndReason::from_label(reason).map_or(reason, |known| known.texts().description)
}

/// Describes the end of a session.
pub(super) fn ended(ended: &SessionEvent, lasted_ms: u64) -> String {
    format!(
        "It ended {} ago, after {}: {}.",
        span(ended.ago_ms),
        span(lasted_ms),
        why_ended(ended)
    )
}

fn why_ended(ended: &SessionEvent) -> &str {
    let cause = EndCause::ALL
        .into_iter()
        .map(EndCause::texts)
        .find(|(label, _)| *label == ended.cause);
    cause.map_or_else(|| why(&ended.reason), |(_, description)| description)
}

/// Describes why a call has got no session.
pub(super) fn why_failed(failed: &SessionEvent) -> &str {
    let fault = Fault::ALL
        .into_iter()
        .map(Fault::row)
        .find(|row| row.label == failed.reason);
    match &*failed.cause {
        "busy" => "all slots stayed busy; add workers, or raise --queue",
        "no_worker" => "no worker was ready",
        "saving" => "the save of its name's previous session had not finished",
        "restoring" => "its restore had not finished",
        _ => fault.map_or(&failed.reason, |row| row.text),
    }
}

/// Describes an event.
pub(super) fn event(event: &SessionEvent) -> String {
    let lasted = span(event.lasted_ms);
    match event.kind() {
        Kind::Opened => "the session opened".to_owned(),
        Kind::Ended => format!("the session ended: {}", why_ended(event)),
        Kind::Failed => format!(
            "the session failed to open after {lasted}: {}",
            why_failed(event)
        ),
        Kind::State => transfer(&event.reason).to_owned(),
        Kind::Paused if event.cause.is_empty() => {
            format!("the worker was unreachable for {lasted}, so its calls paused")
        }
        Kind::Paused => format!("the worker's sidecar restarted, which took {lasted}"),
    }
}

/// Describes the result of a session's restore or save.
pub(super) fn transfer(outcome: &str) -> &str {
    match outcome {
        "restored" => "its state was restored",
        "restore_failed" => "nothing was saved, because its restore had failed",
        "saved" => "its state was saved",
        "saved_late" => "its state was saved late, after its name had stopped waiting",
        "save_overdue" => {
            "its name stopped waiting for the save, because the sidecar was unreachable for --grace"
        }
        "state_lost" => "its unsaved state was lost with its worker",
        "discarded" => "its unsaved state was discarded by an operator",
        other => other,
    }
}

/// Describes why a tunnel closed.
pub(super) fn tunnel(closed: &Closed) -> String {
    let mut text = match &*closed.reason {
        "node_stopping" => "the tunnel to the worker closed, because this node stopped",
        "key_revoked" => "the tunnel to the worker closed, because its key was revoked",
        "worker_closed" => "the worker closed the connection",
        "worker_goaway" => "the worker ended the connection with an error",
        "protocol" => "the worker violated the HTTP/2 protocol",
        "broken" => "the connection to the worker was lost",
        "silent" => "the worker stopped responding",
        other => other,
    }
    .to_owned();
    if let Some(code) = closed.code {
        text += &format!(" (code {code})");
    }
    if !closed.text.is_empty() {
        text += &format!(": {}", closed.text);
    }
    text
}

/// Formats a duration with at most two units.
pub(super) fn span(ms: u64) -> String {
    let seconds = ms / 1_000;
    let minutes = seconds / 60;
    let hours = seconds / 3_600;
    let days = seconds / 86_400;
    match () {
        () if seconds < 1 => format!("{ms} ms"),
        () if seconds < 60 => format!("{seconds} s"),
        () if minutes < 60 => format!("{minutes} min {} s", seconds % 60),
        () if hours < 24 => format!("{hours} h {} min", minutes % 60),
        () => format!("{days} d {} h", hours % 24),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn o_why_1_spans_have_two_units_at_most() {
        let spans = [999, 59_999, 61_000, 3_600_000, 90_000_000].map(span);
        assert_eq!(
            spans,
            ["999 ms", "59 s", "1 min 1 s", "1 h 0 min", "1 d 1 h"]
        );
    }

    #[test]
    fn o_why_1_known_reasons_are_described_and_unknown_labels_are_kept() {
        let mut end = SessionEvent {
            reason: "worker_lost".into(),
            ago_ms: 5_000,
            ..SessionEvent::default()
        };
        let text = ended(&end, 60_000);
        assert!(text.starts_with("It ended 5 s ago, after 1 min 0 s: its worker was lost"));
        end.reason = "moved".into();
        assert!(ended(&end, 0).ends_with(": moved."));
        let tunnel = tunnel(&Closed {
            reason: "worker_goaway".into(),
            code: Some(11),
            text: "too_many_pings".into(),
            ..Closed::default()
        });
        assert!(
            tunnel.ends_with("with an error (code 11): too_many_pings"),
            "{tunnel}"
        );
    }
}
