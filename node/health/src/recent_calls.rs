//! Keeps this node's most recent calls in memory, for `pontoon calls` and the console (O-CAL). No body, header or query is kept.
//!
//! Each kind of result has a ring of its own, and so has each order of magnitude of the successes' duration. A call therefore displaces
//! only similar ones. Rejections are also merged by user and reason.

use crate::finished::Finished;
use crate::outcome::Outcome;
use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_proto::id::{FunctionId, RequestId, TenantId};
use pontoon_proto::peer::{self as pb, CallResult};
use sha2::{Digest as _, Sha256};
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

/// The number of calls in each ring. A call takes about 350 bytes, and at most 1 KB.
const RING_MAX: usize = 2_000;

/// The number of merged rejections. Beyond it, the half with the oldest repeats is dropped.
const MERGED_MAX: usize = 2_000;

/// The maximum number of calls in a response.
pub const LISTED_MAX: u32 = 1_000;

/// The results that each ring holds, and the duration below which its calls are.
const RINGS: [(&[CallResult], Duration); 7] = {
    const OTHER: &[CallResult] = &[CallResult::Ok, CallResult::Cancelled];
    [
        (&[CallResult::Rejected], Duration::MAX),
        (&[CallResult::Failed], Duration::MAX),
        (&[CallResult::ClientError], Duration::MAX),
        (OTHER, Duration::from_millis(200)),
        (OTHER, Duration::from_secs(2)),
        (OTHER, Duration::from_secs(20)),
        (OTHER, Duration::MAX),
    ]
};

/// The id under which a call with this `x-request-id` is kept: the UUID itself, or else a hash of the text.
pub fn call_id(text: &[u8]) -> RequestId {
    RequestId(Uuid::try_parse_ascii(text).unwrap_or_else(|_| {
        let mut hash = [0; 16];
        hash.copy_from_slice(&Sha256::digest(text)[..16]);
        Uuid::new_v8(hash)
    }))
}

impl Outcome {
    /// The result under which a call is listed. `is_own` if the node has responded, and not a worker.
    pub fn result(self, is_own: bool) -> CallResult {
        match self {
            Self::Succeeded => CallResult::Ok,
            Self::Cancelled => CallResult::Cancelled,
            Self::ClientError | Self::Limited if is_own => CallResult::Rejected,
            Self::ClientError | Self::Limited => CallResult::ClientError,
            Self::Abandoned | Self::Unavailable | Self::WorkerError(_) => CallResult::Failed,
        }
    }
}

/// The recent calls of one node. Clones share them.
#[derive(Clone, Debug)]
pub struct RecentCalls {
    state: Arc<Mutex<State>>,
    /// The start of this process, in milliseconds since 1970.
    pub(crate) started_unix_ms: u64,
}

#[derive(Debug, Default)]
struct State {
    rings: [Ring; RINGS.len()],
    /// The last rejection of each tenant, user and reason.
    merged: BTreeMap<(Option<TenantId>, String, Cow<'static, str>), Entry>,
    /// The end of the newest rejection that was dropped from `merged`.
    merged_since: u64,
    /// The rejections of calls without a credential that the cluster has ever known.
    unidentified: u64,
}

#[derive(Debug, Default)]
struct Ring {
    /// Oldest first.
    entries: VecDeque<Entry>,
    /// The end of the newest call that was dropped.
    since: u64,
}

#[derive(Clone, Debug)]
struct Entry {
    call: Finished,
    ended_unix_ms: u64,
    count: u64,
}

impl Default for RecentCalls {
    fn default() -> Self {
        Self {
            state: Arc::default(),
            started_unix_ms: clock::unix_ms(),
        }
    }
}

impl RecentCalls {
    /// Adds a call that has just ended.
    pub fn record(&self, call: Finished) {
        let holds = |(results, below): &(&[CallResult], Duration)| {
            results.contains(&call.result()) && call.duration < *below
        };
        let Some(ring) = RINGS.iter().position(holds) else {
            return;
        };
        let entry = Entry {
            call,
            ended_unix_ms: clock::unix_ms(),
            count: 1,
        };
        let mut state = self.state.lock();
        if entry.call.result() == CallResult::Rejected {
            if entry.call.user_name.is_empty() {
                state.unidentified += 1;
                return;
            }
            state.merge(&entry);
        }
        let ring = &mut state.rings[ring];
        if ring.entries.len() == RING_MAX
            && let Some(oldest) = ring.entries.pop_front()
        {
            ring.since = oldest.ended_unix_ms;
        }
        ring.entries.push_back(entry);
    }

