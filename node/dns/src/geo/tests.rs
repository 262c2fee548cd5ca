//! Tests lookups and reloads with small databases, which [`encode`] writes according to the MaxMind DB format specification 2.0.

use super::file::Watcher;
use super::{Database, FileError, Located};
use crate::location::Location;
use crate::settings::GeoFile;
use proptest::prelude::*;
use std::fs;
use std::net::IpAddr;

pub(crate) const FRANKFURT: [f64; 2] = [50.11, 8.68];
pub(crate) const VIRGINIA: [f64; 2] = [39.04, -77.49];
pub(crate) const TOKYO: [f64; 2] = [35.68, 139.69];

pub(crate) fn location([north, east]: [f64; 2]) -> Location {
    Location::new(north, east).unwrap()
}

/// A record of the search tree.
#[derive(Clone, Copy)]
enum Branch {
    Empty,
    Node(usize),
    Data(usize),
}

fn text(value: &str) -> Vec<u8> {
    [&[0x40 | value.len() as u8], value.as_bytes()].concat()
}

fn map(entries: &[(&str, Vec<u8>)]) -> Vec<u8> {
    let mut bytes = vec![0xE0 | entries.len() as u8];
    for (key, value) in entries {
        bytes.extend(text(key));
        bytes.extend(value);
    }
    bytes
}

/// An IPv6 database whose networks have their coordinates under `key`. The networks must not overlap.
fn encode(key: &str, networks: &[(&str, [f64; 2])]) -> Vec<u8> {
    let mut tree = vec![[Branch::Empty; 2]];
    let mut data = Vec::new();
    for (network, coordinates) in networks {
        let (address, length) = network.split_once('/').unwrap();
        let length: usize = length.parse().unwrap();
        let (bits, length) = match address.parse().unwrap() {
            IpAddr::V4(four) => (u128::from(four.to_bits()), 96 + length),
            IpAddr::V6(six) => (six.to_bits(), length),
        };
        let bit = |index: usize| (bits >> (127 - index) & 1) as usize;
        let mut node = 0;
        for index in 0..length - 1 {
            if let Branch::Node(next) = tree[node][bit(index)] {
                node = next;
            } else {
                tree[node][bit(index)] = Branch::Node(tree.len());
                node = tree.len();
                tree.push([Branch::Empty; 2]);
            }
        }
        tree[node][bit(length - 1)] = Branch::Data(data.len());
        let [north, east] = coordinates.map(|value| [&[0x68][..], &value.to_be_bytes()].concat());
        data.extend(map(&[(
            key,
            map(&[("latitude", north), ("longitude", east)]),
        )]));
    }
    let mut file = Vec::new();
    for branch in tree.iter().flatten() {
        let value = match branch {
            Branch::Empty => tree.len(),
            Branch::Node(node) => *node,
            Branch::Data(offset) => tree.len() + 16 + offset,
        };
        file.extend((value as u32).to_be_bytes());
    }
    file.extend([0; 16]);
    file.extend(data);
    file.extend(b"\xAB\xCD\xEFMaxMind.com");
    let short = |value: u8| vec![0xA1, value];
    let node_count = [&[0xC4][..], &(tree.len() as u32).to_be_bytes()].concat();
    file.extend(map(&[
        ("binary_format_major_version", short(2)),
        ("binary_format_minor_version", short(0)),
        ("build_epoch", vec![0x01, 0x02, 1]),
        ("database_type", text("Test-City")),
        ("description", map(&[("en", text("test"))])),
        ("ip_version", short(6)),
        ("languages", vec![0x00, 0x04]),
        ("node_count", node_count),
        ("record_size", short(32)),
    ]));
    file
}

pub(crate) fn database(networks: &[(&str, [f64; 2])]) -> Database {
    Database::parse(encode("location", networks)).unwrap()
}

#[test]
fn lookups_return_the_location_and_the_length_of_its_network() {
    let database = database(&[("192.0.2.0/25", TOKYO), ("2001:db8::/32", VIRGINIA)]);
    for (address, expected, scope) in [
        ("192.0.2.9", Some(TOKYO), 25),
        ("::ffff:192.0.2.9", Some(TOKYO), 25),
        ("192.0.2.200", None, 25),
        ("10.0.0.1", None, 1),
        ("2001:db8:5::", Some(VIRGINIA), 32),
        ("2001:db9::", None, 32),
    ] {
        let location = expected.map(location);
        let found = database.locate(address.parse().unwrap());
        assert_eq!(found, Located { location, scope }, "{address}");
    }
}

/// Proves O-DNS-2c.
#[test]
fn o_dns_2_changed_file_is_loaded_and_an_unusable_one_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("city.mmdb");
    let city = |place| encode("location", &[("10.0.0.0/8", place)]);
    let without_coordinates = encode("country", &[("10.0.0.0/8", TOKYO)]);
    for is_default in [true, false] {
        let path = path.clone();
        let mut watcher = Watcher::new(GeoFile {
            path: path.clone(),
            is_default,
        });
        let missing = (!is_default).then_some(FileError::Missing);
        for (content, expected, error) in [
            (None, None, missing.clone()),
            (Some(city(TOKYO)), Some(TOKYO), None),
            (
                Some(city(VIRGINIA)[..200].to_vec()),
                Some(TOKYO),
                Some(FileError::Damaged),
            ),
            (
                Some(vec![0x1F, 0x8B, 8]),
                Some(TOKYO),
                Some(FileError::Compressed),
            ),
            (
                Some(without_coordinates.clone()),
                Some(TOKYO),
                Some(FileError::NoCoordinates),
            ),
            (Some(city(VIRGINIA)), Some(VIRGINIA), None),
            (None, (!is_default).then_some(VIRGINIA), missing.clone()),
        ] {
            match content {
                Some(content) => fs::write(&path, content).unwrap(),
                None => drop(fs::remove_file(&path)),
            }
            watcher.check();
            let loaded = watcher.check();
            let database = loaded.database.as_ref();
            let found = database.and_then(|one| one.locate([10, 0, 0, 1].into()).location);
            assert_eq!((found, loaded.error()), (expected.map(location), error));
        }
    }
}

#[test]
fn damage_that_only_a_lookup_finds_is_recorded() {
    let mut file = encode(
        "location",
        &[("10.0.0.0/8", TOKYO), ("2001:db8::/32", VIRGINIA)],
    );
    let latitude = VIRGINIA[0].to_be_bytes();
    let offset = file.windows(8).position(|bytes| bytes == latitude).unwrap();
    file[offset - 1] = 0x63;
    let database = Database::parse(file).unwrap();
    assert!(!database.is_damaged());
    assert_eq!(
        database.locate("2001:db8::1".parse().unwrap()).location,
        None
    );
    assert!(database.is_damaged());
}

proptest! {
    #[test]
    fn any_damage_gives_an_error_or_a_valid_scope(
        changes in proptest::collection::vec(any::<(prop::sample::Index, u8)>(), 1..8),
    ) {
        let mut file = encode("location", &[("10.0.0.0/8", TOKYO), ("2001:db8::/32", VIRGINIA)]);
        for (index, byte) in changes {
            *index.get_mut(&mut file) = byte;
        }
        if let Ok(database) = Database::parse(file) {
            prop_assert!(database.locate([10, 0, 0, 1].into()).scope <= 32);
            prop_assert!(database.locate("2001:db8::1".parse().unwrap()).scope <= 128);
        }
    }
}
