//! Writes the call counters of functions and models, and latency histograms for `/metrics`.

use super::{Histograms, Traffic};
use crate::outcome::Outcome;
use pontoon_net::metrics::{Histogram, header, sample};
use pontoon_proto::id::FunctionId;
use pontoon_raft::catalog::Catalog;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The value of `function` for calls that are not counted by their own.
const OTHER: &str = "(other)";

/// The labels of a function's series. A function that was deleted is named by its id.
pub fn function_labels<'a>(
    catalog: &'a Catalog,
    id: FunctionId,
    id_text: &'a str,
) -> [(&'static str, &'a str); 3] {
    let function = catalog.function(id);
    let tenant = function.and_then(|function| catalog.tenant(function.tenant));
    [
        (
            "function",
            function.map_or(id_text, |function| &function.name),
        ),
        ("tenant", tenant.map_or("", |tenant| &tenant.name)),
        ("function_id", id_text),
    ]
}

impl Traffic {
    fn render_models(&self, catalog: &Catalog, out: &mut String) {
        let rows = Vec::from_iter(
            self.lock()
                .models
                .iter()
                .map(|(key, counts)| (key.clone(), counts.calls)),
        );
        let name = "pontoon_model_calls_total";
        header(
            out,
            name,
            "Calls that have ended, by model and status.",
            "counter",
        );
        for ((id, model), calls) in rows {
            let id_text = id.to_string();
            let [function, tenant, id] = function_labels(catalog, id, &id_text);
            for (status, count) in Outcome::LABELS.iter().zip(calls) {
                sample(
                    out,
                    name,
                    &[function, tenant, id, ("model", &model), ("status", status)],
                    count as f64,
                );
            }
        }
    }

    fn render_tokens(&self, catalog: &Catalog, out: &mut String) {
        let mut rows: BTreeMap<(FunctionId, Arc<str>), [u64; 4]> = BTreeMap::new();
        {
            let state = self.lock();
            let other = Arc::<str>::from("other");
            let unlisted = state
                .functions
                .iter()
                .map(|(id, counts)| ((*id, other.clone()), counts));
            let listed = state
                .models
                .iter()
                .map(|(key, counts)| (key.clone(), counts));
            for (key, counts) in listed
                .chain(unlisted)
                .filter(|(_, counts)| counts.tokens != [0; 4])
            {
                // A model may be called `other`.
                let sums = rows.entry(key).or_default().iter_mut().zip(counts.tokens);
                sums.for_each(|(sum, count)| *sum = sum.saturating_add(count));
            }
        }
        let families = [
            (
                "pontoon_model_input_tokens_total",
                "Input tokens that responses have reported, including cached ones.",
            ),
            (
                "pontoon_model_cached_tokens_total",
                "Input tokens that came from a cache.",
            ),
            (
                "pontoon_model_output_tokens_total",
                "Output tokens that responses have reported.",
            ),
            (
                "pontoon_model_calls_without_tokens_total",
                "Successful responses of LLM servers that have reported no tokens.",
            ),
        ];
        for (index, (name, help)) in families.into_iter().enumerate() {
            header(out, name, help, "counter");
            for ((id, model), tokens) in &rows {
                let id_text = id.to_string();
                let [function, tenant, id] = function_labels(catalog, *id, &id_text);
                sample(
                    out,
                    name,
                    &[function, tenant, id, ("model", model)],
                    tokens[index] as f64,
                );
            }
        }
    }

    /// Writes the metrics, with the names that the catalog has now.
    pub fn render(&self, catalog: &Catalog, out: &mut String) {
        // Calls wait for the lock, so nothing is formatted while it is held.
        let rows: Vec<_> = {
            let state = self.lock();
            let functions = state
                .functions
                .iter()
                .map(|(id, counts)| (Some(*id), counts.calls, counts.histograms.clone()));
            functions
                .chain([(
                    None,
                    state.other_calls,
                    Some(state.other_histograms.clone()),
                )])
                .collect()
        };
        let ids: Vec<String> = rows
            .iter()
            .map(|(id, ..)| id.map(|id| id.to_string()).unwrap_or_default())
            .collect();
        let labels = |row: usize| match rows[row].0 {
            Some(id) => function_labels(catalog, id, &ids[row]),
            None => [("function", OTHER), ("tenant", ""), ("function_id", "")],
        };
        let name = "pontoon_function_calls_total";
        header(
            out,
            name,
            "Calls that have ended, by function and status.",
            "counter",
        );
        for (row, (_, calls, _)) in rows.iter().enumerate() {
            let [function, tenant, id] = labels(row);
            for (status, count) in Outcome::LABELS.iter().zip(calls) {
                sample(
                    out,
                    name,
                    &[function, tenant, id, ("status", status)],
                    *count as f64,
                );
            }
        }
        self.render_models(catalog, out);
        self.render_tokens(catalog, out);
        type Select = fn(&Histograms) -> &Histogram;
        let families: [(&str, &str, Select); 3] = [
            (
                "pontoon_function_call_duration_seconds",
                "Time from the request headers to the end of the call.",
                |all| &all.duration,
            ),
            (
                "pontoon_function_first_byte_seconds",
                "Time from the request headers to the worker's response headers.",
                |all| &all.first_byte,
            ),
            (
                "pontoon_function_queue_seconds",
                "The time that a call waited for a slot and a tunnel.",
                |all| &all.queued,
            ),
        ];
        for (name, help, select) in families {
            header(out, name, help, "histogram");
            for (row, (_, _, histograms)) in rows.iter().enumerate() {
                if let Some(histograms) = histograms {
                    select(histograms).render(out, name, &labels(row));
                }
            }
        }
    }
}
