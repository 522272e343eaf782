//! The state that the test and the simulated hosts share. It is outside the simulation and survives
//! crashes.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::time::Duration;

use haltgate_cluster::Node;
use haltgate_store::{MemoryNode, StateReader};
use parking_lot::{Mutex, MutexGuard};

use crate::history::History;

/// The result of a simulated host, a client or a check. Any error fails the test.
pub type SimResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// A task that the test asks a node to run.
pub(super) type Job = Box<dyn FnOnce(Node) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send>;

/// The state that the test and the hosts share. The maps are keyed by node name.
#[derive(Default)]
pub struct SharedState {
    pub history: Mutex<History>,
    /// A reader for the state of each running node.
    pub readers: Mutex<BTreeMap<String, StateReader>>,
    pub(super) nodes: Mutex<BTreeMap<String, Node>>,
    /// The tasks that each node has yet to start.
    pub(super) jobs: Mutex<BTreeMap<String, Vec<Job>>>,
    /// The offset of each node's clock from the true time, in nanoseconds.
    pub(super) clocks: Mutex<BTreeMap<String, i64>>,
    /// The total amount by which the true time and all clocks have jumped forward.
    pub(super) time_jump: Mutex<Duration>,
    pub(super) disks: Mutex<BTreeMap<String, MemoryNode>>,
    /// How often each node has been started.
    pub(super) starts: Mutex<BTreeMap<String, u64>>,
    /// The nodes that are expected to stop because of a disk failure.
    pub(super) failing: Mutex<BTreeSet<String>>,
    /// The nodes that run the previous binary.
    pub(super) outdated: Mutex<BTreeSet<String>>,
    /// The number of clients that have finished.
    pub finished: Mutex<usize>,
}

impl SharedState {
    /// Returns the newest state machine version that a node supports. An outdated node differs from
    /// the others only in a build with the `next-version` feature.
    pub fn newest_version(&self, name: &str) -> u32 {
        match self.outdated.lock().contains(name) {
            true => haltgate_state_machine::version::OLDEST,
            false => haltgate_state_machine::VERSION,
        }
    }

    /// Returns the running nodes.
    pub fn nodes(&self) -> MutexGuard<'_, BTreeMap<String, Node>> {
        self.nodes.lock()
    }

    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }
}
