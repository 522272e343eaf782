//! The whole cycle of a tool call over the HTTP API: the request for a verdict (PreExec) and, if
//! the call is allowed, the report of its outcome (PostExec).
//!
//! The requests have the same form as those of the Python SDK: HTTP/1.1, an API key, a random
//! idempotency key and attempt token, and the parameters themselves instead of their digest.

use haltgate_client::{nonce, request_id};
use haltgate_decision::Digest;
use haltgate_local_node::process_cluster::{CLUSTER_READY_TIMEOUT, ProcessCluster};
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use reqwest::header::CONTENT_TYPE;
use reqwest::{RequestBuilder, StatusCode, Url};
use serde::Deserialize;

use super::error::BenchError;
use crate::{Call, Pool, Verdict};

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
        let (id, attempt) = (format!("call_{}", random_hex()), random_hex());
        // The SDK lets the cluster assign the nonce, but the replay pool must reuse its own.
        let reused_nonce = match call.pool {
            Pool::Replay => format!(r#""nonce":{},"#, call.nonce),
            Pool::Healthy | Pool::Exhausted | Pool::Tripped => String::new(),
        };
        let (tool, url) = (call.tool, format!("{}/v1/sessions/{session}/calls", self.origin));
        let body = format!(
            r#"{{"tool":"{tool}","estimate":"0.001","attempt":"{attempt}",{reused_nonce}"params":{params}}}"#
        );
        let request = self.http.post(&url).header("idempotency-key", &id).body(body);
        let response = self.send(request).await?;
        let decision: Decision = serde_json::from_slice(&response)?;
        let allows = decision.verdict == "ALLOW";
        if allows {
            let result = haltgate_decision::hex(Digest::sha256(id.as_bytes()).as_bytes());
            let outcome = format!(r#"{{"ok":true,"result_hash":"{result}","attempt":"{attempt}"}}"#);
            let report = self.http.post(format!("{url}/{id}/outcome")).body(outcome);
            self.send(report).await?;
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

/// Returns 32 random hexadecimal digits.
fn random_hex() -> String {
    format!("{:016x}{:016x}", nonce(), nonce())
}
