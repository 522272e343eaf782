//! gRPC requests that many tests need. They act on the test organization `acme`.

use std::time::{Duration, Instant};

use haltgate_client::{Registration, nonce, request_id};
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use haltgate_wire::proto::haltgate::admin::v1::halts_client::HaltsClient;
use haltgate_wire::proto::shackle::v1 as sp;

use crate::cluster::Cluster;

const RPC_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates or replaces one of the cluster's guards.
pub async fn put_guard(cluster: &Cluster, scope: &str, config: sp::GuardConfig) {
    let request = admin::GuardsPutRequest {
        request_id: request_id(),
        scope: scope.to_owned(),
        config: Some(config),
        justification: "test".to_owned(),
        signature: Vec::new(),
        source: String::new(),
    };
    cluster
        .pool_on(0, "cluster_operator")
        .call(&request, RPC_TIMEOUT)
        .await
        .expect("the guard should be stored");
}

/// Engages a halt and returns the latency of the request. Each value of `round` halts a different
/// agent, and successive values use the three nodes in turn.
pub async fn engage(cluster: &Cluster, round: usize) -> Duration {
    let mut halts = HaltsClient::new(cluster.pool_on(round % 3, "operator").channel());
    // Open the connection first, so that the measurement excludes the handshake.
    halts
        .list(admin::HaltsListRequest::default())
        .await
        .expect("listing halts should succeed");
    let request = admin::HaltsEngageRequest {
        request_id: request_id(),
        scope: format!("org/acme/agent/other-{round}"),
        mode: admin::HaltMode::Halt.into(),
        reason: "test".to_owned(),
        incident_id: String::new(),
        ttl_seconds: 0,
        two_person: false,
    };
    let started = Instant::now();
    let engaged = halts
        .engage(request)
        .await
        .expect("engaging the halt should succeed")
        .into_inner();
    assert!(engaged.halt_epoch > 0);
    started.elapsed()
}

/// Registers a session of `acme` through the given node and returns its ID.
pub async fn register(
    cluster: &Cluster,
    node: usize,
    caller: &str,
    agent: &str,
    guard: Option<&str>,
) -> String {
    let registration = Registration {
        organization: "acme".to_owned(),
        agent: agent.to_owned(),
        guard: guard.map(str::to_owned),
        ..Registration::default()
    };
    let client = cluster.client_on(node, caller).timeout(RPC_TIMEOUT);
    let registered = client
        .register(&registration)
        .await
        .expect("the session should be registered");
    registered.session_id
}

/// Returns a harmless call whose parameters depend on `number`.
pub fn search_call(session: &str, number: u64) -> sp::PreExecRequest {
    sp::PreExecRequest {
        session_id: session.to_owned(),
        call_number: number,
        tool_name: "search".to_owned(),
        params_json: format!("{{\"n\":{number}}}").into_bytes(),
        estimated_cost_nanos: Some(1),
        nonce: nonce(),
        ..sp::PreExecRequest::default()
    }
}

/// Returns a request to store a guard of `acme` that is close to the message size limit. Its 54
/// rules each list 64 values of 240 characters, which is about 0.85 MB in total.
pub fn large_guard(number: usize) -> admin::GuardsPutRequest {
    const RULES: usize = 54;
    const CHOICES: usize = 64;
    let rule = |rule: usize| sp::Rule {
        id: format!("r-{rule}"),
        when: vec![sp::Predicate {
            path: vec!["to".to_owned()],
            op: sp::PredicateOp::OneOf.into(),
            values: (0..CHOICES).map(|choice| format!("\"{choice:0>240}\"")).collect(),
        }],
        effect: sp::RuleEffect::Ask.into(),
        ..sp::Rule::default()
    };
    admin::GuardsPutRequest {
        request_id: request_id(),
        scope: format!("org/acme/own/guard/large-{number}"),
        config: Some(sp::GuardConfig {
            rules: (0..RULES).map(rule).collect(),
            ..sp::GuardConfig::default()
        }),
        justification: "large".to_owned(),
        signature: Vec::new(),
        source: String::new(),
    }
}
