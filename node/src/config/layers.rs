//! Merges the configuration file, environment variables and flags, and tracks the origin of each value.
//!
//! `PONTOON__LISTEN__CLIENT=127.0.0.1:1` in the environment sets `listen.client`, and so does the flag
//! `--set listen.client=127.0.0.1:1`. A value is parsed as TOML, or taken as a plain string if that fails. Lists of
//! tables (`cluster.members`) come from the file only.

use super::raw::Raw;
use super::{ConfigError, bad};
use std::collections::BTreeMap;
use std::fmt;
use toml::de::{DeTable, DeValue};
use toml::{Table, Value};

/// The environment's prefix; parts of a key are joined by two underscores.
pub const PREFIX: &str = "PONTOON__";

/// Where a value came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The file.
    File(String),
    /// An environment variable.
    Environment(String),
    /// A flag, by its name.
    Flag(&'static str),
    /// The default: it is set nowhere.
    Default,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::File(path) => write!(f, "file {path}"),
            Origin::Environment(name) => write!(f, "environment {name}"),
            Origin::Flag(name) => write!(f, "flag {name}"),
            Origin::Default => f.write_str("default"),
        }
    }
}

/// The prefix of the CLI's own variables, which is also [`PREFIX`] mistyped with one underscore.
const SHORT_PREFIX: &str = "PONTOON_";

/// The merged layers.
#[derive(Clone, Debug)]
pub struct Layers {
    table: Table,
    origins: BTreeMap<String, Origin>,
    /// The file's path and text, for line numbers in errors.
    path: String,
    text: String,
    /// Variables with only the short prefix. They set nothing, but are checked for typos.
    others: Vec<(String, String)>,
}

impl Layers {
    /// Merges the file's text, the environment and the flags; the later one wins.
    pub fn new(
        path: &str,
        text: &str,
        environment: &[(String, String)],
        flags: &[String],
    ) -> Result<Layers, ConfigError> {
        let table: Table = toml::from_str(text).map_err(|error| {
            let line = error.span().map_or(1, |span| line(text, span.start));
            let why = error.message().replace('\n', ", ");
            ConfigError(format!("{path}, line {line}, is not valid TOML: {why}"))
        })?;
        let mut origins = BTreeMap::new();
        leaves("", &table, &mut |key, _| {
            origins.insert(key.into(), Origin::File(path.into()));
        });
        let mut layers = Layers {
            table,
            origins,
            path: path.into(),
            text: text.into(),
            others: environment.to_vec(),
        };
        let others = |name: &str| name.starts_with(SHORT_PREFIX) && !name.starts_with(PREFIX);
        layers.others.retain(|(name, _)| others(name));
        let mut variables: Vec<_> = environment
            .iter()
            .filter_map(|(name, value)| Some((name, name.strip_prefix(PREFIX)?, value)))
            .collect();
        variables.sort();
        for (name, key, value) in variables {
            let key = key.to_ascii_lowercase().replace("__", ".");
            layers.set(&key, value, Origin::Environment(name.clone()))?;
        }
        for flag in flags {
            let Some((key, value)) = flag.split_once('=') else {
                return bad(format!("--set {flag}: expected KEY=VALUE"));
            };
            layers.set(key.trim(), value, Origin::Flag("--set"))?;
        }
        Ok(layers)
    }

    /// Sets a key from a dedicated flag, which overrides all other layers.
    pub fn flag(&mut self, key: &str, value: &str, name: &'static str) -> Result<(), ConfigError> {
        self.set(key, value, Origin::Flag(name))
    }

    /// The value of a dotted key, if any layer sets it.
    pub fn value(&self, key: &str) -> Option<&Value> {
        let mut parts = key.split('.');
        let first = self.table.get(parts.next()?)?;
        parts.try_fold(first, Value::get)
    }

    fn set(&mut self, key: &str, value: &str, origin: Origin) -> Result<(), ConfigError> {
        let value = value
            .parse::<Value>()
            .unwrap_or_else(|_| Value::String(value.into()));
        let parts: Vec<&str> = key.split('.').collect();
        let Some((last, path)) = parts.split_last() else {
            return bad(format!("{origin}: the key is empty"));
        };
        let mut table = &mut self.table;
        for part in path {
            let next = table
                .entry(*part)
                .or_insert_with(|| Value::Table(Table::new()));
            match next {
                Value::Table(inner) => table = inner,
                _ => {
                    return bad(format!(
                        "{origin}: there is no key {key}, because {part} is a value and not a table"
                    ));
                }
            }
        }
        if let Value::Table(inner) = &value {
            leaves(key, inner, &mut |key, _| {
                self.origins.insert(key.into(), origin.clone());
            });
        }
        table.insert((*last).into(), value);
        self.origins.insert(key.into(), origin);
        Ok(())
    }

