//! The whole cycle of a tool call over the HTTP API: the request for a verdict (PreExec) and, if
//! the call is allowed, the report of its outcome (PostExec).
//!
//! Like the Python SDK, the client uses HTTP/1.1 and an API key.

use haltgate_client::request_id;
use haltgate_local_node::process_cluster::{CLUSTER_READY_TIMEOUT, ProcessCluster};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use reqwest::header::CONTENT_TYPE;
use reqwest::{RequestBuilder, StatusCode, Url};
use serde::Deserialize;

use super::error::BenchError;
use crate::call_generator::{Call, Pool};
use crate::measurements::Verdict;
use crate::sdk_requests::SdkCall;

/// The estimate and the reported cost of a call, in US dollars.
const COST: &str = "0.001000000";
/// The lifetime of the API key, which is one day.
const API_KEY_TTL_SECONDS: u32 = 86_400;

/// Issues an API key that may act as all agents of the benchmark.
pub async fn issue_api_key(cluster: &ProcessCluster) -> Result<String, BenchError> {
    let request = admin::CredentialsIssueRequest {
        request_id: request_id(),
        identity: "org/org-0001/sidecar/bench".to_owned(),
        agents: vec!["agt-*".to_owned()],
        ttl_seconds: API_KEY_TTL_SECONDS,
        shared_sessions: false,
        ..Default::default()
    };
    Ok(cluster.remote("admin")?.call(request).await?.key)
}

/// One HTTPS connection to a node.
#[derive(Clone)]
pub struct CycleClient {
    http: reqwest::Client,
    origin: String,
    api_key: String,
}

/// The fields of a verdict response that the benchmark checks.
#[derive(Deserialize)]
struct Decision {
    verdict: String,
    reason: String,
}

/// The reason why a call has no verdict, or its outcome was not recorded.
#[derive(Debug, thiserror::Error)]
pub enum CycleError {
    /// The request got no complete response.
    #[error("{0:?}")]
    Transport(#[from] reqwest::Error),
    /// The node responded with this error status and body.
    #[error("{0}: {1}")]
    Rejected(StatusCode, String),
    /// The response is not a verdict.
    #[error(transparent)]
    InvalidResponse(#[from] serde_json::Error),
}

impl CycleClient {
    /// Creates a client for the node with this index. It connects when it sends its first request.
    pub fn new(cluster: &ProcessCluster, index: usize, api_key: &str) -> Result<Self, BenchError> {
        let origin = format!("https://{}", cluster.node(index)?.https);
        let url = Url::parse(&origin).map_err(BenchError::HttpAddress)?;
        Ok(Self {
            http: haltgate_http_client::trusted_client(&url, Some(&cluster.layout.ca))?,
            origin,
            api_key: api_key.to_owned(),
        })
    }

    /// Requests the verdict for a call, and reports a success if the call is allowed.
    pub async fn run(&self, session: &str, call: &Call, params: &str) -> Result<Verdict, CycleError> {
        let sdk = SdkCall::new(session);
        let reused_nonce = (call.pool == Pool::Replay).then_some(call.nonce);
        let post = |path: &str, body: String| self.http.post(format!("{}{path}", self.origin)).body(body);
        let body = sdk.body(call.tool, params, COST, reused_nonce);
        let request = post(&sdk.path, body).header("idempotency-key", &sdk.id);
        let response = self.send(request).await?;
        let decision: Decision = serde_json::from_slice(&response)?;
        let allows = decision.verdict == "ALLOW";
        if allows {
            self.send(post(&sdk.outcome_path(), sdk.success(COST))).await?;
        }
        let reason = decision.reason;
        Ok(Verdict { allows, reason })
    }

    /// Sends a request and returns the body of its response, which must be successful.
    async fn send(&self, request: RequestBuilder) -> Result<Vec<u8>, CycleError> {
        let request = request
            .bearer_auth(&self.api_key)
            .header(CONTENT_TYPE, "application/json")
            .timeout(CLUSTER_READY_TIMEOUT);
        let response = request.send().await?;
        let status = response.status();
        let body = response.bytes().await?;
        match status.is_success() {
            true => Ok(body.into()),
            false => Err(CycleError::Rejected(
                status,
                String::from_utf8_lossy(&body).into_owned(),
            )),
        }
    }
}
