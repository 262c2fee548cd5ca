//! Tests of the catalog's state machine: scenarios for each rule, and comparisons between replicas.

mod access;
mod acme;
mod entities;
mod hash;
mod limits;
mod members;
mod models;
mod pins;
mod recovery;
mod routes;
mod rules;
mod settings;
mod shares;
mod trust;
mod variant_order;
mod whole;
