//! Passes the recent calls and events to the successor, in the snapshot (O-CAL-2, O-WHY-1b).

use crate::boot::parts::Parts;
use pontoon_proto::reload::Snapshot;
use prost::Message;

pub(super) fn add(parts: &Parts, snapshot: &mut Snapshot) {
    let history = parts
        .port
        .history
        .snapshot(&parts.cluster.catalog().state());
    snapshot.history = history.encode_to_vec().into();
    [snapshot.calls, snapshot.rejections] = parts
        .activity
        .traffic
        .recent
        .snapshot()
        .map(|calls| calls.encode_to_vec().into());
}

/// Records that can't be read are no reason to fail a reload.
pub(in crate::boot) fn restore(parts: &Parts, snapshot: &Snapshot) {
    let history = Message::decode(snapshot.history.clone()).unwrap_or_default();
    parts.port.history.restore(history, snapshot.age_ms);
    let calls = [&snapshot.calls, &snapshot.rejections]
        .map(|calls| Message::decode(calls.clone()).unwrap_or_default());
    parts.activity.traffic.recent.restore(calls);
}
