//! Commands for trying out, developing against and measuring Haltgate on one machine.

pub mod bench;
pub mod conformance;
pub mod demo;
pub mod dev_node;
pub mod local_cluster;
pub mod local_node;
pub mod private_node;
