//! Reads the TOML tables of a catalog file key by key, and collects all errors with their positions. No error repeats a value,
//! which may be a secret.

use super::split::{self, Piece};
use pontoon_proto::admin as pb;
use pontoon_proto::key;
use toml::Spanned;
use toml::de::{DeTable, DeValue};
use toml_writer::ToTomlKey as _;

/// The maximum number of errors in a response.
const ERRORS_MAX: usize = 100;

/// An error at a byte offset of the file.
#[derive(Debug)]
pub(super) struct Error {
    offset: usize,
    key: String,
    text: String,
    /// It depends on other keys of its table, which a piece of the file may lack.
    needs_context: bool,
}

impl Error {
    fn syntax(offset: usize, text: &str) -> Vec<Error> {
        vec![Error {
            offset,
            key: String::new(),
            text: text.to_owned(),
            needs_context: false,
        }]
    }
}

/// The position of a table and of its keys.
#[derive(Clone, Debug, Default)]
pub(super) struct Place {
    path: String,
    offset: usize,
    keys: Vec<(&'static str, usize)>,
}

impl Place {
    /// An error about one of its keys, or about the table itself if `key` is empty.
    pub(super) fn error(&self, key: &str, text: impl Into<String>) -> Error {
        let offset = self
            .keys
            .iter()
            .find(|(name, _)| *name == key)
            .map_or(self.offset, |(_, offset)| *offset);
        Error {
            offset,
            key: self.path_of(key),
            text: text.into(),
            needs_context: false,
        }
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.keys.iter().any(|(name, _)| *name == key)
    }

