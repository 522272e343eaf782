//! Commands for trying out, developing against and measuring Haltgate on one machine.

pub mod bench;
pub mod conformance;
pub mod demo;
pub mod dev;
pub mod local_cluster;
mod process_cluster;
