//! `Table` sums totals by caller, function and model, within a limit of rows. Pure.

use crate::workers::Model;
use bytes::Bytes;
use pontoon_proto::id::{FunctionId, KeyId, TenantId};
use pontoon_proto::peer::{UsageRequest, UsageRow};
use std::collections::BTreeMap;
use uuid::Uuid;

/// The subject of the callers beyond a table's limit.
pub const OTHER: &str = "(other)";

/// The fields of a row besides its subject. Ids are numbers, which compare faster; 0 is none.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Group {
    tenant: u128,
    key: u128,
    function: u128,
    model: Model,
}

/// The counts of [`UsageRow`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// The finished calls.
    pub calls: u64,
    /// Those that have failed.
    pub failures: u64,
    /// The calls that the node has rejected. `calls` excludes them.
    pub rejections: u64,
    /// The time for which slots were held, in microseconds.
    pub slot_us: u64,
    /// Input, cached and output tokens, and the calls without any.
    pub tokens: [u64; 4],
    /// The tokens that were estimated for budgets.
    pub estimated: u64,
}

/// Totals by group and subject.
#[derive(Clone, Debug)]
pub struct Table {
    groups: BTreeMap<Group, BTreeMap<String, Totals>>,
    /// The number of rows of each [`Class`].
    rows: [usize; 4],
    limit: usize,
}

/// Each class of rows has a limit of its own.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Named,
    /// The further subjects of a group.
    Other,
    /// A row that has only rejections. Anyone with an old key can cause those, so they must not displace a user who is billed.
    Rejected,
    /// The one row for everything else.
    Rest,
}

impl Class {
    fn of(group: &Group, subject: &str, totals: &Totals) -> Self {
        match subject {
            OTHER if *group == Group::default() => Self::Rest,
            _ if totals.has_only_rejections() => Self::Rejected,
            OTHER => Self::Other,
            _ => Self::Named,
        }
    }
}

impl Group {
    /// The group of a call. `key` is `None` for other credentials.
    pub fn new(
        tenant: TenantId,
        key: Option<KeyId>,
        function: impl Into<Option<FunctionId>>,
        model: Model,
    ) -> Self {
        Self {
            tenant: tenant.0.as_u128(),
            key: key.map_or(0, |key| key.0.as_u128()),
            function: function.into().map_or(0, |id| id.0.as_u128()),
            model,
        }
    }
}

impl Totals {
    fn has_only_rejections(&self) -> bool {
        self.rejections > 0
            && Self {
                rejections: 0,
                ..*self
            } == Self::default()
    }

    fn add(&mut self, other: &Self) {
        let counts = [
            &mut self.calls,
            &mut self.failures,
            &mut self.rejections,
            &mut self.slot_us,
            &mut self.estimated,
        ]
        .into_iter()
        .chain(&mut self.tokens);
        for (count, more) in counts.zip(
            [
                other.calls,
                other.failures,
                other.rejections,
                other.slot_us,
                other.estimated,
            ]
            .into_iter()
            .chain(other.tokens),
        ) {
            *count = count.saturating_add(more);
        }
    }
}

impl Table {
    /// Creates a table with at most `limit` rows. The last quarter is reserved for the groups of further subjects. Another
    /// eighth may have only rejections.
    pub fn new(limit: usize) -> Self {
        Self {
            groups: BTreeMap::new(),
            rows: [0; 4],
            limit,
        }
    }

    pub(super) fn add(&mut self, group: &Group, subject: &str, totals: &Totals) {
        let mut totals = *totals;
        if let Some(rows) = self.groups.get_mut(group)
            && let Some(row) = rows.get_mut(subject)
        {
            let before = Class::of(group, subject, row);
            row.add(&totals);
            if Class::of(group, subject, row) == before {
                return;
            }
            totals = *row;
            rows.remove(subject);
            self.rows[before as usize] -= 1;
        }
        let class = Class::of(group, subject, &totals);
        let count = self.rows[class as usize];
        match class {
            Class::Named if count >= self.limit / 4 * 3 => self.add(group, OTHER, &totals),
            Class::Other if count + 1 >= self.limit / 4 => {
                self.add(&Group::default(), OTHER, &totals)
            }
            Class::Rejected if count >= self.limit / 8 => {
                self.add(&Group::default(), OTHER, &totals)
            }
            _ => {
                self.rows[class as usize] += 1;
                let rows = self.groups.entry(group.clone()).or_default();
                rows.insert(subject.to_owned(), totals);
            }
        }
    }

