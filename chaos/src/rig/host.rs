//! One node's process, in its namespace and on its disk. Faults on several threads share it.

use std::process::ExitStatus;
use std::sync::{Mutex, MutexGuard, PoisonError};

use local::Nodes;

use super::disk::Disk;
use super::preload::Levers;
use super::{net, until_true};
use crate::cluster::{Cluster, binary, has_ended, signal};

#[derive(Debug)]
pub struct Host {
    node: usize,
    /// Of which it runs its own alone. Before the disk that this uses.
    nodes: Mutex<Nodes>,
    pub disk: Disk,
    pub levers: Levers,
}

impl Host {
    /// Makes the place of a node, and writes it into the cluster's files.
    pub fn new(cluster: &mut Cluster, node: usize) -> Self {
        net::connect(node);
        let disk = Disk::new(cluster.dir(), node);
        cluster.house(node, &net::address(node), &disk.data());
        let configs = (0..cluster.len()).map(|node| cluster.config(node));
        Self {
            node,
            nodes: Mutex::new(Nodes::new(cluster.dir(), &binary(), configs)),
            disk,
            levers: Levers::new(cluster.dir(), node),
        }
    }

    fn nodes(&self) -> MutexGuard<'_, Nodes> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the node, and waits until it listens.
    pub fn start(&self) {
        let started = self.try_start();
        started.unwrap_or_else(|error| panic!("node {}: {error}", self.node + 1));
    }

    /// The same, of one that may refuse.
    pub fn try_start(&self) -> std::io::Result<()> {
        let namespace = format!("--net=/run/netns/{}", net::namespace(self.node));
        let [library, file] = &self.levers.environment;
        let under = ["nsenter", &namespace, "env", library, file];
        self.nodes().start(self.node, &under)
    }

    pub fn pid(&self) -> u32 {
        self.nodes().process(self.node).expect("a running node").id()
    }

    pub fn has_ended(&self) -> bool {
        has_ended(self.pid())
    }

    /// Sends a signal to a node that must not have ended by itself.
    pub fn signal(&self, name: &str) {
        assert!(!self.has_ended(), "node {} has ended by itself", self.node + 1);
        signal(self.pid(), name);
    }

    /// Waits for its end.
    pub fn wait(&self) -> ExitStatus {
        until_true("the end of a node", || self.has_ended());
        self.nodes().wait(self.node).expect("its end")
    }

    pub fn kill(&self) {
        self.signal("KILL");
        self.reap();
    }

    /// Makes sure that it has ended, in whatever state it was.
    pub fn reap(&self) {
        self.nodes().kill(self.node).expect("a node is killed");
    }

    /// Removes the data of a node that is dead.
    pub fn wipe(&self) {
        std::fs::remove_dir_all(self.disk.data()).expect("its data");
    }
}
