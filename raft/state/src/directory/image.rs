//! The serialized form of a directory, for snapshots and the state hash: its records in key order, without indexes.
//!
//! Each map is written as a sequence, and keys that a record already contains are not repeated: a bound session takes 183
//! bytes. Reading inserts one record at a time, so the state is never copied as a whole. It rejects keys that are not
//! ascending, so each state has exactly one encoding.
//!
//! Spare bits of the region number mark the optional parts, and only one bit is left. So every new part is a section: a `u16` tag, a
//! length, and the part's bytes. Tags ascend, empty parts are omitted, and an unknown tag is an error.

use super::access::Access;
use super::command::{Credential, EnvelopeKey, Owner, SidecarHost, UserId};
use super::contact::Contact;
use super::names::Scoped;
use super::records::{self, Item};
use super::session::Session;
use super::users::{UserQueue, Users};
use super::worker::Worker;
use super::{Directory, EndedBoots, Tombstone};
use crate::codec;
use crate::machine::Clock;
use crate::maps::SortedMap;
use imbl::OrdMap;
use pontoon_proto::id::{FunctionId, KeyId, NodeId, RegionId, RequestId, WorkerId};
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::io;
use std::sync::Arc;

/// A directory without its indexes.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Image {
    pub(super) region: RegionId,
    pub(super) clock: Clock,
    pub(super) bindings: u64,
    pub(super) arrivals: u64,
    #[serde(with = "records")]
    pub(super) sessions: OrdMap<RequestId, Arc<Session>>,
    #[serde(with = "records")]
    pub(super) workers: OrdMap<WorkerId, Arc<Worker>>,
    pub(super) ended_boots: SortedMap<NodeId, EndedBoots>,
    #[serde(with = "records")]
    pub(super) tombstones: OrdMap<RequestId, Tombstone>,
    #[serde(with = "records")]
    pub(super) lost: OrdMap<WorkerId, Clock>,
    /// [`Stored`] writes it after the rest.
    #[serde(skip)]
    pub(super) access: Access,
}

/// Set in the stored region number if [`Access`] follows the image. Region numbers have 12 bits.
const HAS_ACCESS: u16 = 1 << 15;

/// Also set if the parts of [`Format8`] follow that.
const HAS_FORMAT_8: u16 = 1 << 14;

/// Also set if a list of [`Section`]s follows that.
const HAS_SECTIONS: u16 = 1 << 13;

/// The tag of [`super::ranking::Rankings`].
const RANKINGS: u16 = 1;

/// The tag of [`super::claims::Claims`].
const CLAIMS: u16 = 2;

/// The tag of the spare workers.
const SPARES: u16 = 3;

/// The tag of the workers' [`super::command::Terms`].
const TERMS: u16 = 4;

/// The tag of the sessions whose clients are awaited.
const AWAITED: u16 = 5;

/// The tag of [`super::recycle::Restarts`].
const RESTARTS: u16 = 6;

/// The tag of the addresses of the workers' servers.
const SERVERS: u16 = 7;

