//! Commands for demonstrating, measuring and testing Haltgate itself.

pub mod bench;
pub mod conformance;
pub mod demo;
