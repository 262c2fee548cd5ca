//! Records that can gain optional fields, although bincode is positional.
//!
//! A record has a *head*, whose encoding is fixed, and optional fields. Each field that a command can set is a variant of the record's
//! field enum. The variant's index is its tag, so a build that doesn't know a field fails to decode it, and never applies it. Defaults
//! are not stored, so a new field changes no existing snapshot or state hash.
//!
//! To add a field, append it to the record's `optional` block, with the first format that has it.

use crate::format::WHOLE_RECORDS_FORMAT;
use imbl::OrdMap;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt::Debug;
use std::sync::Arc;

/// A struct that was declared with `record!`. Serializing it gives only its head; see [`Whole`].
pub trait Record: Clone + Serialize + DeserializeOwned {
    /// One field with its value.
    type Field: Field;

    /// Sets a field.
    fn set(&mut self, field: Self::Field);

    /// Whether a field has this value.
    fn has(&self, field: &Self::Field) -> bool;

    /// The fields that differ from `base`, in the order of their declaration.
    fn changes_from(&self, base: &Self) -> Vec<Self::Field>;

    /// The optional fields that are set, and that `format` or a later one has added.
    fn fields_since(&self, format: u16) -> Vec<Self::Field>;

    /// The fields that are set, and that no format up to 13 has a place for.
    fn newer_fields(&self) -> Vec<Self::Field> {
        self.fields_since(WHOLE_RECORDS_FORMAT)
    }

    /// A copy without the optional fields.
    fn head(&self) -> Self;

    /// This record with these fields.
    #[must_use]
    fn with(mut self, fields: impl IntoIterator<Item = Self::Field>) -> Self {
        fields.into_iter().for_each(|field| self.set(field));
        self
    }
}

/// A field of a [`Record`], with its value.
pub trait Field: Clone + Debug + Serialize + DeserializeOwned {
    /// Its name in the struct.
    fn name(&self) -> &'static str;

    /// The first format that has it.
    fn since(&self) -> u16;
}

/// Serializes a record with its optional fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Whole<T>(pub T);

impl<T: Record> Serialize for Whole<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        (&self.0, self.0.fields_since(0)).serialize(to)
    }
}

impl<'de, T: Record> Deserialize<'de> for Whole<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let (head, fields) = <(T, Vec<T::Field>)>::deserialize(from)?;
        Ok(Self(head.with(fields)))
    }
}

/// The fields of these records that format 14 or a later one has added, for a snapshot.
pub(crate) fn newer_fields<K: Ord + Clone, T: Record>(
    records: &OrdMap<K, Arc<T>>,
) -> Vec<(K, T::Field)> {
    let mut all = Vec::new();
    for (id, record) in records {
        let fields = record.newer_fields().into_iter();
        all.extend(fields.map(|field| (id.clone(), field)));
    }
    all
}

/// Moves the fields of a snapshot into their records. `None` if one has no record.
pub(crate) fn set_fields<K: Ord + Clone, T: Record>(
    records: &mut OrdMap<K, Arc<T>>,
    fields: impl IntoIterator<Item = (K, T::Field)>,
) -> Option<()> {
    for (id, field) in fields {
        Arc::make_mut(records.get_mut(&id)?).set(field);
    }
    Some(())
}

/// Declares a [`Record`] and its [`Field`] enum. The order of the fields is part of the stored format: append, never insert.
macro_rules! record {
    (
        $(#[$doc:meta])*
        pub struct $record:ident: $field:ident {
            $($(#[$head_doc:meta])* $head:ident: $head_type:ty $(=> $head_variant:ident)?,)*
        } optional {
            $($(#[$optional_doc:meta])* $name:ident: $type:ty => $variant:ident($since:expr),)*
        }
    ) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        pub struct $record {
            $($(#[$head_doc])* pub $head: $head_type,)*
            $($(#[$optional_doc])* #[serde(skip)] pub $name: $type,)*
        }

        #[doc = concat!("A field of a [`", stringify!($record), "`], with its value.")]
        #[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum $field {
            $($(#[doc = stringify!($head)] $head_variant($head_type),)?)*
            $(#[doc = stringify!($name)] $variant($type),)*
        }

        impl $record {
            /// A record without optional fields.
            pub fn of(($($head,)*): ($($head_type,)*)) -> Self {
                Self {
                    $($head,)*
                    $($name: Default::default(),)*
                }
            }
        }

        impl $crate::record::Field for $field {
            fn name(&self) -> &'static str {
                match self {
                    $($(Self::$head_variant(_) => stringify!($head),)?)*
                    $(Self::$variant(_) => stringify!($name),)*
                }
            }

            fn since(&self) -> u16 {
                match self {
                    $($(Self::$head_variant(_) => 1,)?)*
                    $(Self::$variant(_) => $since,)*
                }
            }
        }

        impl $crate::record::Record for $record {
            type Field = $field;

            fn set(&mut self, field: $field) {
                match field {
                    $($($field::$head_variant(value) => self.$head = value,)?)*
                    $($field::$variant(value) => self.$name = value,)*
                }
            }

            fn has(&self, field: &$field) -> bool {
                match field {
                    $($($field::$head_variant(value) => self.$head == *value,)?)*
                    $($field::$variant(value) => self.$name == *value,)*
                }
            }

            fn changes_from(&self, base: &Self) -> Vec<$field> {
                let mut fields = vec![
                    $($($field::$head_variant(self.$head.clone()),)?)*
                    $($field::$variant(self.$name.clone()),)*
                ];
                fields.retain(|field| !base.has(field));
                fields
            }

            fn fields_since(&self, format: u16) -> Vec<$field> {
                let mut fields = Vec::new();
                $(if $since >= format && self.$name != <$type>::default() {
                    fields.push($field::$variant(self.$name.clone()));
                })*
                fields
            }

            fn head(&self) -> Self {
                Self::of(($(self.$head.clone(),)*))
            }
        }
    };
}

pub(crate) use record;