    /// The merged configuration.
    ///
    /// # Errors
    /// If a key is unknown, missing or invalid. The error names the key and where it was set.
    pub fn raw(&self) -> Result<Raw, ConfigError> {
        let raw = self.deserialize().map_err(|error| self.explain(&error))?;
        self.check_underscores(&raw)?;
        Ok(raw)
    }

    fn explain(&self, error: &toml::de::Error) -> ConfigError {
        let cause = error.message();
        let table = table_of(error);
        let quoted = cause.split('`').nth(1);
        let key = match quoted {
            Some(field) if cause.starts_with("unknown field") => join(&table, field),
            Some(field) if cause.starts_with("missing field") => {
                let key = join(&table, field);
                return ConfigError(format!("{key} is required, but not set"));
            }
            _ => table,
        };
        // If the file alone has the same error, that one includes a position.
        let alone = toml::from_str::<Raw>(&self.text).err();
        let alone = alone.filter(|alone| alone.message() == cause);
        let line = alone.and_then(|alone| Some(line(&self.text, alone.span()?.start)));
        let cause = in_toml_terms(cause);
        ConfigError(format!("{key}{}: {cause}", self.place(&key, line)))
    }

    /// Rejects a typo such as `PONTOON_LISTEN_CLIENT`, unless `listen.client` has that value anyway. Top-level keys are
    /// exempt, because `PONTOON_REGION` may be meant for another program.
    fn check_underscores(&self, raw: &Raw) -> Result<(), ConfigError> {
        let in_force = table(raw)?;
        let tables = in_force.iter().filter(|(_, value)| value.is_table());
        let tables: Vec<&String> = tables.map(|(key, _)| key).collect();
        for (name, value) in &self.others {
            let word = name[SHORT_PREFIX.len()..].to_ascii_lowercase();
            for part in &tables {
                let Some(key) = word
                    .strip_prefix(part.as_str())
                    .and_then(|rest| rest.strip_prefix('_'))
                else {
                    continue;
                };
                let mut with = self.clone();
                with.set(&join(part, key), value, Origin::Environment(name.clone()))?;
                let is_same = match with.deserialize() {
                    Ok(raw) => table(&raw)? == in_force,
                    Err(error) => error.message().starts_with("unknown field"),
                };
                if !is_same {
                    let right = format!("{PREFIX}{part}__{key}").to_ascii_uppercase();
                    return bad(format!(
                        "environment variable {name} has no effect: use {right}, with two underscores, or remove it"
                    ));
                }
            }
        }
        Ok(())
    }

    fn deserialize(&self) -> Result<Raw, toml::de::Error> {
        serde::Deserialize::deserialize(Value::Table(self.table.clone()))
    }

    /// Adds the key's origin to an error message that starts with a key.
    pub fn locate(&self, error: ConfigError) -> ConfigError {
        let is_key =
            |character: char| character.is_ascii_alphanumeric() || "._[]".contains(character);
        let end = error.0.find(|character| !is_key(character));
        let (key, rest) = error.0.split_at(end.unwrap_or(error.0.len()));
        let place = self.place(key, self.lines().get(key).copied());
        ConfigError(format!("{key}{place}{rest}"))
    }

    /// A key's origin in parentheses, with `line` if it is in the file. Empty if the key is not set.
    fn place(&self, key: &str, line: Option<usize>) -> String {
        match (self.origins.get(key), line) {
            (None | Some(Origin::File(_)), Some(line)) => {
                format!(" ({}, line {line})", Origin::File(self.path.clone()))
            }
            (Some(origin), _) => format!(" ({origin})"),
            (None, None) => String::new(),
        }
    }

    /// The line of each key of the file; tables in a list are `key[0]` and so on.
    fn lines(&self) -> BTreeMap<String, usize> {
        let mut found = BTreeMap::new();
        if let Ok(table) = DeTable::parse(&self.text) {
            add_lines("", table.get_ref(), &self.text, &mut found);
        }
        found
    }

    /// Every effective value with its origin, one per line, sorted by key.
    pub fn print(&self) -> Result<String, ConfigError> {
        let effective = table(&self.raw()?)?;
        let mut lines = Vec::new();
        leaves("", &effective, &mut |key, value| {
            let origin = self.origins.get(key).unwrap_or(&Origin::Default);
            lines.push(format!("{key} = {value}  # {origin}"));
        });
        lines.sort();
        Ok(lines.join("\n"))
    }
}

