//! Commands that run or set up nodes on the user's own machine.

pub mod dev_node;
pub mod local_cluster;
pub mod local_node;
pub mod private_node;
