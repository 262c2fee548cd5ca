//! Everything that a node learns from its calls: the health of workers, the traffic of functions, and the usage of users.
//!
//! Each call ends in one [`Outcome`]. [`workers`] finds those that fail, stall or are lost. [`traffic`] counts calls for metrics and
//! findings, [`recent_calls`] lists them, [`usage`] keeps the daily totals, [`budget`] those of limited users, and [`call_counts`] the calls in flight. An [`Activity`] bundles them, and
//! exchanges them with the other nodes.

mod activity;
mod budget;
mod call_counts;
mod finished;
pub mod floor;
mod outcome;
mod recent_calls;
mod traffic;
mod usage;
mod workers;

pub use activity::Activity;
pub use budget::{Allowance, Budget, Budgets};
pub use call_counts::{CallCounts, Counted, CountedCall, slots_ceded, user_key};
pub use finished::{Finished, Interruption};
pub use outcome::{CallFailure, End, Ending, Facts, GRPC_SERVER_ERRORS, Outcome};
pub use recent_calls::{
    LISTED_MAX as RECENT_CALLS_LISTED_MAX, RecentCalls, call_id, merge_rejections,
};
pub use traffic::{Failures, MINUTES as TRAFFIC_MINUTES, Suspect, Traffic, function_labels};
pub use usage::{
    DAY, DAYS_KEPT as USAGE_DAYS_KEPT, DailyUsage, Group as UsageGroup, OTHER as USAGE_OTHER,
    ROWS_MAX as USAGE_ROWS_MAX, Table as UsageTable, Totals as UsageTotals,
};
pub use workers::{
    Departure, Facts as FleetFacts, Fleet, Health, HealthCell, HealthState, HealthStates, Losses,
    Machine, Model, ModelHashes, OutputFilter, Problem, Recovery, RejectedFor, RejectedSidecars,
    Reports, Restart, Supervision, Trouble, VersionHealth, Watch, Watched, WorkerHealth,
    is_grpc_probe,
};
