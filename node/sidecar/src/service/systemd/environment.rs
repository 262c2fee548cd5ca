//! Reads and edits an `EnvironmentFile` (systemd.exec(5)). Users add their own lines, which an edit leaves byte for byte.

use super::Variables;
use super::unit::escape;
use std::collections::BTreeSet;
use std::ops::Range;

/// The characters that a backslash escapes within double quotes.
const ESCAPED: &str = "\\\"$`";

/// The variable that lists those which the installation has set. Releases up to 0.6.0 wrote none.
const INSTALLED: &str = "PONTOON_INSTALLED_VARIABLES";

struct Assignment<'a> {
    /// The start of its line.
    start: usize,
    name: &'a [u8],
    value: Vec<u8>,
    /// The bytes of the value in the file, with its quotes.
    place: Range<usize>,
}

/// The values of these variables.
pub(super) fn read(file: &[u8], names: &[&str]) -> Variables {
    let pair = |assignment: Assignment| {
        let name = names
            .iter()
            .find(|name| name.as_bytes() == assignment.name)?;
        Some((
            (*name).to_owned(),
            String::from_utf8(assignment.value).ok()?,
        ))
    };
    assignments(file).into_iter().filter_map(pair).collect()
}

/// Sets a variable, unless it has this value.
pub(super) fn set(file: &mut Vec<u8>, name: &str, value: &str) {
    let quoted = format!("\"{}\"", escape(value, ESCAPED));
    let last = assignments(file)
        .into_iter()
        .rfind(|one| one.name == name.as_bytes());
    match last.map(|last| (last.value == value.as_bytes(), last.place)) {
        Some((true, _)) => {}
        Some((false, place)) => drop(file.splice(place, quoted.bytes())),
        None => {
            if file.last().is_some_and(|last| !is_newline(last)) {
                file.push(b'\n');
            }
            file.extend(format!("{name}={quoted}\n").bytes());
        }
    }
}

/// The names of the variables that were in a file before a new installation.
#[derive(Debug, Default)]
pub(super) struct Renewal {
    pub(super) kept: BTreeSet<String>,
    /// Those that are removed, or get another value.
    pub(super) changed: BTreeSet<String>,
}

/// Prepares a file for an installation that sets the variables in `new`. Removes those of the last installation, and the
/// `internal` ones.
pub(super) fn renew(file: &mut Vec<u8>, new: &Variables, internal: &[&str]) -> Renewal {
    let old = std::mem::take(file);
    let installed = read(&old, &[INSTALLED])
        .remove(INSTALLED)
        .unwrap_or_default();
    set(
        file,
        INSTALLED,
        &Vec::from_iter(new.keys().map(String::as_str)).join(" "),
    );
    let mut renewal = Renewal::default();
    let mut copied = 0;
    for one in assignments(&old) {
        let name = String::from_utf8_lossy(one.name).into_owned();
        let is_internal = name == INSTALLED || internal.contains(&name.as_str());
        let value = new.get(&name).map(String::as_bytes);
        if !is_internal && value.is_none() && installed.split_whitespace().all(|set| set != name) {
            renewal.kept.insert(name);
            continue;
        }
        file.extend(&old[copied..one.start]);
        copied = old.len().min(one.place.end + 1);
        if !is_internal && value != Some(&one.value) {
            renewal.changed.insert(name);
        }
    }
    file.extend(&old[copied..]);
    renewal
}

fn is_newline(byte: &u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

fn assignments(file: &[u8]) -> Vec<Assignment<'_>> {
    let mut found = Vec::new();
    let mut at = 0;
    while at < file.len() {
        let line = file[at..].split(is_newline).next().unwrap_or_default();
        let is_comment = matches!(line.trim_ascii_start().first(), Some(b'#' | b';'));
        match line
            .iter()
            .position(|byte| *byte == b'=')
            .filter(|_| !is_comment)
        {
            Some(equals) => {
                let start = at + equals + 1;
                let (value, length) = value_of(&file[start..]);
                let line_start = std::mem::replace(&mut at, start + length);
                found.push(Assignment {
                    start: line_start,
                    name: line[..equals].trim_ascii(),
                    value,
                    place: start..at,
                });
            }
            None => at += line.len() + 1,
        }
    }
    found
}

