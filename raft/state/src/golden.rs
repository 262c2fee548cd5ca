//! The golden files of the state machines, and checks for their enums.

use crate::codec::{self, Role};
use pontoon_testing::{Golden, GoldenFiles};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Debug;

pub(crate) const GOLDEN: GoldenFiles = GoldenFiles {
    package: env!("CARGO_MANIFEST_DIR"),
    prefixes: &["catalog-", "directory-", "field-"],
};

/// Checks all variants of an enum, in order, each in a frame of its own.
pub(crate) fn check_variants<T>(
    golden: &mut Golden,
    name: &str,
    role: Role,
    machine: u8,
    values: &[T],
) where
    T: PartialEq + Debug + Serialize + DeserializeOwned,
{
    assert_variant_order(values);
    check_first_variants(golden, name, role, machine, values);
}

/// The same for an enum that may have further variants.
pub(crate) fn check_first_variants<T>(
    golden: &mut Golden,
    name: &str,
    role: Role,
    machine: u8,
    values: &[T],
) where
    T: PartialEq + Debug + Serialize + DeserializeOwned,
{
    for (place, value) in values.iter().enumerate() {
        let said = format!("{value:?}");
        let end = said.find(|c: char| !c.is_alphanumeric());
        let variant = &said[..end.unwrap_or(said.len())];
        golden.value(
            &format!("{name}-{place:02}-{variant}"),
            value,
            |value| codec::frame(role, machine, 0, &codec::encode(value).unwrap()).unwrap(),
            |golden| {
                let (_, body) = codec::unframe(role, machine, golden).unwrap();
                codec::decode(&body).unwrap()
            },
        );
    }
}

/// Checks that `values` has all variants of an enum in declaration order. The codec writes a variant's index first.
pub(crate) fn assert_variant_order<T: Debug + Serialize + DeserializeOwned>(values: &[T]) {
    for (place, value) in values.iter().enumerate() {
        let bytes = codec::encode(value).unwrap();
        assert_eq!(bytes[..4], (place as u32).to_le_bytes(), "{value:?}");
    }
    let next = (values.len() as u32).to_le_bytes();
    let error = codec::decode::<T>(&next).map(|_| ()).unwrap_err();
    let all = format!("0 <= i < {}", values.len());
    assert!(
        error.to_string().contains(&all),
        "there is a variant behind {:?} that nobody pins: {error}",
        values.last()
    );
}

#[test]
fn every_golden_file_has_a_known_prefix() {
    assert_eq!(GOLDEN.unknown(), [].into());
}
