//! Looks up the location of an IP address in a city database in MMDB format (O-DNS-2). [`mod@file`] keeps that database current.

pub(super) mod file;
#[cfg(test)]
mod selection_tests;
#[cfg(test)]
pub(super) mod tests;

use crate::location::Location;
use maxminddb::{LookupResult, MaxMindDbError, Reader, WithinOptions};
use serde::Deserialize;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};

/// The number of networks among which a database must have one with coordinates. Other kinds have a million without any.
const SAMPLE_SIZE: usize = 10_000;

const GZIP_MAGIC: [u8; 2] = [0x1F, 0x8B];

/// A city database in memory.
#[derive(Debug)]
pub(super) struct Database {
    reader: Reader<Vec<u8>>,
    /// A lookup has failed. Verifying all of a file in advance would take many seconds.
    is_damaged: AtomicBool,
}

/// The reason why a file can't be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FileError {
    #[error("it does not exist")]
    Missing,
    #[error("it can't be read: {0}")]
    Unreadable(String),
    #[error("it is compressed with gzip")]
    Compressed,
    #[error("it is damaged, or is no MMDB file")]
    Damaged,
    #[error("it has no coordinates, and a city database is needed")]
    NoCoordinates,
}

/// The result of a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Located {
    /// `None` if the database doesn't know it.
    pub(super) location: Option<Location>,
    /// The number of bits of the address for which the result is valid.
    pub(super) scope: u8,
}

/// The part of a record that DB-IP's and MaxMind's city databases have in common.
#[derive(Deserialize)]
struct Record {
    location: Option<Coordinates>,
}

#[derive(Deserialize)]
struct Coordinates {
    latitude: Option<f64>,
    longitude: Option<f64>,
}

impl Database {
    pub(super) fn parse(bytes: Vec<u8>) -> Result<Self, FileError> {
        let is_compressed = bytes.starts_with(&GZIP_MAGIC);
        let reader = Reader::from_source(bytes).map_err(|_| {
            if is_compressed {
                FileError::Compressed
            } else {
                FileError::Damaged
            }
        })?;
        if !has_coordinates(&reader).map_err(|_| FileError::Damaged)? {
            return Err(FileError::NoCoordinates);
        }
        Ok(Self {
            reader,
            is_damaged: AtomicBool::new(false),
        })
    }

    pub(super) fn locate(&self, address: IpAddr) -> Located {
        let address = address.to_canonical();
        if address.is_ipv6() && self.reader.metadata().ip_version == 4 {
            return Located {
                location: None,
                scope: 0,
            };
        }
        self.lookup(address).unwrap_or_else(|_| {
            self.is_damaged.store(true, Ordering::Relaxed);
            Located {
                location: None,
                scope: if address.is_ipv4() { 32 } else { 128 },
            }
        })
    }

    fn lookup(&self, address: IpAddr) -> Result<Located, MaxMindDbError> {
        let result = self.reader.lookup(address)?;
        let network = result.network()?;
        // An IPv6 network can contain all of IPv4.
        let is_same_family = network.is_ipv4() == address.is_ipv4();
        Ok(Located {
            location: location_of(&result)?,
            scope: if is_same_family { network.prefix() } else { 0 },
        })
    }

    fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }
}

fn location_of(result: &LookupResult<'_, Vec<u8>>) -> Result<Option<Location>, MaxMindDbError> {
    let coordinates = result
        .decode::<Record>()?
        .and_then(|record| record.location);
    Ok(coordinates.and_then(|found| Location::new(found.latitude?, found.longitude?)))
}

fn has_coordinates(reader: &Reader<Vec<u8>>) -> Result<bool, MaxMindDbError> {
    // With the empty networks, the number of steps is limited even in a damaged tree.
    let networks = reader.networks(WithinOptions::default().include_networks_without_data())?;
    for network in networks.take(SAMPLE_SIZE) {
        let network = network?;
        match location_of(&network) {
            Ok(Some(_)) => return Ok(true),
            Ok(None) => {}
            // An intact record of another kind of database may have another type.
            Err(_) => _ = network.decode::<serde::de::IgnoredAny>()?,
        }
    }
    Ok(false)
}
