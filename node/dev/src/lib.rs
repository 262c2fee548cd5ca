//! Everything for trying Pontoon on one machine: `pontoon dev` runs a [`cluster`], with the function in [`demo`].

#[cfg(unix)]
pub mod cluster;
pub mod demo;