    /// Adds rows. With `grouping`, it drops the fields that this doesn't select.
    pub fn extend(&mut self, rows: &[UsageRow], grouping: Option<&UsageRequest>) {
        let [user, key, function, model] = grouping.map_or([true; 4], |by| {
            [by.by_user, by.by_key, by.by_function, by.by_model]
        });
        let id = |bytes: &[u8], is_kept| {
            Uuid::from_slice(bytes)
                .ok()
                .filter(|_| is_kept)
                .map_or(0, |id| id.as_u128())
        };
        for row in rows {
            let group = Group {
                tenant: id(&row.tenant, user || key),
                // A key without a subject is a user of its own.
                key: id(&row.key, key || user && row.subject.is_empty()),
                function: id(&row.function, function),
                model: (model && !row.model.is_empty()).then(|| row.model.as_str().into()),
            };
            let totals = Totals {
                calls: row.calls,
                failures: row.failures,
                rejections: row.rejections,
                slot_us: row.slot_us,
                estimated: row.estimated_tokens,
                tokens: [
                    row.input_tokens,
                    row.cached_tokens,
                    row.output_tokens,
                    row.calls_without_tokens,
                ],
            };
            self.add(&group, if user { &row.subject } else { "" }, &totals);
        }
    }

    /// Its rows.
    pub fn rows(&self) -> Vec<UsageRow> {
        let id = |id: u128| {
            if id == 0 {
                Bytes::new()
            } else {
                Bytes::copy_from_slice(&id.to_be_bytes())
            }
        };
        let rows = self
            .groups
            .iter()
            .flat_map(|(group, rows)| rows.iter().map(move |row| (group, row)));
        let convert = |(group, (subject, totals)): (&Group, (&String, &Totals))| {
            let [
                input_tokens,
                cached_tokens,
                output_tokens,
                calls_without_tokens,
            ] = totals.tokens;
            UsageRow {
                tenant: id(group.tenant),
                subject: subject.clone(),
                key: id(group.key),
                function: id(group.function),
                model: group.model.as_deref().unwrap_or_default().to_owned(),
                calls: totals.calls,
                failures: totals.failures,
                rejections: totals.rejections,
                slot_us: totals.slot_us,
                estimated_tokens: totals.estimated,
                input_tokens,
                cached_tokens,
                output_tokens,
                calls_without_tokens,
            }
        };
        rows.map(convert).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// Proves O-USE-2d.
        #[test]
        fn o_use_2_rows_are_limited_and_no_call_is_lost(calls in prop::collection::vec((1..9_u128, 0..30_u8), 0..200), limit in 4..40_usize) {
            let mut table = Table::new(limit);
            for (function, subject) in &calls {
                let group = Group { function: *function, ..Group::default() };
                table.add(&group, &subject.to_string(), &Totals { calls: 1, ..Totals::default() });
            }
            let rows = table.rows();
            prop_assert!(rows.len() <= limit);
            let mut reloaded = Table::new(limit);
            reloaded.extend(&rows, None);
            prop_assert_eq!(&reloaded.rows(), &rows);
            prop_assert_eq!(rows.iter().map(|row| row.calls).sum::<u64>(), calls.len() as u64); }

        /// Proves O-USE-2d.
        #[test]
        fn o_use_2_rejections_change_no_billed_row(calls in prop::collection::vec((1..9_u128, 0..30_u8, 0..3_u8), 0..200), limit in 4..40_usize) {
            let [mut all, mut billed] = [Table::new(limit), Table::new(limit)];
            for (function, subject, kind) in &calls {
                let group = Group { function: *function, ..Group::default() };
                let totals = Totals { rejections: (*kind == 0).into(), calls: (*kind == 1).into(), slot_us: (*kind == 2).into(), ..Totals::default() };
                all.add(&group, &subject.to_string(), &totals);
                if *kind != 0 {
                    billed.add(&group, &subject.to_string(), &totals);
                }
            }
            let rows = all.rows();
            prop_assert!(rows.len() <= limit + limit / 8);
            prop_assert_eq!(rows.iter().map(|row| row.calls + row.rejections + row.slot_us).sum::<u64>(), calls.len() as u64);
            let used = rows.into_iter().filter(|row| row.calls + row.slot_us > 0);
            prop_assert_eq!(Vec::from_iter(used.map(|row| UsageRow { rejections: 0, ..row })), billed.rows());
        }
    }
}
