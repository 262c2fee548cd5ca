//! Tests of the directory: scripts per hazard and per rule, a model, and measures.

mod access;
mod avoid;
mod contact;
mod cost;
mod hash;
mod hazards;
mod left;
mod measure;
mod model;
mod names;
mod oracle;
mod pins;
mod placement;
mod rules;
mod script;
mod turns;
mod users;