#[derive(Serialize, Deserialize)]
struct Section(u16, #[serde(with = "serde_bytes")] Vec<u8>);

fn write_sections(access: &Access) -> io::Result<Vec<Section>> {
    fn section(tag: u16, part: &impl Serialize) -> io::Result<Section> {
        let mut bytes = Vec::new();
        codec::write_state(part, &mut bytes)?;
        Ok(Section(tag, bytes))
    }
    let sections = [
        (!access.rankings.is_empty()).then(|| section(RANKINGS, &access.rankings)),
        (!access.claims.is_empty()).then(|| section(CLAIMS, &access.claims)),
        (!access.spares.is_empty()).then(|| section(SPARES, &access.spares)),
        (!access.terms.is_empty()).then(|| section(TERMS, &access.terms)),
        (!access.awaited.is_empty()).then(|| section(AWAITED, &access.awaited)),
        (!access.restarts.is_empty()).then(|| section(RESTARTS, &access.restarts)),
        (!access.servers.is_empty()).then(|| section(SERVERS, &access.servers)),
    ];
    sections.into_iter().flatten().collect()
}

fn read_sections(sections: Vec<Section>, access: &mut Access) -> io::Result<()> {
    if !sections.is_sorted_by(|one, next| one.0 < next.0) {
        return Err(io::Error::other(
            "the sections of the directory are not ascending",
        ));
    }
    for Section(tag, bytes) in sections {
        match tag {
            RANKINGS => access.rankings = codec::read_state(&bytes[..])?,
            SPARES => access.spares = codec::read_state(&bytes[..])?,
            CLAIMS => access.claims = codec::read_state(&bytes[..])?,
            TERMS => access.terms = codec::read_state(&bytes[..])?,
            AWAITED => access.awaited = codec::read_state(&bytes[..])?,
            RESTARTS => access.restarts = codec::read_state(&bytes[..])?,
            SERVERS => access.servers = codec::read_state(&bytes[..])?,
            _ => {
                return Err(io::Error::other(format!(
                    "the directory has the unknown section {tag}"
                )));
            }
        }
    }
    Ok(())
}

#[derive(Serialize, Deserialize)]
struct Format8(
    #[serde(with = "records")] OrdMap<RequestId, EnvelopeKey>,
    Users,
    #[serde(with = "records")] OrdMap<WorkerId, SidecarHost>,
);

/// The stored form of a directory. It has only the parts that are in use, so older builds read it until the format rises.
pub(super) struct Stored(Image);

impl Serialize for Stored {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let image = &self.0;
        if image.access == Access::default() {
            return image.serialize(to);
        }
        let marked = |flags| Image {
            region: RegionId(image.region.0 | flags),
            ..image.clone()
        };
        let Access {
            envelope_keys,
            users,
            hosts,
            ..
        } = &image.access;
        let sections = write_sections(&image.access).map_err(serde::ser::Error::custom)?;
        if sections.is_empty()
            && envelope_keys.is_empty()
            && hosts.is_empty()
            && *users == Users::default()
        {
            return (marked(HAS_ACCESS), &image.access).serialize(to);
        }
        let newer = Format8(envelope_keys.clone(), users.clone(), hosts.clone());
        if sections.is_empty() {
            return (marked(HAS_ACCESS | HAS_FORMAT_8), &image.access, newer).serialize(to);
        }
        (
            marked(HAS_ACCESS | HAS_FORMAT_8 | HAS_SECTIONS),
            &image.access,
            newer,
            sections,
        )
            .serialize(to)
    }
}

impl<'de> Deserialize<'de> for Stored {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Stored, D::Error> {
        from.deserialize_tuple(4, Parts)
    }
}

struct Parts;

impl<'de> Visitor<'de> for Parts {
    type Value = Stored;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a directory")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<Stored, A::Error> {
        let missing = || A::Error::custom("a part of the directory is missing");
        let mut image: Image = parts.next_element()?.ok_or_else(missing)?;
        if image.region.0 & HAS_ACCESS != 0 {
            image.region.0 &= !HAS_ACCESS;
            image.access = parts.next_element()?.ok_or_else(missing)?;
        }
        if image.region.0 & HAS_FORMAT_8 != 0 {
            image.region.0 &= !HAS_FORMAT_8;
            Format8(
                image.access.envelope_keys,
                image.access.users,
                image.access.hosts,
            ) = parts.next_element()?.ok_or_else(missing)?;
        }
        if image.region.0 & HAS_SECTIONS != 0 {
            image.region.0 &= !HAS_SECTIONS;
            let sections = parts.next_element()?.ok_or_else(missing)?;
            read_sections(sections, &mut image.access).map_err(A::Error::custom)?;
        }
        Ok(Stored(image))
    }
}

impl From<Directory> for Stored {
    fn from(from: Directory) -> Stored {
        Stored(from.into())
    }
}

impl From<Stored> for Directory {
    fn from(from: Stored) -> Directory {
        from.0.into()
    }
}

impl From<Directory> for Image {
    fn from(from: Directory) -> Image {
        let Directory {
            region,
            clock,
            bindings,
            arrivals,
            sessions,
            workers,
            ended_boots,
            tombstones,
            lost,
            access,
            indexes: _,
            format: _,
            entry: _,
        } = from;
        Image {
            region,
            clock,
            bindings,
            arrivals,
            sessions,
            workers,
            ended_boots,
            tombstones,
            lost,
            access,
        }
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

pairs!(RequestId => Tombstone, RequestId => Owner, WorkerId => Clock, WorkerId => KeyId, WorkerId => Contact);
pairs!(RequestId => Scoped, RequestId => Credential, RequestId => EnvelopeKey, FunctionId => u64);
pairs!(RequestId => (UserId, u64), RequestId => UserId, UserId => UserQueue, WorkerId => SidecarHost);
