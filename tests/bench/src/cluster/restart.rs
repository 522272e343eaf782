//! Measures how long a node needs to recover after it was killed with SIGKILL under load.
//!
//! The killed node is a follower, so the load on the leader continues while the node recovers.

use std::time::{Duration, Instant};

use haltgate_client::request_id;
use haltgate_local_node::process_cluster::ProcessCluster;
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_protocol::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;
use serde_json::{Value, json};

use super::error::BenchError;

/// How long the node may take to recover. This is far above the target of 10 seconds, so that a
/// slow recovery is measured instead of failing the run.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Kills a follower and starts it again. Returns the milliseconds from the start of its new process
/// until it listens, until it returns a verdict for `session`, and until it has also caught up.
pub async fn measure(cluster: &mut ProcessCluster, session: &str) -> Result<Value, BenchError> {
    let leader = cluster.leader().await?;
    let follower = (leader + 1) % cluster.indexes().len();
    cluster.kill(follower)?;
    let started = Instant::now();
    cluster.spawn(follower)?;
    let listening_ms = started.elapsed().as_millis();
    let recovery = async {
        wait_for_verdict(cluster, follower, session).await?;
        let serving_ms = started.elapsed().as_millis();
        wait_until_caught_up(cluster, follower, leader).await?;
        Ok(json!({
            "listening_ms": listening_ms,
            "serving_ms": serving_ms,
            "caught_up_ms": started.elapsed().as_millis(),
        }))
    };
    let recovered = tokio::time::timeout(RECOVERY_TIMEOUT, Box::pin(recovery)).await;
    recovered.map_err(|_elapsed| {
        let (node, seconds) = (follower + 1, RECOVERY_TIMEOUT.as_secs());
        BenchError::NotRecovered { node, seconds }
    })?
}

/// Sends the same call to one node until the node returns a verdict.
async fn wait_for_verdict(cluster: &ProcessCluster, index: usize, session: &str) -> Result<(), BenchError> {
    let endpoint = std::slice::from_ref(&cluster.node(index)?.grpc);
    let channel = haltgate_client::Pool::open(endpoint, &cluster.credentials("sidecar")?)?.channel();
    let mut client = ShackleDaemonClient::new(channel);
    let request = sp::PreExecRequest {
        session_id: session.to_owned(),
        tool_name: "probe".to_owned(),
        params_json: b"{}".to_vec(),
        request_id: request_id(),
        ..sp::PreExecRequest::default()
    };
    while let Err(status) = client.pre_exec(request.clone()).await {
        // The cluster would reject an invalid request again.
        if status.code() == tonic::Code::InvalidArgument {
            return Err(BenchError::ProbeRejected(status));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until a follower is at most one polling interval behind the leader. It cannot be expected
/// to reach the leader's current index, because the load continues.
async fn wait_until_caught_up(
    cluster: &ProcessCluster,
    follower: usize,
    leader: usize,
) -> Result<(), BenchError> {
    loop {
        let target = cluster.status(leader).await?.applied_index;
        tokio::time::sleep(POLL_INTERVAL).await;
        let status = cluster.status(follower).await;
        if status.is_ok_and(|status| status.applied_index >= target) {
            return Ok(());
        }
    }
}
