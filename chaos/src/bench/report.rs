//! Formats benchmark results and goals as tables or JSON.

use serde::Serialize;
use std::fmt::Write as _;

/// A goal: a ratio or time to reach.
#[derive(Clone, Debug, Serialize)]
pub struct Goal {
    /// Its id, which stays the same between runs.
    pub id: &'static str,
    /// The name of the measured quantity.
    pub what: String,
    /// The measured value.
    pub value: f64,
    /// The limit, as text.
    pub reach: String,
    /// Whether the goal is met.
    pub met: bool,
}

impl Goal {
    /// A goal with an upper bound.
    pub(super) fn at_most(
        id: &'static str,
        what: impl Into<String>,
        value: f64,
        most: f64,
    ) -> Self {
        Self {
            id,
            what: what.into(),
            value,
            reach: format!("<= {most:.2}"),
            met: value <= most,
        }
    }

    /// A goal with a lower bound.
    pub(super) fn at_least(
        id: &'static str,
        what: impl Into<String>,
        value: f64,
        least: f64,
    ) -> Self {
        Self {
            reach: format!(">= {least:.2}"),
            met: value >= least,
            ..Self::at_most(id, what, value, least)
        }
    }

    /// Marks the limit as an aim, which is not required.
    pub(super) fn aim(mut self) -> Self {
        self.reach.insert_str(0, "aim ");
        self
    }
}

/// Formats a table. All columns but the first are aligned to the right.
pub(super) fn table(heads: &[&str], rows: &[Vec<String>]) -> String {
    let width = |column: usize| {
        let cells = rows.iter().map(|row| row[column].len());
        cells.chain([heads[column].len()]).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..heads.len()).map(width).collect();
    let mut out = String::new();
    let mut line = |cells: &mut dyn Iterator<Item = &str>| {
        for (column, cell) in cells.enumerate() {
            let width = widths[column];
            // Writing to a string does not fail.
            let _ = match column {
                0 => write!(out, "{cell:<width$}"),
                _ => write!(out, "  {cell:>width$}"),
            };
        }
        out.push('\n');
    };
    line(&mut heads.iter().copied());
    for row in rows {
        line(&mut row.iter().map(String::as_str));
    }
    out
}

/// Formats goals as a table.
pub(super) fn goals(goals: &[Goal]) -> String {
    let rows: Vec<Vec<String>> = goals
        .iter()
        .map(|goal| {
            vec![
                format!("{} {}", goal.id, goal.what),
                format!("{:.2}", goal.value),
                goal.reach.to_owned(),
                if goal.met { "met" } else { "not met" }.to_owned(),
            ]
        })
        .collect();
    if rows.is_empty() {
        String::new()
    } else {
        table(&["goal", "measured", "limit", "result"], &rows)
    }
}

/// Formats results as JSON.
pub(super) fn json(figures: &impl Serialize) -> String {
    serde_json::to_string_pretty(figures).unwrap_or_default() + "\n"
}

/// Describes the machine: its cores, processor and kernel.
pub(super) fn machine() -> String {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let mut model = info.lines().filter_map(|line| {
        let (key, value) = line.split_once(':')?;
        (key.trim() == "model name").then(|| value.trim().to_owned())
    });
    let model = model
        .next()
        .unwrap_or_else(|| "unknown processor".to_owned());
    format!("{cores} cores, {model}, Linux {}", kernel.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up() {
        let rows = [
            vec!["ours".to_owned(), "1".to_owned()],
            vec!["etcd".to_owned(), "12345".to_owned()],
        ];
        let wanted = "name   op/s\nours      1\netcd  12345\n";
        assert_eq!(table(&["name", "op/s"], &rows), wanted);
    }
}
