//! The directory: a region's replicated state machine of workers, sessions and queued opens.
//!
//! The state consists of records ([`session`], [`worker`], nodes' boot epochs, tombstones) and indexes derived from them
//! (`index`). Each command runs as one [`Step`], which changes records through the `put_*` functions here, so that the indexes
//! stay in sync. It touches at most [`TOUCHES_MAX`] sessions, and leaves the rest to ticks (`expiry`). All maps are persistent,
//! so a clone only increments a dozen reference counts.
//!
//! Read next: [`command`], then [`session`]. The directory does no I/O: nodes compare it with their local state, and act on the
//! difference.

mod access;
mod attach;
pub mod attached;
mod causes;
mod check;
mod claims;
pub mod command;
pub mod contact;
mod dormant;
mod due;
mod end_reason;
mod expiry;
mod hold;
mod image;
mod index;
mod names;
mod open;
mod pack;
mod precedence;
pub mod queue;
mod ranking;
mod read;
mod records;
mod recycle;
pub mod released;
mod save_reports;
pub mod saves;
pub mod session;
mod sidecar;
mod terms;
mod users;
pub mod worker;

#[cfg(test)]
mod tests;

pub use attach::Attach;
pub use read::RecentEnd;

pub use due::EndedBoots;
pub use session::{Hold, Session, State};
pub use worker::Worker;

use crate::format::SHARED_FORMAT;
use crate::machine::{Clock, Machine};
use crate::maps::SortedMap;
use command::{Command, Effect, EndReason, RankedOpen, Ranking, Reply};
use due::Due;
use imbl::OrdMap;
use index::Indexes;
use pontoon_proto::format::FORMAT;
use pontoon_proto::id::{FunctionId, NodeId, RegionId, RequestId, WorkerId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// Approximate limit on the number of sessions and workers that the commands of one entry touch.
///
/// A touch is a few map updates, 5-10 µs, so an entry stays under 10 ms. That is far below the 50 ms that would affect
/// heartbeats, and calls that wait for their `Enter`.
pub const TOUCHES_MAX: u32 = 1_000;

/// Touches that every command gets, regardless of earlier commands in its entry: an open needs one for each worker that it
/// finds without a node. An entry has at most 256 commands.
const TOUCHES_MIN: u32 = 4;

/// Maximum number of sessions in one region's directory, queued ones included.
///
/// A session takes about half a kilobyte with its index entries, so a full directory is about 500 MB on each node. Further
/// opens get `QueueFull`.
pub const SESSIONS_MAX: usize = 1_000_000;

/// A region's directory.
#[derive(Clone, Debug)]
pub struct Directory {
    region: RegionId,
    clock: Clock,
    /// The last binding index assigned.
    bindings: u64,
    /// The last queue position or turn assigned.
    arrivals: u64,
    sessions: OrdMap<RequestId, Arc<Session>>,
    workers: OrdMap<WorkerId, Arc<Worker>>,
    ended_boots: SortedMap<NodeId, EndedBoots>,
    tombstones: OrdMap<RequestId, Tombstone>,
    /// Permanently lost workers, with the expiry time of each record.
    lost: OrdMap<WorkerId, Clock>,
    /// The last retired epoch of each function whose names have left this region.
    retired_names: OrdMap<FunctionId, u64>,
    claims: claims::Claims,
    users: users::Users,
    rankings: ranking::Rankings,
    restarts: recycle::Restarts,
    saves: saves::Saves,
    indexes: Indexes,
    /// The format of the entry that is being applied. Not part of snapshots.
    format: u16,
    /// The index of the entry that is being applied, and the touches that it has used. Not part of snapshots.
    entry: (u64, u32),
}

/// The tombstone of an ended session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Tombstone {
    reason: EndReason,
    until: Clock,
    /// The session's binding, for [`Directory::recent_end`]. No command reads it, and it is in no snapshot or hash.
    #[serde(skip)]
    binding: Option<command::Binding>,
}

/// The result of looking up a request id.
pub(crate) enum Found<'a> {
    /// The session is live.
    Live(&'a Arc<Session>),
    /// It has ended, whether or not that has been swept yet.
    Ended(EndReason),
    /// The session never existed, or its tombstone has expired.
    Unknown,
}

/// One command being applied.
struct Step<'a> {
    state: &'a mut Directory,
    index: u64,
    /// Number of sessions and workers that may still be touched.
    touches: u32,
    /// Whether this command binds to the busiest worker, not to the least busy one.
    packs: bool,
    /// Whether the open that is being placed may preempt no named session.
    keeps_named: bool,
    /// The cause that this command gives for the loss of a worker.
    loss: Option<command::EndCause>,
    effects: &'a mut Vec<Effect>,
}