    /// The newest calls that a request selects.
    pub fn list(&self, request: &pb::CallsRequest) -> pb::CallsReply {
        let limit = request.limit.min(LISTED_MAX + 1) as usize;
        let slower = Duration::from_micros(request.slower_us);
        let wants = |result: &CallResult| {
            request.results.is_empty() || request.results.contains(&i32::from(*result))
        };
        let matches = |entry: &&Entry| wants(&entry.call.result()) && entry.call.matches(request);
        // A merged row has the id, the function and the duration of only its last call.
        let is_merged = request.id.is_empty() && request.function.is_empty() && slower.is_zero();
        let state = self.state.lock();
        let mut since = self.started_unix_ms;
        let mut found = Vec::new();
        for ((results, below), ring) in RINGS.iter().zip(&state.rings) {
            if !results.iter().any(wants) || *below <= slower {
                continue;
            }
            if is_merged && *results == [CallResult::Rejected] {
                since = since.max(state.merged_since);
                found.extend(state.merged.values().filter(matches));
            } else {
                since = since.max(ring.since);
                let is_rejection = *results == [CallResult::Rejected];
                let newest = ring.entries.iter().rev().filter(matches);
                found.extend(newest.take(if is_rejection { RING_MAX } else { limit }));
            }
        }
        found.sort_by_key(|entry| Reverse(entry.ended_unix_ms));
        let mut calls = Vec::from_iter(found.into_iter().map(Entry::to_message));
        let unidentified = state.unidentified;
        drop(state);
        if request.id.is_empty() {
            merge_rejections(&mut calls, |call| call);
        }
        calls.truncate(limit);
        pb::CallsReply {
            calls,
            since_unix_ms: since,
            unidentified,
        }
    }
}

/// Merges each rejection into the first one with the same user and reason.
pub fn merge_rejections<T>(all: &mut Vec<T>, call: impl Fn(&mut T) -> &mut pb::RecentCall) {
    let mut first = BTreeMap::new();
    for mut one in std::mem::take(all) {
        let new = call(&mut one);
        if new.result() == CallResult::Rejected {
            let key = (new.tenant.clone(), new.user.clone(), new.reason.clone());
            let index = *first.entry(key).or_insert(all.len());
            if let Some(known) = all.get_mut(index) {
                call(known).count += new.count;
                continue;
            }
        }
        all.push(one);
    }
}

impl State {
    fn merge(&mut self, entry: &Entry) {
        let call = &entry.call;
        let key = (call.tenant, call.user_name.clone(), call.reason.clone());
        let before = self.merged.get(&key).map_or(0, |known| known.count);
        let count = before + 1;
        self.merged.insert(
            key,
            Entry {
                count,
                ..entry.clone()
            },
        );
        if self.merged.len() > MERGED_MAX {
            let mut all = Vec::from_iter(std::mem::take(&mut self.merged));
            all.sort_by_key(|(_, entry)| entry.ended_unix_ms);
            self.merged = all.split_off(MERGED_MAX / 2).into_iter().collect();
            self.merged_since = all.last().map_or(0, |(_, entry)| entry.ended_unix_ms);
        }
    }
}

impl Finished {
    fn matches(&self, request: &pb::CallsRequest) -> bool {
        let is = |wanted: &Bytes, own: Option<[u8; 16]>| {
            wanted.is_empty() || own.is_some_and(|own| own[..] == wanted[..])
        };
        let [id, session] = [self.id, self.session].map(|id| id.map(RequestId::to_bytes));
        (request.user.is_empty() || request.user == self.user_name)
            && self.duration >= Duration::from_micros(request.slower_us)
            && is(&request.tenant, self.tenant.map(TenantId::to_bytes))
            && is(
                &request.function,
                self.asked_function.map(FunctionId::to_bytes),
            )
            && [id, session, self.trace]
                .into_iter()
                .any(|own| is(&request.id, own))
    }
}

impl Entry {
    fn to_message(&self) -> pb::RecentCall {
        let call = &self.call;
        let bytes = |id: Option<[u8; 16]>| id.map_or_else(Bytes::new, Bytes::from_owner);
        let micros = |time: Duration| time.as_micros() as u64;
        let [worker, host] = call.worker_names.clone().unwrap_or_default();
        pb::RecentCall {
            ended_unix_ms: self.ended_unix_ms,
            count: self.count,
            id: bytes(call.id.map(RequestId::to_bytes)),
            tenant: bytes(call.tenant.map(TenantId::to_bytes)),
            user: call.user_name.clone(),
            function: bytes(call.asked_function.map(FunctionId::to_bytes)),
            model: call.asked_model.as_deref().unwrap_or_default().to_owned(),
            worker: worker.to_string(),
            host: host.to_string(),
            result: call.result().into(),
            status: call.status.into(),
            grpc_status: call.grpc_status.map(u32::from),
            reason: call.reason.to_string(),
            queued_us: call.queued.map(micros),
            first_byte_us: call.first_data.or(call.first_byte).map(micros),
            duration_us: micros(call.duration),
            input_tokens: call.tokens[0],
            output_tokens: call.tokens[2],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(user: &str, result: CallResult, millis: u64) -> Finished {
        let outcome = match result {
            CallResult::Failed => Outcome::Unavailable,
            CallResult::Cancelled => Outcome::Cancelled,
            CallResult::ClientError | CallResult::Rejected => Outcome::ClientError,
            _ => Outcome::Succeeded,
        };
        let fault = crate::Interruption::Fault(pontoon_proto::fault::Fault::NotAuthorized);
        Finished {
            user_name: user.to_owned(),
            interruption: (result == CallResult::Rejected).then_some(fault),
            duration: Duration::from_millis(millis),
            ..Finished::new(outcome)
        }
    }

    /// Proves O-CAL-2b.
    #[test]
    fn o_cal_2_a_flood_displaces_only_similar_calls() {
        let kinds = [
            (CallResult::Failed, 1),
            (CallResult::ClientError, 1),
            (CallResult::Rejected, 1),
            (CallResult::Ok, 1),
            (CallResult::Ok, 900),
            (CallResult::Ok, 9_000),
            (CallResult::Ok, 90_000),
        ];
        for (flood, millis) in kinds {
            let calls = RecentCalls::default();
            for (result, millis) in kinds {
                calls.record(call("ada", result, millis));
            }
            for number in 0..2 * RING_MAX {
                let model = Some(number.to_string().into());
                calls.record(Finished {
                    model,
                    ..call("eve", flood, millis)
                });
                calls.record(call("", CallResult::Rejected, 1));
            }
            let of = |user: &str| {
                calls.list(&pb::CallsRequest {
                    user: user.to_owned(),
                    limit: 100,
                    ..Default::default()
                })
            };
            let is_merged = flood == CallResult::Rejected;
            assert_eq!(
                of("ada").calls.len(),
                kinds.len() - usize::from(!is_merged),
                "{flood:?}"
            );
            let eve = of("eve");
            let expected = if is_merged {
                (1, 2 * RING_MAX as u64)
            } else {
                (100, 1)
            };
            assert_eq!((eve.calls.len(), eve.calls[0].count), expected);
            assert_eq!(eve.unidentified, 2 * RING_MAX as u64);
        }
    }
}
