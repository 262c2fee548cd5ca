//! The serialized form of a directory, for snapshots and the state hash: its records in key order, without indexes.
//!
//! Each map is written as a sequence, and keys that a record already contains are not repeated: a bound session takes 183
//! bytes. Reading rejects keys that are not ascending, so each state has exactly one encoding. The fields of formats up to 13 are
//! stored in a list each, apart from their records. All later ones are in the last two sections.
//!
//! Spare bits of the region number mark the optional parts, and only one bit is left. So every new part is a section: a `u16` tag, a
//! length, and the part's bytes. Tags ascend, empty parts are omitted, and an unknown tag is an error.

use super::command::{Credential, EnvelopeKey, Owner, SidecarHost, Terms, UserId};
use super::index::Indexes;
use super::names::Scoped;
use super::records::{self, Item};
use super::session::{Session, SessionField};
use super::sidecar::Contact;
use super::users::{UserQueue, Users};
use super::worker::{Worker, WorkerField};
use super::{Directory, EndedBoots, Tombstone};
use crate::codec;
use crate::machine::Clock;
use crate::maps::SortedMap;
use crate::record::{newer_fields, set_fields};
use imbl::OrdMap;
use pontoon_proto::id::{FunctionId, KeyId, NodeId, RegionId, RequestId, WorkerId};
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::ser::{Error as _, SerializeTuple as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::io;
use std::sync::Arc;

/// Set in the stored region number if [`Access`] follows the first part. Region numbers have 12 bits.
const HAS_ACCESS: u16 = 1 << 15;

/// Also set if [`Format8`] follows that.
const HAS_FORMAT_8: u16 = 1 << 14;

/// Also set if a list of [`Section`]s follows that.
const HAS_SECTIONS: u16 = 1 << 13;

/// The first part, with the heads of the records.
#[derive(Serialize, Deserialize)]
struct Heads {
    region: RegionId,
    clock: Clock,
    bindings: u64,
    arrivals: u64,
    #[serde(with = "records")]
    sessions: OrdMap<RequestId, Arc<Session>>,
    #[serde(with = "records")]
    workers: OrdMap<WorkerId, Arc<Worker>>,
    ended_boots: SortedMap<NodeId, EndedBoots>,
    #[serde(with = "records")]
    tombstones: OrdMap<RequestId, Tombstone>,
    #[serde(with = "records")]
    lost: OrdMap<WorkerId, Clock>,
}

/// The fields of format 7.
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Access {
    owners: Vec<(RequestId, Owner)>,
    keys: Vec<(WorkerId, KeyId)>,
    contacts: Vec<(WorkerId, Contact)>,
    subjects: Vec<(RequestId, Arc<Owner>)>,
    names: Vec<(RequestId, Arc<Scoped>)>,
    retired_names: OrdMap<FunctionId, u64>,
    credentials: Vec<(RequestId, Credential)>,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Format8 {
    envelope_keys: Vec<(RequestId, Arc<EnvelopeKey>)>,
    users: Users,
    hosts: Vec<(WorkerId, Arc<SidecarHost>)>,
}

#[derive(Serialize, Deserialize)]
struct Section(u16, #[serde(with = "serde_bytes")] Vec<u8>);

/// The fields that are stored apart from their records.
#[derive(Default)]
struct Split {
    access: Access,
    format_8: Format8,
    spares: Vec<(WorkerId, u64)>,
    terms: Vec<(WorkerId, Terms)>,
    awaited: Vec<(RequestId, Clock)>,
    servers: Vec<(WorkerId, Arc<str>)>,
    /// The fields of format 14 and later.
    session_fields: Vec<(RequestId, SessionField)>,
    worker_fields: Vec<(WorkerId, WorkerField)>,
}

/// Calls `section!` with the tag and the place of each section.
macro_rules! sections {
    ($section:ident, $state:ident, $split:ident) => {
        $section!(
            1: $state.rankings, 2: $state.claims, 3: $split.spares, 4: $split.terms, 5: $split.awaited,
            6: $state.restarts, 7: $split.servers, 8: $split.session_fields, 9: $split.worker_fields,
            10: $state.saves
        )
    };
}

/// Moves each list of a snapshot into the field of its records. Returns `None` if a list is not ascending, or a record is missing.
macro_rules! join {
    ($records:expr, $($list:expr => $field:expr),*) => {$(
        $list.is_sorted_by(|one, next| one.0 < next.0).then_some(())?;
        set_fields(&mut $records, $list.into_iter().map(|(id, value)| (id, $field(value.into()))))?;
    )*};
}

impl Split {
    fn of(state: &Directory) -> Self {
        let mut split = Self::default();
        let access = &mut split.access;
        let format_8 = &mut split.format_8;
        access.retired_names = state.retired_names.clone();
        format_8.users = state.users.clone();
        for (&id, session) in &state.sessions {
            access.owners.extend(Some(id).zip(session.owner));
            access
                .subjects
                .extend(Some(id).zip(session.opened_by.clone()));
            access.names.extend(Some(id).zip(session.name.clone()));
            access
                .credentials
                .extend(Some(id).zip(session.credential.clone()));
            format_8
                .envelope_keys
                .extend(Some(id).zip(session.envelope_key.clone()));
            split
                .awaited
                .extend((session.awaited != Clock(0)).then_some((id, session.awaited)));
        }
        for (&id, worker) in &state.workers {
            access.keys.extend(Some(id).zip(worker.key));
            access.contacts.extend(Some(id).zip(worker.contact));
            format_8.hosts.extend(Some(id).zip(worker.host.clone()));
            split.spares.extend(Some(id).zip(worker.spare_after_ms));
            split.terms.extend(Some(id).zip(worker.terms));
            split.servers.extend(Some(id).zip(worker.server.clone()));
        }
        split.session_fields = newer_fields(&state.sessions);
        split.worker_fields = newer_fields(&state.workers);
        split
    }

    fn join(self, state: &mut Directory) -> Option<()> {
        let Self {
            access, format_8, ..
        } = self;
        state.retired_names = access.retired_names;
        state.users = format_8.users;
        join!(
            state.sessions,
            access.owners => SessionField::Owner,
            access.subjects => SessionField::OpenedBy,
            access.names => SessionField::Name,
            access.credentials => SessionField::Credential,
            format_8.envelope_keys => SessionField::EnvelopeKey,
            self.awaited => SessionField::Awaited
        );
        join!(
            state.workers,
            access.keys => WorkerField::Key,
            access.contacts => WorkerField::Contact,
            format_8.hosts => WorkerField::Host,
            self.spares => WorkerField::SpareAfterMs,
            self.terms => WorkerField::Terms,
            self.servers => WorkerField::Server
        );
        set_fields(&mut state.sessions, self.session_fields)?;
        set_fields(&mut state.workers, self.worker_fields)
    }

    fn write_sections(&self, state: &Directory) -> io::Result<Vec<Section>> {
        let mut all = Vec::new();
        macro_rules! write {
            ($($tag:literal: $part:expr),*) => {$(
                if !$part.is_empty() {
                    let mut bytes = Vec::new();
                    codec::write_state(&$part, &mut bytes)?;
                    all.push(Section($tag, bytes));
                }
            )*};
        }
        sections!(write, state, self);
        Ok(all)
    }

    fn read_sections(&mut self, state: &mut Directory, all: Vec<Section>) -> io::Result<()> {
        if !all.is_sorted_by(|one, next| one.0 < next.0) {
            return Err(io::Error::other(
                "the sections of the directory are not ascending",
            ));
        }
        for Section(tag, bytes) in all {
            macro_rules! read {
                ($($tag:literal: $part:expr),*) => {
                    match tag {
                        $($tag => $part = codec::read_state(&bytes[..])?,)*
                        _ => return Err(io::Error::other(format!("the directory has the unknown section {tag}"))),
                    }
                };
            }
            sections!(read, state, self);
        }
        Ok(())
    }
}

/// It has only the parts that are in use, so older builds read it until the format rises.
impl Serialize for Directory {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let split = Split::of(self);
        let sections = split.write_sections(self).map_err(S::Error::custom)?;
        let flags = if !sections.is_empty() {
            HAS_ACCESS | HAS_FORMAT_8 | HAS_SECTIONS
        } else if split.format_8 != Format8::default() {
            HAS_ACCESS | HAS_FORMAT_8
        } else if split.access != Access::default() {
            HAS_ACCESS
        } else {
            0
        };
        let mut parts = to.serialize_tuple(4)?;
        parts.serialize_element(&Heads {
            region: RegionId(self.region.0 | flags),
            clock: self.clock,
            bindings: self.bindings,
            arrivals: self.arrivals,
            sessions: self.sessions.clone(),
            workers: self.workers.clone(),
            ended_boots: self.ended_boots.clone(),
            tombstones: self.tombstones.clone(),
            lost: self.lost.clone(),
        })?;
        if flags & HAS_ACCESS != 0 {
            parts.serialize_element(&split.access)?;
        }
        if flags & HAS_FORMAT_8 != 0 {
            parts.serialize_element(&split.format_8)?;
        }
        if flags & HAS_SECTIONS != 0 {
            parts.serialize_element(&sections)?;
        }
        parts.end()
    }
}

impl<'de> Deserialize<'de> for Directory {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_tuple(4, Parts)
    }
}

struct Parts;

impl<'de> Visitor<'de> for Parts {
    type Value = Directory;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a directory")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<Directory, A::Error> {
        let missing = || A::Error::custom("a part of the directory is missing or out of order");
        let heads: Heads = parts.next_element()?.ok_or_else(missing)?;
        let flags = heads.region.0 & (HAS_ACCESS | HAS_FORMAT_8 | HAS_SECTIONS);
        let mut state = Directory {
            clock: heads.clock,
            bindings: heads.bindings,
            arrivals: heads.arrivals,
            sessions: heads.sessions,
            workers: heads.workers,
            ended_boots: heads.ended_boots,
            tombstones: heads.tombstones,
            lost: heads.lost,
            ..Directory::new(RegionId(heads.region.0 & !flags))
        };
        let mut split = Split::default();
        if flags & HAS_ACCESS != 0 {
            split.access = parts.next_element()?.ok_or_else(missing)?;
        }
        if flags & HAS_FORMAT_8 != 0 {
            split.format_8 = parts.next_element()?.ok_or_else(missing)?;
        }
        if flags & HAS_SECTIONS != 0 {
            let sections = parts.next_element()?.ok_or_else(missing)?;
            split
                .read_sections(&mut state, sections)
                .map_err(A::Error::custom)?;
        }
        split.join(&mut state).ok_or_else(missing)?;
        state.indexes = Indexes::of(&state);
        Ok(state)
    }
}

