//! What people and agents do over gRPC that the load does not.

use std::time::{Duration, Instant};

use client::{Registration, nonce, request_id};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::halts_client::HaltsClient;
use wire::proto::shackle::v1 as sp;

use crate::cluster::Cluster;

const PATIENCE: Duration = Duration::from_secs(10);

/// Replaces a guard, by the organization's operator.
pub async fn put_guard(cluster: &Cluster, scope: &str, config: sp::GuardConfig) {
    let request = admin::GuardsPutRequest {
        request_id: request_id(),
        scope: scope.to_owned(),
        config: Some(config),
        justification: "test".to_owned(),
        signature: Vec::new(),
    };
    cluster
        .pool_of(0, "operator")
        .call(&request, PATIENCE)
        .await
        .expect("the guard is put");
}

/// Engages another halt in each round, at three nodes in turn; gives the wait for the answer.
pub async fn engage(cluster: &Cluster, round: usize) -> Duration {
    let mut halts = HaltsClient::new(cluster.pool_of(round % 3, "operator").channel());
    // The connection is open before the clock starts.
    halts
        .list(admin::HaltsListRequest::default())
        .await
        .expect("a list");
    let request = admin::HaltsEngageRequest {
        request_id: request_id(),
        scope: format!("org/acme/agent/other-{round}"),
        mode: admin::HaltMode::Halt.into(),
        reason: "test".to_owned(),
        incident_id: String::new(),
        ttl_seconds: 0,
        two_person: false,
    };
    let asked = Instant::now();
    let engaged = halts.engage(request).await.expect("engaged").into_inner();
    assert!(engaged.halt_epoch > 0);
    asked.elapsed()
}

/// Opens a session through a node.
pub async fn register(cluster: &Cluster, node: usize, who: &str, agent: &str, guard: Option<&str>) -> String {
    let registration = Registration {
        organization: "acme".to_owned(),
        agent: agent.to_owned(),
        guard: guard.map(str::to_owned),
        ..Registration::default()
    };
    let client = cluster.client_of(node, who).within(PATIENCE);
    let registered = client.register(&registration).await.expect("a session");
    registered.session_id
}

/// A harmless call, another one at each number.
pub fn search(session: &str, number: u64) -> sp::PreExecRequest {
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

/// A guard of `acme` that is nearly as large as a message.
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
        scope: format!("org/acme/guard/large-{number}"),
        config: Some(sp::GuardConfig {
            rules: (0..RULES).map(rule).collect(),
            ..sp::GuardConfig::default()
        }),
        justification: "large".to_owned(),
        signature: Vec::new(),
    }
}
