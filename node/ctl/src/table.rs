//! Formats the output of CLI commands as aligned columns or JSON.
//!
//! A record is anything that serializes to an object. A column is a field's name or path (`policy.slots`); its heading
//! is the last part in capitals.

use super::nouns::Output;
use pontoon_net::clock;
use serde::Serialize;
use serde_json::Value;
use std::fmt::Write as _;

/// The width of a default table, unless its names are long.
const WIDTH: usize = 130;

/// The columns with free text. If one ends a default table, it continues on further lines.
const FREE_TEXT: [&str; 3] = ["what", "text", "problem"];

/// The minimum width of such a column, which keeps an id whole. With less room, a text begins on the next line.
const FREE_TEXT_MIN: usize = 36;

/// As [`list`], with the `short` columns unless the output is wide.
pub(super) fn list_short<T: Serialize>(
    output: Output,
    records: &[T],
    short: &[&str],
    all: &[&str],
) -> String {
    list(
        output,
        records,
        if output == Output::Wide { all } else { short },
    )
}

/// Formats many records: a line each, or a JSON array.
pub(super) fn list<T: Serialize>(output: Output, records: &[T], columns: &[&str]) -> String {
    match output {
        Output::Json => json(&records),
        Output::Table | Output::Wide => {
            let mut lines = vec![columns.iter().map(|column| heading(column)).collect()];
            for record in records {
                let record = value(record);
                lines.push(columns.iter().map(|column| cell(&record, column)).collect());
            }
            align(
                &lines,
                output == Output::Table
                    && columns.last().is_some_and(|last| FREE_TEXT.contains(last)),
            )
        }
    }
}

/// Formats one record: a line per field, or a JSON object.
pub(super) fn show<T: Serialize>(output: Output, record: &T, fields: &[&str]) -> String {
    match output {
        Output::Json => json(record),
        Output::Table | Output::Wide => {
            let record = value(record);
            let lines: Vec<Vec<String>> = fields
                .iter()
                .map(|field| {
                    let (name, _) = time_unit(field).unwrap_or((field, 0));
                    vec![name.replace(['.', '_'], " "), cell(&record, field)]
                })
                .collect();
            align(&lines, false)
        }
    }
}

/// Formats a record as indented JSON with a newline.
pub(super) fn json<T: Serialize>(record: &T) -> String {
    let mut text = serde_json::to_string_pretty(record).unwrap_or_default();
    text.push('\n');
    text
}

fn value<T: Serialize>(record: &T) -> Value {
    serde_json::to_value(record).unwrap_or(Value::Null)
}

fn heading(column: &str) -> String {
    let last = column.rsplit('.').next().unwrap_or(column);
    let (last, _) = time_unit(last).unwrap_or((last, 0));
    last.replace('_', " ").to_uppercase()
}

/// For a column with points in time since 1970: its name without the unit, and the number of units in a second.
fn time_unit(column: &str) -> Option<(&str, u64)> {
    let seconds = column.strip_suffix("_unix").map(|name| (name, 1));
    seconds.or_else(|| Some((column.strip_suffix("_unix_ms")?, 1000)))
}

fn cell(record: &Value, column: &str) -> String {
    // With several tenants, a function's name has its tenant's.
    let qualified = record
        .get(format!("qualified_{column}"))
        .filter(|name| *name != "");
    let found = qualified.or_else(|| {
        column
            .split('.')
            .try_fold(record, |value, field| value.get(field))
    });
    match found {
        Some(Value::String(text)) if !text.is_empty() => printable(text),
        Some(Value::Array(items)) if !items.is_empty() => items
            .iter()
            .map(|item| item.as_str().map_or_else(|| item.to_string(), printable))
            .collect::<Vec<_>>()
            .join(","),
        Some(Value::Bool(yes)) => if *yes { "yes" } else { "no" }.into(),
        Some(Value::Number(number)) => match (time_unit(column), number.as_u64()) {
            (Some(_), Some(0)) => "-".into(),
            (Some((_, units)), Some(number)) => clock::utc(number / units),
            (None, Some(0)) if column.starts_with("limit.") => "none".into(),
            _ => number.to_string(),
        },
        // An unset limit may be absent.
        _ if column.starts_with("limit.") => "none".into(),
        _ => "-".into(),
    }
}