/// Replaces the Rust types in an error of serde with what the file must contain.
fn in_toml_terms(cause: &str) -> String {
    if cause == "invalid socket address syntax" {
        return "expected an IP address and a port, such as 10.0.0.1:10081; host names are not allowed here".into();
    }
    if let Some(rest) = cause.strip_prefix("unknown variant") {
        return format!("unknown value{rest}");
    }
    let Some((found, expected)) = cause.rsplit_once(", expected ") else {
        return cause.into();
    };
    let expected = match expected {
        "u16" => "an integer from 0 to 65535",
        "u32" => "an integer from 0 to 4294967295",
        "u64" | "usize" => "a non-negative integer",
        "f64" => "a number",
        "a boolean" => "true or false",
        "a sequence" => "an array",
        "path string" => "a path in quotes",
        "socket address" => "an IP address and a port in quotes",
        "string only" => "a string",
        other if other == "a map" || other.starts_with("struct ") => "a table",
        other => other,
    };
    let found = match found {
        "invalid type: sequence" => "invalid type: array",
        "invalid type: map" => "invalid type: table",
        "invalid type: unit variant" => "invalid type",
        other => other,
    };
    format!("{found}, expected {expected}")
}

fn table(raw: &Raw) -> Result<Table, ConfigError> {
    Table::try_from(raw)
        .map_err(|error| ConfigError(format!("cannot print the configuration: {error}")))
}

fn leaves(prefix: &str, table: &Table, each: &mut impl FnMut(&str, &Value)) {
    for (key, value) in table {
        let path = join(prefix, key);
        match value {
            Value::Table(inner) => leaves(&path, inner, each),
            _ => each(&path, value),
        }
    }
}

fn add_lines(prefix: &str, table: &DeTable<'_>, text: &str, found: &mut BTreeMap<String, usize>) {
    for (key, value) in table {
        let path = join(prefix, key.get_ref());
        found.insert(path.clone(), line(text, key.span().start));
        match value.get_ref() {
            DeValue::Table(inner) => add_lines(&path, inner, text, found),
            DeValue::Array(list) => {
                for (index, value) in list.iter().enumerate() {
                    found.insert(format!("{path}[{index}]"), line(text, value.span().start));
                }
            }
            _ => {}
        }
    }
}

/// The line number of byte offset `at`.
fn line(text: &str, at: usize) -> usize {
    let before = text.bytes().take(at);
    before.filter(|byte| *byte == b'\n').count() + 1
}

fn join(table: &str, key: &str) -> String {
    match table {
        "" => key.into(),
        table => format!("{table}.{key}"),
    }
}

