//! Commands for demonstrating and testing Haltgate itself.

pub mod conformance;
pub mod demo;
