//! A cluster of processes on this machine: written, started, formed, looked at and ended in one way.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use client::{Pool, request_id};
use local::Nodes;
use wire::proto::haltgate::admin::v1 as admin;

use crate::args::Init;
use crate::command::cluster::form;
use crate::command::development::local_cluster::{self, Layout};
use crate::connection::Remote;
use crate::error::CliError;

/// How long the nodes may take to start, to elect a leader, and to catch up.
pub const PATIENCE: Duration = Duration::from_secs(30);
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// The processes, in a directory of their own. Dropping it ends them and removes the directory.
#[derive(Debug)]
pub struct Running {
    pub dir: PathBuf,
    pub layout: Layout,
    nodes: Nodes,
}

impl Running {
    /// Writes the files of a cluster; `settings` are further lines of every node's configuration. Nothing runs yet.
    pub fn prepare(name: &str, nodes: usize, settings: &str) -> Result<Self, CliError> {
        let dir = std::env::temp_dir().join(format!("haltgate-{name}-{}", request_id()));
        let layout = local_cluster::write(&dir, &local_cluster::free(nodes)?, settings)?;
        let binary = std::env::current_exe().map_err(refused)?;
        let configs = layout.nodes.iter().map(|node| node.config.clone());
        let nodes = Nodes::new(&dir, &binary, configs);
        Ok(Self { dir, layout, nodes })
    }

    pub fn places(&self) -> std::ops::Range<usize> {
        0..self.nodes.len()
    }

    /// Starts one node, and waits until it listens.
    pub fn spawn(&mut self, place: usize) -> Result<(), CliError> {
        self.nodes.start(place, &[]).map_err(refused)
    }

    /// Forms the cluster of the nodes that run.
    pub async fn form(&self) -> Result<(), CliError> {
        let config = self.node(0)?.config.clone();
        form(&Init {
            config,
            timeout: PATIENCE,
        })
        .await
        .map(drop)
    }

    pub fn process_id(&self, place: usize) -> Option<u32> {
        self.nodes.process(place).map(std::process::Child::id)
    }

    /// SIGKILL.
    pub fn kill(&mut self, place: usize) -> Result<(), CliError> {
        self.nodes.kill(place).map_err(refused)
    }

    /// The whole cluster, asked by a client of the layout.
    pub fn remote(&self, client: &str) -> Result<Remote, CliError> {
        Ok(Remote {
            pool: Pool::open(&self.layout.endpoints(), &self.layout.credentials(client)?)?,
            timeout: PATIENCE,
        })
    }

    pub fn node(&self, place: usize) -> Result<&local_cluster::Node, CliError> {
        let node = self.layout.nodes.get(place);
        node.ok_or_else(|| CliError::failure(format!("there is no node {}", place + 1)))
    }

    /// The place of the node that leads.
    pub async fn leader(&self) -> Result<usize, CliError> {
        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            for place in self.places() {
                if self.nodes.runs(place)
                    && let Ok(status) = self.status(place).await
                    && status.role() == admin::NodeRole::Leader
                {
                    return Ok(place);
                }
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        Err(CliError::failure("no node leads"))
    }

    /// Waits until every node has applied what the leader has.
    pub async fn all_even(&self) -> Result<(), CliError> {
        let wanted = self.status(self.leader().await?).await?.applied_index;
        let deadline = Instant::now() + PATIENCE;
        for place in self.places() {
            while self.status(place).await.map_or(0, |status| status.applied_index) < wanted {
                if Instant::now() > deadline {
                    return Err(CliError::failure(format!("node {} does not catch up", place + 1)));
                }
                tokio::time::sleep(LOOK_AGAIN).await;
            }
        }
        Ok(())
    }

    pub async fn status(&self, place: usize) -> Result<admin::ClusterStatusResponse, CliError> {
        let endpoint = self.node(place)?.grpc.clone();
        let pool = Pool::open(&[endpoint], &self.layout.credentials("admin")?)?;
        let request = admin::ClusterStatusRequest::default();
        Ok(pool.call(&request, Duration::from_secs(2)).await?)
    }

    /// Prints the end of what each node logged.
    pub fn print_logs(&self) {
        for place in self.places() {
            crate::output::note(&self.nodes.log_end(place));
        }
    }
}

fn refused(error: std::io::Error) -> CliError {
    CliError::failure(error)
}

impl Drop for Running {
    fn drop(&mut self) {
        for place in self.places() {
            let _ended = self.nodes.kill(place);
        }
        let _removed = std::fs::remove_dir_all(&self.dir);
    }
}