/// The dotted key that an error refers to. The `toml` crate exposes it only in the last line of the message.
fn table_of(error: &toml::de::Error) -> String {
    let text = error.to_string();
    let last = text
        .lines()
        .last()
        .and_then(|line| line.strip_prefix("in `"));
    last.map_or(String::new(), |key| key.trim_end_matches('`').into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "name = \"a\"\nregion = \"r\"\ndata_dir = \"/d\"\n[cluster]\nname = \"c\"\n\
                        join_token_file = \"/t\"\nmembers = []\n";

    /// Proves O-CFG-1.
    #[test]
    fn flags_win_over_the_environment_and_that_over_the_file() {
        let environment = [
            ("PONTOON__NAME".to_owned(), "b".to_owned()),
            (
                "PONTOON__LISTEN__CLIENT".to_owned(),
                "127.0.0.1:1".to_owned(),
            ),
            ("HOME".to_owned(), "/root".to_owned()),
        ];
        let flags = [
            "name=c".to_owned(),
            "cluster.node_lost_after_ms=9000".to_owned(),
            "dns_service.prefixes={ \"10.0.0.0/8\" = \"r\" }".to_owned(),
        ];
        let layers = Layers::new("f", FILE, &environment, &flags).unwrap();
        let raw = layers.raw().unwrap();
        assert_eq!((raw.name.as_str(), raw.listen.client.port()), ("c", 1));
        assert_eq!(raw.cluster.node_lost_after_ms, 9000);
        let printed = layers.print().unwrap();
        for line in [
            "name = \"c\"  # flag --set",
            "listen.client = \"127.0.0.1:1\"  # environment PONTOON__LISTEN__CLIENT",
            "region = \"r\"  # file f",
            "insecure = false  # default",
            "dns_service.prefixes.10.0.0.0/8 = \"r\"  # flag --set",
        ] {
            assert!(
                printed.lines().any(|printed| printed == line),
                "{line} in\n{printed}"
            );
        }
    }

    /// The error after replacing `from` with `to` in the file, and applying `flags`.
    fn refused(from: &str, to: &str, flags: &[&str]) -> String {
        let flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let layers = Layers::new("f", &FILE.replace(from, to), &[], &flags);
        layers.and_then(|layers| layers.raw()).unwrap_err().0
    }

    #[test]
    fn o_cfg_1_an_error_names_key_file_and_line() {
        let member = "[[cluster.members]]\nname = \"a\"\nregion = \"r\"\n";
        let members = format!("{member}peer = \"a:1\"\n{member}peeer = \"b:1\"\n");
        for (from, to, wanted) in [
            (
                "members = []",
                "members = []\n[listen]\nclient = \"localhost:1\"",
                "listen.client (file f, line 9): expected an IP address and a port",
            ),
            (
                "members",
                "survive = \"REGION\"\nmembers",
                "cluster.survive (file f, line 7): unknown value `REGION`, expected `region` or `zone`",
            ),
            ("\"c\"", "7", "cluster.name (file f, line 5): invalid type"),
            (
                "members = []\n",
                &members,
                "cluster.members.peeer (file f, line 14): unknown field",
            ),
            ("name = \"c\"\n", "", "cluster.name is required"),
            ("\"c\"", "c", "f, line 5, is not valid TOML: "),
            (
                "[cluster]",
                "[clutser]",
                "clutser (file f, line 4): unknown field",
            ),
        ] {
            let said = refused(from, to, &[]);
            assert!(said.starts_with(wanted), "{said}");
            assert_eq!(said.lines().count(), 1, "{said}");
        }
        let said = refused("", "", &["cluster.node_lost_after_ms=soon"]);
        assert!(said.ends_with("expected a non-negative integer"), "{said}");
        let said = refused("", "", &["listen.client=x"]);
        assert!(
            said.starts_with("listen.client (flag --set): expected an IP address"),
            "{said}"
        );
    }

    #[test]
    fn o_cfg_1_single_underscore_variable_is_rejected_unless_redundant() {
        let with = |name: &str, value: &str| {
            let environment = [(name.to_owned(), value.to_owned())];
            Layers::new("f", FILE, &environment, &[]).and_then(|layers| layers.raw())
        };
        for (name, value, right) in [
            (
                "PONTOON_LISTEN_CLIENT",
                "10.0.0.1:1",
                "PONTOON__LISTEN__CLIENT",
            ),
            (
                "PONTOON_LISTEN_CLIENT",
                "nonsense",
                "PONTOON__LISTEN__CLIENT",
            ),
            ("PONTOON_TLS_CA_FILE", "/ca", "PONTOON__TLS__CA_FILE"),
            (
                "PONTOON_DNS_SERVICE_ZONE",
                "z",
                "PONTOON__DNS_SERVICE__ZONE",
            ),
        ] {
            let error = with(name, value).unwrap_err();
            assert!(error.0.contains(name) && error.0.contains(right), "{error}");
        }
        for (name, value) in [
            ("PONTOON_CLUSTER_NAME", "c"),
            ("PONTOON_DNS", "127.0.0.1:53"),
            ("PONTOON_DNS_SERVICE_HOST", "10.0.0.1"),
            ("PONTOON_CA_FILE", "/ca"),
            ("PONTOON_REGION", "elsewhere"),
        ] {
            assert_eq!(
                with(name, value).map(|raw| raw.region),
                Ok("r".into()),
                "{name}"
            );
        }
    }

    #[test]
    fn o_cfg_1_validation_errors_get_their_origin() {
        let text = FILE.replace("members = []", "[[cluster.members]]\nname = \"a\"");
        let layers = Layers::new("f", &text, &[], &["region=s".into()]).unwrap();
        for (said, wanted) in [
            (
                "cluster.name is \"c\"",
                "cluster.name (file f, line 5) is \"c\"",
            ),
            ("region is \"s\"", "region (flag --set) is \"s\""),
            (
                "cluster.members[0]: peer",
                "cluster.members[0] (file f, line 7): peer",
            ),
            ("tls.ca_file: cannot read", "tls.ca_file: cannot read"),
        ] {
            assert_eq!(layers.locate(ConfigError(said.into())).0, wanted);
        }
    }

    #[test]
    fn an_unknown_key_is_named_with_its_layer() {
        let error = Layers::new("f", FILE, &[], &["listen.clientt=x".into()])
            .unwrap()
            .raw()
            .unwrap_err();
        assert!(
            error
                .0
                .starts_with("listen.clientt (flag --set): unknown field"),
            "{error}"
        );
    }
}