impl Step<'_> {
    fn now(&self) -> Clock {
        self.state.clock
    }

    fn put_session(&mut self, session: Session) {
        let session = Arc::new(session);
        let before = self.state.sessions.insert(session.id, session.clone());
        self.state
            .indexes
            .session_changed(before.as_deref(), Some(&session));
        let is_preemptible = session.is_takeable();
        if is_preemptible != before.is_some_and(|before| before.is_takeable())
            && !self.state.indexes.has_dormant_worker(&session)
        {
            self.effects.push(Effect::Preemptible {
                id: session.id,
                is_preemptible,
            });
        }
    }

    /// Uses up one touch. Returns false if the remaining work must wait for the next tick.
    fn spend(&mut self) -> bool {
        let left = self.touches.checked_sub(1);
        self.touches = left.unwrap_or(0);
        left.is_some()
    }

    fn run(&mut self, command: Command) -> Reply {
        match command {
            Command::Attach(_)
            | Command::AttachWorker { .. }
            | Command::Admit { .. }
            | Command::AdmitFrom { .. }
            | Command::AdmitSpare { .. }
            | Command::AdmitWithTerms { .. }
            | Command::AdmitLimited { .. } => {
                Attach::unwrap(command).map_or(Reply::Stale, |attach| self.attach(attach))
            }
            Command::Interrupt { id } => self.interrupt(id),
            Command::Identify { id } => self.identify(id),
            Command::EndDormant { id } => self.end_dormant(id),
            Command::SetServer { worker, address } => self.set_server(worker, address),
            Command::SetWorkerKey { worker, key, valid } => self.set_worker_key(worker, key, valid),
            Command::EvictWorker { worker } => self.evict(worker),
            Command::ResizeWorker { worker, slots } => self.resize(worker, slots),
            Command::RetireNames { function, epoch } => self.retire_names(function, epoch),
            Command::DetachWorker { worker, at, stream } => {
                self.detach(worker, at, stream, Duration::ZERO, false)
            }
            Command::CloseStream {
                worker,
                at,
                stream,
                silent_ms,
                stopped,
            } => self.detach(
                worker,
                at,
                stream,
                Duration::from_millis(silent_ms),
                stopped,
            ),
            Command::UpdateWorker {
                worker,
                grace_ms,
                round_trip_us,
                resumed_tunnels,
            } => self.update_contact(worker, grace_ms, round_trip_us, resumed_tunnels),
            Command::DrainWorker { worker, reason, on } => self.drain(worker, reason, on),
            Command::WorkerDead { worker } => {
                self.with_loss(command::EndCause::WorkerDied, |step| step.dead(worker))
            }
            Command::LinkUp { worker } => self.link_up(worker),
            Command::CancelOpen { id } => self.cancel(id),
            Command::Enter {
                id,
                at,
                seq,
                window_ms,
            } => self.enter(id, at, seq, window_ms),
            Command::Leave { id, at, seq, clean } => self.leave(id, at, seq, clean),
            Command::End { id, reason } => self.end(id, reason),
            Command::NodeUp { at } => self.node_up(at),
            Command::NodeLost { at } => {
                self.retire(at);
                Reply::Done
            }
            Command::Tick => self.tick(),
            Command::Depart {
                id,
                at,
                seq,
                leaving,
            } => self.depart(id, at, seq, leaving),
            Command::All(commands) => {
                let mut reply = Reply::Done;
                for command in commands {
                    reply = self.run(command);
                }
                reply
            }
            Command::ClaimName { claim, id } => self.claim_for(id, claim),
            Command::ReleaseClaims(claims) => self.release_claims(claims),
            Command::FenceNames { function, epoch } => self.fence_names(function, epoch),
            Command::ReportSaves(report) => self.report_saves(*report),
            Command::DiscardSave { id } => self.discard_save(id),
            Command::AssignSerial { at_least } => {
                self.serial(saves::Serial::Next(at_least));
                Reply::Done
            }
            Command::OpenWhole(open) => self.open_with(open.0),
            Command::OpenRanked(open) => self.open_with(*open),
            Command::OpenKeepingNamed(open) => self.open_with(RankedOpen {
                keeps_named: true,
                ..*open
            }),
            Command::Rank {
                version,
                node,
                ranking,
            } => {
                self.rank(version, node, &ranking);
                self.serve(version);
                Reply::Done
            }
            open => match released::unwrap(open) {
                Some((open, options)) => {
                    self.open_with(RankedOpen::of((open, options, Ranking::default(), None)))
                }
                None => Reply::Stale,
            },
        }
    }
}