/// The value at the start of `text`, and its length there. Quotes count only before the first unquoted character.
fn value_of(text: &[u8]) -> (Vec<u8>, usize) {
    let mut value = Vec::new();
    // The length of the value without trailing spaces.
    let mut kept = 0;
    let mut quote = None;
    let mut is_plain = false;
    let mut bytes = text.iter().copied().enumerate();
    let length = loop {
        let Some((at, byte)) = bytes.next() else {
            break text.len();
        };
        match (quote, byte) {
            (Some(open), _) if byte == open => quote = None,
            (None, b'\n' | b'\r') => break at,
            (None, b'"' | b'\'') if !is_plain => quote = Some(byte),
            (None, b' ' | b'\t') => {
                value.extend(is_plain.then_some(byte));
                continue;
            }
            (None | Some(b'"'), b'\\') => {
                is_plain |= quote.is_none();
                let next = bytes
                    .next()
                    .map(|(_, next)| next)
                    .filter(|next| *next != b'\n');
                if quote.is_some() && next.is_some_and(|next| !ESCAPED.as_bytes().contains(&next)) {
                    value.push(byte);
                }
                value.extend(next);
            }
            _ => {
                is_plain |= quote.is_none();
                value.push(byte);
            }
        }
        kept = value.len();
    };
    value.truncate(kept);
    (value, length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn k_ops_4_edit_keeps_all_other_bytes() {
        let before = b"# caf\xe9 A=\"\r\nJSON={\"a\": it's}\r\nLONG='x\nA=2\n'\n";
        let after = b"\r\n;A=3\nPATH = /my\\ bin \nLAST=1";
        let mut file = [&before[..], b"A='old'", after].concat();
        let names = ["A", "JSON", "PATH"];
        assert_eq!(
            Vec::from_iter(read(&file, &names).into_values()),
            ["old", "{\"a\": it's}", "/my bin"]
        );

        set(&mut file, "PATH", "/my bin");
        set(&mut file, "A", "new");
        set(&mut file, "B", "");
        assert_eq!(
            file,
            [&before[..], b"A=\"new\"", after, b"\nB=\"\"\n"].concat()
        );
    }

    /// Proves K-OPS-4d.
    #[test]
    fn k_ops_4_new_installation_keeps_only_the_lines_of_the_user() {
        let renewed = |file: &mut Vec<u8>, new: &[(&str, &str)]| {
            let new = Variables::from_iter(
                new.iter()
                    .map(|(name, value)| ((*name).to_owned(), (*value).to_owned())),
            );
            let Renewal { kept, changed } = renew(file, &new, &["TOKEN"]);
            new.iter().for_each(|(name, value)| set(file, name, value));
            [kept, changed].map(|names| Vec::from_iter(names).join(" "))
        };
        let mut file = b"TOKEN=old\nHF_HOME=/older/release\n".to_vec();
        assert_eq!(
            renewed(&mut file, &[("CUDA", "two\nlines"), ("PATH", "/bin")]),
            ["HF_HOME", ""]
        );
        file.extend(b"# mine\r\nHF_TOKEN='hers'");
        assert_eq!(
            renewed(&mut file, &[("PATH", "/bin")]),
            ["HF_HOME HF_TOKEN", "CUDA"]
        );
        let expected = format!(
            "{INSTALLED}=\"PATH\"\nHF_HOME=/older/release\n# mine\r\nHF_TOKEN='hers'\nPATH=\"/bin\"\n"
        );
        assert_eq!(String::from_utf8_lossy(&file), expected);
    }

    #[test]
    fn k_ops_4_any_value_is_read_as_it_was_set() {
        for value in [
            "",
            " a ",
            "$(x) `y` \\n \"z\" 'w' #",
            "two\nB=lines\r\n",
            "\\",
        ] {
            let mut file = Vec::new();
            set(&mut file, "A", value);
            assert_eq!(
                read(&file, &["A", "B"]),
                [("A".to_owned(), value.to_owned())].into()
            );
        }
    }
}