impl Item<RequestId> for Arc<Session> {
    type Written<'a> = &'a Session;
    type Read = Session;

    fn written<'a>(_: &'a RequestId, value: &'a Self) -> &'a Session {
        value
    }

    fn item(read: Session) -> (RequestId, Self) {
        (read.id, Arc::new(read))
    }
}

impl Item<WorkerId> for Arc<Worker> {
    type Written<'a> = &'a Worker;
    type Read = Worker;

    fn written<'a>(_: &'a WorkerId, value: &'a Self) -> &'a Worker {
        value
    }

    fn item(read: Worker) -> (WorkerId, Self) {
        (read.id, Arc::new(read))
    }
}

/// Values that don't contain their keys are written as (key, value) pairs.
macro_rules! pairs {
    ($($key:ty => $value:ty),*) => {$(
        impl Item<$key> for $value {
            type Written<'a> = (&'a $key, &'a $value);
            type Read = ($key, $value);

            fn written<'a>(key: &'a $key, value: &'a Self) -> Self::Written<'a> {
                (key, value)
            }

            fn item(read: Self::Read) -> ($key, Self) {
                read
            }
        }
    )*};
}

pairs!(RequestId => Tombstone, WorkerId => Clock, RequestId => (UserId, u64), RequestId => UserId, UserId => UserQueue);