    fn path_of(&self, key: &str) -> String {
        match (self.path.as_str(), key) {
            (path, "") => path.to_owned(),
            ("", key) => short(key).to_toml_key(),
            (path, key) => format!("{path}.{}", short(key).to_toml_key()),
        }
    }
}

/// Truncates a key or text, which can be as long as the file. Each error has a copy of its table's path.
fn short(text: &str) -> &str {
    &text[..text.floor_char_boundary(300)]
}

/// The first errors in the order of the file, with their lines.
pub(super) fn located(file: &[u8], mut errors: Vec<Error>) -> Vec<pb::FileError> {
    errors.sort_by_key(|error| error.offset);
    let mut line = 1;
    let mut counted = 0;
    let first = errors.into_iter().take(ERRORS_MAX).map(|error| {
        let end = error.offset.min(file.len());
        line += file[counted..end]
            .iter()
            .filter(|byte| **byte == b'\n')
            .count() as u32;
        counted = end;
        let short = |text: &str| key::hide(&text[..text.floor_char_boundary(1_000)]);
        pb::FileError {
            line,
            key: short(&error.key),
            text: short(&error.text),
        }
    });
    first.collect()
}

/// Parses a file, and reads its top-level table.
pub(super) fn parse<T>(file: &[u8], read: impl Fn(&mut Table<'_>) -> T) -> Result<T, Vec<Error>> {
    let text = std::str::from_utf8(file).map_err(|error| {
        Error::syntax(
            error.valid_up_to(),
            "this is not UTF-8: save the file in that encoding",
        )
    })?;
    let check = |piece: Piece| {
        let mut errors = parse_whole(&piece.text, &read).err().unwrap_or_default();
        errors.retain(|error| !error.needs_context);
        for error in &mut errors {
            error.offset = piece.offset_in_file(error.offset);
        }
        if errors.is_empty() {
            Ok(())
        } else {
            Err(errors)
        }
    };
    if text.len() > split::PIECE {
        let unsplittable = |offset| {
            Error::syntax(
                offset,
                "this entry is too long or too deeply nested: check that this is a catalog file",
            )
        };
        split::check_each(text, check, unsplittable)?;
    }
    parse_whole(text, &read)
}

fn parse_whole<T>(text: &str, read: impl FnOnce(&mut Table<'_>) -> T) -> Result<T, Vec<Error>> {
    let root = DeTable::parse(text).map_err(|error| {
        Error::syntax(error.span().map_or(0, |span| span.start), error.message())
    })?;
    let mut errors = Vec::new();
    let value = Table::visit(root.get_ref(), Place::default(), &mut errors, read);
    if errors.is_empty() {
        Ok(value)
    } else {
        Err(errors)
    }
}

/// A table that is being read. Keys that are never requested are errors.
pub(super) struct Table<'a> {
    entries: &'a DeTable<'a>,
    /// Has the keys that were requested and exist.
    pub(super) place: Place,
    requested: Vec<&'static str>,
    errors: &'a mut Vec<Error>,
}

impl<'a> Table<'a> {
    fn visit<T>(
        entries: &'a DeTable<'a>,
        place: Place,
        errors: &'a mut Vec<Error>,
        read: impl FnOnce(&mut Table<'_>) -> T,
    ) -> T {
        let mut table = Table {
            entries,
            place,
            requested: Vec::new(),
            errors,
        };
        let value = read(&mut table);
        for key in entries
            .keys()
            .filter(|key| !table.requested.contains(&&**key.get_ref()))
        {
            let name = key.get_ref();
            let close = table
                .requested
                .iter()
                .find(|known| name.len() < 32 && strsim::osa_distance(name, known) <= 2);
            let is_number = name.starts_with(|first: char| first.is_ascii_digit());
            let text = match close {
                _ if is_number => "unknown key; put a name that contains a dot in quotes, as in `functions.\"llama-3.1\"`".to_owned(),
                Some(known) => format!("unknown key; did you mean `{known}`?"),
                None => format!("unknown key; valid keys: {}", table.requested.join(", ")),
            };
            table.errors.push(Error {
                offset: key.span().start,
                key: table.place.path_of(name),
                text,
                needs_context: false,
            });
        }
        value
    }

    fn entry(&mut self, key: &'static str) -> Option<&'a Spanned<DeValue<'a>>> {
        self.requested.push(key);
        let (name, value) = self
            .entries
            .iter()
            .find(|(name, _)| name.get_ref() == key)?;
        self.place.keys.push((key, name.span().start));
        Some(value)
    }

    /// Records that a key is missing, or conflicts with others.
    pub(super) fn fail(&mut self, key: &str, text: impl Into<String>) {
        let error = self.place.error(key, text);
        self.errors.push(Error {
            needs_context: true,
            ..error
        });
    }

    /// Records that a key has a value of the wrong type or range.
    fn reject(&mut self, key: &str, text: String) {
        self.errors.push(self.place.error(key, text));
    }

    /// The value of a key. If `read` rejects it, the error says that it must be `expected`.
    pub(super) fn get<T>(
        &mut self,
        key: &'static str,
        expected: &str,
        read: impl FnOnce(&DeValue<'_>) -> Option<T>,
    ) -> Option<T> {
        let value = read(self.entry(key)?.get_ref());
        if value.is_none() {
            self.reject(key, format!("must be {expected}"));
        }
        value
    }

    pub(super) fn string(&mut self, key: &'static str) -> Option<String> {
        self.get(key, "a string in quotes", |value| {
            value.as_str().map(str::to_owned)
        })
    }

    pub(super) fn boolean(&mut self, key: &'static str) -> Option<bool> {
        self.get(key, "true or false, without quotes", |value| {
            value.as_bool()
        })
    }

    pub(super) fn integer(&mut self, key: &'static str, least: u64, most: u64) -> Option<u64> {
        self.get(
            key,
            &format!("an integer from {least} to {most}"),
            |value| integer(value).filter(|number| (least..=most).contains(number)),
        )
    }

    /// A list of strings; empty if the key is missing.
    pub(super) fn strings(&mut self, key: &'static str) -> Vec<String> {
        self.get(key, "a list of strings, such as [\"a\", \"b\"]", strings)
            .unwrap_or_default()
    }

    /// Reads a nested table.
    pub(super) fn table<T>(
        &mut self,
        key: &'static str,
        read: impl FnOnce(&mut Table<'_>) -> T,
    ) -> Option<T> {
        let value = self.entry(key)?;
        let path = self.place.path_of(key);
        self.nested(value, path, value.span().start, read)
    }

    /// Reads each table of a table by its name.
    pub(super) fn named<T>(
        &mut self,
        key: &'static str,
        mut read: impl FnMut(&str, &mut Table<'_>) -> T,
    ) -> Vec<T> {
        let path = self.place.path_of(key);
        let entries = match self.entry(key).map(Spanned::get_ref) {
            None => return Vec::new(),
            Some(DeValue::Table(entries)) => entries,
            Some(_) => {
                self.reject(
                    key,
                    format!("must have a table for each name, as in [{path}.NAME]"),
                );
                return Vec::new();
            }
        };
        let mut entries: Vec<_> = entries.iter().collect();
        entries.sort_by_key(|(name, _)| name.span().start);
        let each = entries.into_iter().filter_map(|(name, value)| {
            let path = format!("{path}.{}", short(name.get_ref()).to_toml_key());
            self.nested(value, path, name.span().start, |table| {
                read(name.get_ref(), table)
            })
        });
        each.collect()
    }

    /// Reads each table of a list.
    pub(super) fn list<T>(
        &mut self,
        key: &'static str,
        mut read: impl FnMut(&mut Table<'_>) -> Option<T>,
    ) -> Vec<T> {
        let path = self.place.path_of(key);
        let items = match self.entry(key).map(Spanned::get_ref) {
            None => return Vec::new(),
            Some(DeValue::Array(items)) => items,
            Some(_) => {
                self.reject(key, format!("must be a list of tables, as in [[{path}]]"));
                return Vec::new();
            }
        };
        items
            .iter()
            .filter_map(|item| self.nested(item, path.clone(), item.span().start, &mut read)?)
            .collect()
    }

    fn nested<T>(
        &mut self,
        value: &Spanned<DeValue<'_>>,
        path: String,
        offset: usize,
        read: impl FnOnce(&mut Table<'_>) -> T,
    ) -> Option<T> {
        let place = Place {
            path,
            offset,
            keys: Vec::new(),
        };
        match value.get_ref() {
            DeValue::Table(entries) => Some(Table::visit(entries, place, self.errors, read)),
            _ => {
                self.errors.push(place.error("", "must be a table"));
                None
            }
        }
    }
}

pub(super) fn integer(value: &DeValue<'_>) -> Option<u64> {
    let integer = value.as_integer()?;
    u64::from_str_radix(integer.as_str(), integer.radix()).ok()
}

pub(super) fn strings(value: &DeValue<'_>) -> Option<Vec<String>> {
    value
        .as_array()?
        .iter()
        .map(|item| item.get_ref().as_str().map(str::to_owned))
        .collect()
}