/// An untrusted text, as a terminal may show it.
pub(super) fn printable(text: &str) -> String {
    pontoon_proto::connect::printable_name(text, usize::MAX)
}

/// Breaks a text that begins at column `indent` into lines that end at `width`, and indents the later ones.
pub(super) fn wrap(text: &str, indent: usize, width: usize) -> String {
    let room = width.saturating_sub(indent).max(FREE_TEXT_MIN);
    let options = textwrap::Options::new(room).word_splitter(textwrap::WordSplitter::NoHyphenation);
    textwrap::wrap(text, options).join(&format!("\n{:indent$}", ""))
}

fn align(lines: &[Vec<String>], wraps: bool) -> String {
    let columns = lines.first().map_or(0, Vec::len);
    let width = |column: usize| {
        lines
            .iter()
            .map(|line| line[column].chars().count())
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let mut text = String::new();
    for line in lines {
        let mut row = String::new();
        for (index, (cell, width)) in line.iter().zip(&widths).enumerate() {
            if wraps && index + 1 == columns {
                let mut indent = row.chars().count();
                if indent + cell.chars().count().min(FREE_TEXT_MIN) > WIDTH.max(indent + 7) {
                    row = format!("{}\n    ", row.trim_end());
                    indent = 4;
                }
                row += &wrap(cell, indent, WIDTH);
                break;
            }
            // Writing to a string can't fail.
            let _ = write!(row, "{cell:width$}  ");
        }
        text.push_str(row.trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_that_reorders_or_hides_is_replaced() {
        assert_eq!(
            printable("a\u{202e}b\u{2066}c\u{200b}d\u{2028}"),
            "a\u{fffd}b\u{fffd}c\u{fffd}d\u{fffd}"
        );
        assert_eq!(printable("größe שלום"), "größe שלום");
    }
    use serde_json::json;

    #[test]
    fn columns_line_up_and_absence_is_a_dash() {
        let records = [
            json!({"name": "us-east-1", "at": {"rtt_us": 90}, "voters": ["a", "b"], "up": true}),
            json!({"name": "eu\u{1b}[2J", "at": null, "voters": [], "up": false}),
        ];
        let text = list(
            Output::Table,
            &records,
            &["name", "at.rtt_us", "voters", "up"],
        );
        assert_eq!(
            text,
            "NAME       RTT US  VOTERS  UP\n\
             us-east-1  90      a,b     yes\n\
             eu\u{fffd}[2J     -       -       no\n"
        );
    }

    #[test]
    fn one_record_is_a_line_per_field() {
        let record = json!({"id": "x", "policy": {"slots": 4}});
        assert_eq!(
            show(Output::Table, &record, &["id", "policy.slots"]),
            "id            x\npolicy slots  4\n"
        );
        assert_eq!(
            show(Output::Json, &json!({"id": 1}), &[]),
            "{\n  \"id\": 1\n}\n"
        );
    }

    #[test]
    fn timestamps_are_formatted_as_utc() {
        let records = [
            json!({"created_unix": 1_700_000_000, "time_unix_ms": 1_700_000_000_999_u64}),
            json!({"created_unix": 0, "time_unix_ms": 0}),
        ];
        let text = list(Output::Table, &records, &["created_unix", "time_unix_ms"]);
        assert_eq!(
            text,
            "CREATED               TIME\n\
             2023-11-14T22:13:20Z  2023-11-14T22:13:20Z\n\
             -                     -\n"
        );
        let one = show(Output::Table, &records[0], &["created_unix"]);
        assert_eq!(one, "created  2023-11-14T22:13:20Z\n");
    }

    #[test]
    fn an_empty_list_still_has_its_heading() {
        assert_eq!(list::<Value>(Output::Table, &[], &["id"]), "ID\n");
        assert_eq!(list::<Value>(Output::Json, &[], &["id"]), "[]\n");
    }
}
