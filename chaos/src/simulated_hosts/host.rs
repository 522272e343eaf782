//! One node's process, with its network namespace, disk and clock.

use std::process::ExitStatus;
use std::sync::{Mutex, MutexGuard, PoisonError};

use haltgate_local_node::Nodes;

use super::clock_and_fsync_control::Controls;
use super::disk::Disk;
use super::{net, wait_until};
use crate::cluster::{Cluster, binary, has_exited, signal};

/// A simulated host that runs one node. Concurrent faults share it across threads.
#[derive(Debug)]
pub struct Host {
    node: usize,
    /// The launcher, which is used only for this host's node. It must be dropped before `disk`.
    nodes: Mutex<Nodes>,
    /// The node's disk.
    pub disk: Disk,
    /// The controls for the node's clock and syncs.
    pub controls: Controls,
}

impl Host {
    /// Creates a node's namespace and disk, and updates the cluster's configuration to use them.
    pub fn new(cluster: &mut Cluster, node: usize) -> Self {
        net::connect(node);
        let disk = Disk::new(cluster.dir(), node);
        cluster.relocate(node, &net::address(node), &disk.data());
        let configs = (0..cluster.len()).map(|node| cluster.config(node));
        Self {
            node,
            nodes: Mutex::new(Nodes::new(cluster.dir(), &binary(), configs)),
            disk,
            controls: Controls::new(cluster.dir(), node),
        }
    }

    fn nodes(&self) -> MutexGuard<'_, Nodes> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the node and waits until it is listening.
    pub fn start(&self) {
        let started = self.try_start();
        started.unwrap_or_else(|error| panic!("node {}: {error}", self.node + 1));
    }

    /// Starts the node, and returns an error if it fails to start.
    pub fn try_start(&self) -> std::io::Result<()> {
        let namespace = format!("--net=/run/netns/{}", net::namespace(self.node));
        let [library, file] = &self.controls.environment;
        let wrapper = ["nsenter", &namespace, "env", library, file];
        self.nodes().start(self.node, &wrapper)
    }

    /// Returns the node's process ID.
    pub fn pid(&self) -> u32 {
        self.nodes()
            .process(self.node)
            .expect("the node should be running")
            .id()
    }

    /// Returns whether the node's process has exited.
    pub fn has_exited(&self) -> bool {
        has_exited(self.pid())
    }

    /// Sends a signal to the node. Panics if the node has already exited.
    pub fn signal(&self, name: &str) {
        assert!(!self.has_exited(), "node {} exited unexpectedly", self.node + 1);
        signal(self.pid(), name);
    }

    /// Waits for the node to exit and returns its exit status.
    pub fn wait(&self) -> ExitStatus {
        wait_until("the node to exit", || self.has_exited());
        self.nodes()
            .wait(self.node)
            .expect("the node should have an exit status")
    }

    /// Kills the node with SIGKILL. Panics if the node has already exited.
    pub fn kill(&self) {
        self.signal("KILL");
        self.reap();
    }

    /// Kills the node if it is still running, and reaps its process.
    pub fn reap(&self) {
        self.nodes().kill(self.node).expect("the node should be killed");
    }

    /// Deletes the data directory. The node must not be running.
    pub fn wipe(&self) {
        std::fs::remove_dir_all(self.disk.data()).expect("the data directory should be removed");
    }
}
