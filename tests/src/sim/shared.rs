//! What lies outside the simulated world, and survives its crashes.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cluster::Node;
use store::{MemoryNode, StateReader};

use crate::history::History;

pub type SimResult = Result<(), Box<dyn std::error::Error>>;

/// Work that a node is given from outside the simulated world.
pub(super) type Job = Box<dyn FnOnce(Node) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send>;

/// What hosts and the test have in common; it is outside the simulated world.
#[derive(Default)]
pub struct Shared {
    pub history: Mutex<History>,
    pub readers: Mutex<BTreeMap<String, StateReader>>,
    pub(super) nodes: Mutex<BTreeMap<String, Node>>,
    pub(super) jobs: Mutex<BTreeMap<String, Vec<Job>>>,
    /// How many nanoseconds a node's clock is ahead of the true time.
    pub(super) clocks: Mutex<BTreeMap<String, i64>>,
    /// How far the true time has leapt, and every clock with it.
    pub(super) leapt: Mutex<Duration>,
    pub(super) disks: Mutex<BTreeMap<String, MemoryNode>>,
    pub(super) starts: Mutex<BTreeMap<String, u64>>,
    pub(super) failing: Mutex<BTreeSet<String>>,
    /// Nodes of the release before.
    pub(super) outdated: Mutex<BTreeSet<String>>,
    pub finished: Mutex<usize>,
}

impl Shared {
    /// The newest version of the rules that a node's release has.
    pub fn newest_version(&self, name: &str) -> u32 {
        machine::VERSION - u32::from(lock(&self.outdated).contains(name))
    }

    /// The nodes that run.
    pub fn nodes(&self) -> MutexGuard<'_, BTreeMap<String, Node>> {
        lock(&self.nodes)
    }

    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