impl Machine for Directory {
    type Command = Command;
    type Reply = Reply;
    type Effect = Effect;

    const KIND: u8 = 1;

    fn clock(&self) -> Clock {
        self.clock
    }

    fn set_format(&mut self, format: u16) {
        self.format = format;
    }

    fn apply(
        &mut self,
        index: u64,
        now: Clock,
        command: Command,
        effects: &mut Vec<Effect>,
    ) -> Reply {
        self.clock = self.clock.advanced_to(now);
        let touched = match self.entry {
            (entry, touched) if entry == index && self.format >= SHARED_FORMAT => touched,
            _ => 0,
        };
        let touches = TOUCHES_MAX.saturating_sub(touched).max(TOUCHES_MIN);
        let mut step = Step {
            state: self,
            index,
            touches,
            packs: false,
            keeps_named: false,
            loss: None,
            effects,
        };
        let reply = step.run(command);
        let left = step.touches;
        self.entry = (index, touched + touches - left);
        reply
    }

    fn next_due(&self) -> Option<Clock> {
        self.indexes.next_due().map(|(at, _)| at.max(self.clock))
    }

    fn tick() -> Command {
        Command::Tick
    }

    fn check(&self) -> Result<(), String> {
        check::check(self)
    }
}

impl Directory {
    /// Creates a region's empty directory.
    pub fn new(region: RegionId) -> Directory {
        Directory {
            region,
            clock: Clock::default(),
            bindings: 0,
            arrivals: 0,
            sessions: OrdMap::new(),
            workers: OrdMap::new(),
            ended_boots: SortedMap::default(),
            tombstones: OrdMap::new(),
            lost: OrdMap::new(),
            retired_names: OrdMap::new(),
            claims: OrdMap::new(),
            users: users::Users::default(),
            rankings: ranking::Rankings::default(),
            restarts: OrdMap::new(),
            saves: saves::Saves::default(),
            indexes: Indexes::default(),
            format: FORMAT,
            entry: (0, 0),
        }
    }

    fn drop_session(&mut self, id: RequestId) -> Option<Arc<Session>> {
        let before = self.sessions.remove(&id);
        if let Some(name) = before.as_ref().and_then(|session| session.name.as_deref()) {
            self.indexes.names.remove(name);
        }
        self.users.remove(id);
        self.indexes.session_changed(before.as_deref(), None);
        before
    }

    fn put_worker(&mut self, worker: Worker) {
        let worker = Arc::new(worker);
        let before = self.workers.insert(worker.id, worker.clone());
        self.indexes
            .worker_changed(before.as_deref(), Some(&worker));
        if before.is_some_and(|before| before.is_dormant() != worker.is_dormant()) {
            self.recount(worker.id, worker.is_dormant());
        }
    }

    fn drop_worker(&mut self, id: WorkerId) {
        let before = self.workers.remove(&id);
        self.indexes.worker_changed(before.as_deref(), None);
    }

    /// Changes a worker, if it exists.
    fn edit_worker(&mut self, id: WorkerId, edit: impl FnOnce(&mut Worker)) {
        if let Some(mut worker) = self.workers.get(&id).map(|worker| Worker::clone(worker)) {
            edit(&mut worker);
            self.put_worker(worker);
        }
    }

    fn set_awaited(&mut self, id: RequestId, until: Clock) {
        if let Some(session) = self
            .sessions
            .get_mut(&id)
            .filter(|session| session.awaited != until)
        {
            let before = std::mem::replace(&mut Arc::make_mut(session).awaited, until);
            self.indexes.awaited_changed(id, before, until);
        }
    }

    fn put_ended_boots(&mut self, node: NodeId, boots: EndedBoots) {
        self.ended_boots.insert(node, boots);
        self.indexes.ended_boots_changed(node, boots);
    }

    fn put_tombstone(&mut self, id: RequestId, tomb: Tombstone) {
        let before = self.tombstones.insert(id, tomb).map(|tomb| tomb.until);
        self.indexes
            .moved(Due::Tombstone(id), before, Some(tomb.until));
    }

    fn drop_tombstone(&mut self, id: RequestId) {
        let before = self.tombstones.remove(&id).map(|tomb| tomb.until);
        self.indexes.moved(Due::Tombstone(id), before, None);
    }

    fn put_lost(&mut self, id: WorkerId, until: Clock) {
        let before = self.lost.insert(id, until);
        self.indexes.moved(Due::Lost(id), before, Some(until));
    }

    fn drop_lost(&mut self, id: WorkerId) {
        let before = self.lost.remove(&id);
        self.indexes.moved(Due::Lost(id), before, None);
    }
}
