//! Keeps this node's most recent calls in memory, for `pontoon calls` and the console (O-CAL). No body, header or query is kept.
//!
//! Each kind of result has a ring of its own, and so has each order of magnitude of the successes' duration. A call therefore displaces
//! only similar ones. Rejections are also merged by user and reason.

use crate::finished::Finished;
use crate::outcome::Outcome;
use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_proto::id::{FunctionId, RequestId, TenantId, WorkerId};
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

/// The number of rejected calls without a known credential. Anyone can cause those, so they are only found by their ids.
const UNIDENTIFIED_MAX: usize = 500;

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

type MergeKey = (Option<TenantId>, String, Cow<'static, str>);

#[derive(Debug, Default)]
struct State {
    rings: [Ring; RINGS.len()],
    /// The last rejection of each tenant, user and reason.
    merged: BTreeMap<MergeKey, Entry>,
    /// The end of the newest rejection that was dropped from `merged`.
    merged_since: u64,
    /// The rejections of calls without a credential that the cluster has ever known.
    unidentified: u64,
    /// The last of those, oldest first.
    last_unidentified: VecDeque<Entry>,
    /// The start of the records, which a reload keeps.
    since: u64,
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
    result: CallResult,
    /// Its start if it is open.
    ended_unix_ms: u64,
    count: u64,
}

impl Default for RecentCalls {
    fn default() -> Self {
        let since = clock::unix_ms();
        Self {
            state: Arc::new(Mutex::new(State {
                since,
                ..State::default()
            })),
            started_unix_ms: since,
        }
    }
}

impl RecentCalls {
    /// Adds a call that has just ended.
    pub fn record(&self, call: Finished) {
        let entry = Entry {
            result: call.result(),
            call,
            ended_unix_ms: clock::unix_ms(),
            count: 1,
        };
        let mut state = self.state.lock();
        if entry.is_unidentified() {
            state.unidentified += 1;
        } else if entry.result == CallResult::Rejected {
            state.merge(&entry);
        }
        state.push(entry);
    }

    /// The calls and the merged rejections, for the next process at a reload.
    pub fn snapshot(&self) -> [pb::CallsReply; 2] {
        let state = self.state.lock();
        let calls = state
            .rings
            .iter()
            .flat_map(|ring| &ring.entries)
            .chain(&state.last_unidentified);
        [
            pb::CallsReply {
                calls: calls.map(Entry::to_message).collect(),
                since_unix_ms: state.since,
                unidentified: state.unidentified,
                knows_filters: true,
            },
            pb::CallsReply {
                calls: state.merged.values().map(Entry::to_message).collect(),
                since_unix_ms: state.merged_since,
                unidentified: 0,
                knows_filters: true,
            },
        ]
    }

    /// Takes over a [`Self::snapshot`], before any call has ended here.
    pub fn restore(&self, [calls, merged]: [pb::CallsReply; 2]) {
        let mut state = self.state.lock();
        if calls.since_unix_ms > 0 {
            state.since = calls.since_unix_ms;
        }
        state.unidentified = calls.unidentified;
        state.merged_since = merged.since_unix_ms;
        calls
            .calls
            .into_iter()
            .for_each(|call| state.push(Entry::from_message(call)));
        for ring in state
            .rings
            .iter_mut()
            .filter(|ring| ring.entries.len() == RING_MAX)
        {
            ring.since = ring.entries[0].ended_unix_ms;
        }
        let merged = merged.calls.into_iter().map(Entry::from_message);
        state.merged = merged.map(|entry| (entry.merge_key(), entry)).collect();
    }

    /// The newest calls that a request selects, up to its limit among those that are `open`, and again among the others.
    pub fn list(&self, request: &pb::CallsRequest, open: Vec<Finished>) -> pb::CallsReply {
        let limit = request.limit.min(LISTED_MAX + 1) as usize;
        let slower = Duration::from_micros(request.slower_us);
        let wants = |result: &CallResult| {
            request.results.is_empty() || request.results.contains(&i32::from(*result))
        };
        let matches = |entry: &&Entry| {
            wants(&entry.result) && entry.is_in_period(request) && entry.call.matches(request)
        };
        // A merged row has the id, the function and the duration of only its last call.
        let search = request
            .search
            .as_ref()
            .filter(|search| !search.text.is_empty());
        let is_merged = request.id.is_empty()
            && request.function.is_empty()
            && slower.is_zero()
            && search.is_none()
            && request.sessions.is_empty()
            && request.until_unix_ms == 0;
        let now = clock::unix_ms();
        let open = Vec::from_iter(open.into_iter().map(|call| Entry {
            ended_unix_ms: now.saturating_sub(call.duration.as_millis() as u64),
            result: CallResult::Open,
            call,
            count: 1,
        }));
        let state = self.state.lock();
        let mut since = state.since;
        let mut found = Vec::from_iter(open.iter().filter(matches));
        let is_named = |entry: &&Entry| {
            !request.id.is_empty()
                || search
                    .zip(entry.call.id)
                    .is_some_and(|(search, id)| search.matches_id(id.0))
        };
        found.extend(
            state
                .last_unidentified
                .iter()
                .filter(is_named)
                .filter(matches),
        );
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
        found.sort_by_key(|entry| Reverse((entry.result == CallResult::Open, entry.ended_unix_ms)));
        let open = found.partition_point(|entry| entry.result == CallResult::Open);
        found.drain(open.min(limit)..open);
        // Rejections beyond the limit may still be merged into listed ones.
        let is_needed = |(number, entry): &(usize, &Entry)| {
            *number < 2 * limit + RING_MAX || entry.result == CallResult::Rejected
        };
        let mut calls = Vec::from_iter(
            found
                .into_iter()
                .enumerate()
                .filter(is_needed)
                .map(|(_, entry)| entry.to_message()),
        );
        let unidentified = state.unidentified;
        drop(state);
        if request.id.is_empty() {
            merge_rejections(&mut calls, |call| call);
        }
        calls.truncate(open.min(limit) + limit);
        pb::CallsReply {
            calls,
            knows_filters: true,
            since_unix_ms: since,
            unidentified,
        }
    }
}

/// Merges each rejection into the first one with the same user and reason. That keeps only a function or model that all have.
pub fn merge_rejections<T>(all: &mut Vec<T>, call: impl Fn(&mut T) -> &mut pb::RecentCall) {
    let mut first = BTreeMap::new();
    for mut one in std::mem::take(all) {
        let new = call(&mut one);
        if new.result() == CallResult::Rejected {
            let key = (new.tenant.clone(), new.user.clone(), new.reason.clone());
            let index = *first.entry(key).or_insert(all.len());
            if let Some(known) = all.get_mut(index) {
                let known = call(known);
                known.count += new.count;
                if known.function != new.function {
                    known.function.clear();
                }
                if known.model != new.model {
                    known.model.clear();
                }
                continue;
            }
        }
        all.push(one);
    }
}

impl State {
    fn push(&mut self, entry: Entry) {
        if entry.is_unidentified() {
            if self.last_unidentified.len() == UNIDENTIFIED_MAX {
                self.last_unidentified.pop_front();
            }
            return self
                .last_unidentified
                .extend(entry.call.id.or(entry.call.session).map(|_| entry));
        }
        let holds = |(results, below): &(&[CallResult], Duration)| {
            results.contains(&entry.result) && entry.call.duration < *below
        };
        let Some(ring) = RINGS
            .iter()
            .position(holds)
            .map(|ring| &mut self.rings[ring])
        else {
            return;
        };
        if ring.entries.len() == RING_MAX
            && let Some(oldest) = ring.entries.pop_front()
        {
            ring.since = oldest.ended_unix_ms;
        }
        ring.entries.push_back(entry);
    }

    fn merge(&mut self, entry: &Entry) {
        let key = entry.merge_key();
        let mut merged = entry.clone();
        if let Some(known) = self.merged.get(&key) {
            merged.count += known.count;
            merged
                .call
                .asked_function
                .take_if(|function| known.call.asked_function != Some(*function));
            merged
                .call
                .asked_model
                .take_if(|model| known.call.asked_model.as_ref() != Some(model));
        }
        self.merged.insert(key, merged);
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
            && (request.sessions.is_empty()
                || request.sessions.iter().any(|wanted| is(wanted, session)))
            && request
                .search
                .as_ref()
                .is_none_or(|search| self.is_found_by(search))
    }

    fn is_found_by(&self, search: &pb::Search) -> bool {
        let worker = self.worker_names.iter().flatten().map(AsRef::as_ref);
        let mut names = [&*self.user_name]
            .into_iter()
            .chain(self.asked_model.as_deref())
            .chain(worker);
        let ids = [
            self.id.map(|id| id.0),
            self.session.map(|id| id.0),
            self.trace.map(Uuid::from_bytes),
            self.asked_function.map(|id| id.0),
            self.worker.map(|id| id.0),
        ];
        names.any(|name| search.matches(name))
            || ids.into_iter().flatten().any(|id| search.matches_id(id))
    }
}

impl Entry {
    fn is_unidentified(&self) -> bool {
        self.result == CallResult::Rejected && self.call.user_name.is_empty()
    }

    fn merge_key(&self) -> MergeKey {
        (
            self.call.tenant,
            self.call.user_name.clone(),
            self.call.reason.clone(),
        )
    }

    /// Whether it was in flight at any time in the requested period.
    fn is_in_period(&self, request: &pb::CallsRequest) -> bool {
        let (began, ended) = match self.result {
            CallResult::Open => (
                self.ended_unix_ms,
                self.ended_unix_ms + self.call.duration.as_millis() as u64,
            ),
            _ => (
                self.ended_unix_ms
                    .saturating_sub(self.call.duration.as_millis() as u64),
                self.ended_unix_ms,
            ),
        };
        ended >= request.from_unix_ms
            && (request.until_unix_ms == 0 || began < request.until_unix_ms)
    }

    /// Its call has only the fields that are listed.
    fn from_message(call: pb::RecentCall) -> Self {
        Self {
            result: call.result(),
            ended_unix_ms: call.ended_unix_ms,
            count: call.count,
            call: Finished {
                id: RequestId::from_slice(&call.id),
                session: RequestId::from_slice(&call.session),
                trace: call.trace[..].try_into().ok(),
                tenant: TenantId::from_slice(&call.tenant),
                user_name: call.user,
                asked_function: FunctionId::from_slice(&call.function),
                asked_model: (!call.model.is_empty()).then(|| call.model.into()),
                worker: WorkerId::from_slice(&call.worker_id),
                worker_names: Some([call.worker.into(), call.host.into()]),
                status: call.status as u16,
                grpc_status: call.grpc_status.map(|code| code as u8),
                reason: call.reason.into(),
                queued: call.queued_us.map(Duration::from_micros),
                first_byte: call.first_byte_us.map(Duration::from_micros),
                duration: Duration::from_micros(call.duration_us),
                tokens: [call.input_tokens, 0, call.output_tokens, 0],
                ..Finished::new(Outcome::Succeeded)
            },
        }
    }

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
            result: self.result.into(),
            session: bytes(call.session.map(RequestId::to_bytes)),
            trace: bytes(call.trace),
            worker_id: bytes(call.worker.map(WorkerId::to_bytes)),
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
                calls.list(
                    &pb::CallsRequest {
                        user: user.to_owned(),
                        limit: 100,
                        ..Default::default()
                    },
                    Vec::new(),
                )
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
