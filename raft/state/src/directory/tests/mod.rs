//! Tests of the directory: scripted scenarios for each hazard and rule, a model-based test, and performance measurements.

mod access;
mod avoid;
mod claims;
mod contact;
mod cost;
mod dormant;
mod hash;
mod hazards;
mod left;
mod measure;
mod model;
mod names;
mod oracle;
mod pins;
mod placement;
mod ranking;
mod released;
mod rules;
mod script;
mod terms;
mod turns;
mod users;
