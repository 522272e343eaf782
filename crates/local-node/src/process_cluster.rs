//! A temporary cluster of `haltgate server` processes on this machine, for `demo` and `bench`.

use std::path::Path;
use std::time::{Duration, Instant};

use haltgate_client::Credentials;
use haltgate_client::remote::Remote;
use haltgate_connection::files::private_temp_dir;
use haltgate_connection::local_cluster::{self, Layout};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_terminal::{CliError, output};
use tempfile::TempDir;

use crate::Nodes;
use crate::requests::bootstrap;

const NODES: u16 = 3;
/// How long to wait for the nodes to start, elect a leader or catch up.
pub const CLUSTER_READY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The node processes and their directory. Dropping it kills the processes and removes the
/// directory. Methods identify a node by its index, which is its ID minus one.
#[derive(Debug)]
pub struct ProcessCluster {
    /// This field is declared first, so that the processes are killed before `dir` is removed.
    nodes: Nodes,
    /// The directory with the cluster's files and logs.
    pub dir: TempDir,
    /// The addresses and credentials.
    pub layout: Layout,
}

impl ProcessCluster {
    /// Writes the cluster's files without starting any node. The nodes will run `binary`.
    pub fn prepare(name: &str, binary: &Path) -> Result<Self, CliError> {
        let dir = private_temp_dir(&std::env::temp_dir(), &format!("haltgate-{name}-"))?;
        let layout = local_cluster::write(dir.path(), &local_cluster::ports(0, NODES)?, "")?;
        let configs = layout.nodes.iter().map(|node| node.config.clone());
        let nodes = Nodes::new(dir.path(), binary, configs);
        Ok(Self { nodes, dir, layout })
    }

    /// Returns the indexes of all nodes.
    pub fn indexes(&self) -> std::ops::Range<usize> {
        0..self.nodes.len()
    }

    /// Starts a node and waits until it is listening.
    pub fn spawn(&mut self, index: usize) -> Result<(), CliError> {
        self.nodes.start(index, &[]).map_err(CliError::failure)
    }

    /// Bootstraps the cluster. All nodes must be running.
    pub async fn bootstrap(&self) -> Result<(), CliError> {
        bootstrap(&self.node(0)?.config, CLUSTER_READY_TIMEOUT)
            .await
            .map(drop)
    }

    /// Returns the process ID of a started node.
    pub fn process_id(&self, index: usize) -> Option<u32> {
        self.nodes.process(index).map(std::process::Child::id)
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, index: usize) -> Result<(), CliError> {
        self.nodes.kill(index).map_err(CliError::failure)
    }

    /// Returns the credentials of the named client in the layout.
    pub fn credentials(&self, client: &str) -> Result<Credentials, CliError> {
        Ok(self.layout.credentials(client)?)
    }

    /// Connects to all nodes with the credentials of the named client in the layout.
    pub fn remote(&self, client: &str) -> Result<Remote, CliError> {
        let credentials = self.layout.credentials(client)?;
        Ok(Remote::new(
            &self.layout.endpoints(),
            &credentials,
            CLUSTER_READY_TIMEOUT,
        )?)
    }

    /// Returns a node's configuration file and addresses.
    pub fn node(&self, index: usize) -> Result<&local_cluster::Node, CliError> {
        let node = self.layout.nodes.get(index);
        node.ok_or_else(|| CliError::failure(format!("node {} does not exist", index + 1)))
    }

    /// Waits for a leader and returns its index.
    pub async fn leader(&self) -> Result<usize, CliError> {
        let deadline = Instant::now() + CLUSTER_READY_TIMEOUT;
        while Instant::now() < deadline {
            for index in self.indexes() {
                if self.nodes.is_running(index)
                    && let Ok(status) = self.status(index).await
                    && status.role() == admin::NodeRole::Leader
                {
                    return Ok(index);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(CliError::failure("timed out waiting for a leader"))
    }

    /// Waits until every node has applied all entries that the leader has applied.
    pub async fn wait_for_catch_up(&self) -> Result<(), CliError> {
        let target = self.status(self.leader().await?).await?.applied_index;
        let deadline = Instant::now() + CLUSTER_READY_TIMEOUT;
        for index in self.indexes() {
            while self.status(index).await.map_or(0, |status| status.applied_index) < target {
                if Instant::now() > deadline {
                    let message = format!("timed out waiting for node {} to catch up", index + 1);
                    return Err(CliError::failure(message));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Requests the status of one node.
    pub async fn status(&self, index: usize) -> Result<admin::ClusterStatusResponse, CliError> {
        let endpoint = self.node(index)?.grpc.clone();
        let credentials = self.layout.credentials("admin")?;
        let remote = Remote::new(&[endpoint], &credentials, Duration::from_secs(2))?;
        Ok(remote.status().await?)
    }

    /// Prints the last lines of each node's log.
    pub fn print_logs(&self) {
        for index in self.indexes() {
            output::note(&self.nodes.log_tail(index));
        }
    }
}
