//! Tests tickets, which are signed authorizations to execute one call. A ticket can be redeemed
//! only once across all nodes, and engaging the kill switch (a halt) invalidates unredeemed
//! tickets.

use std::time::Duration;

use chaos::cluster::Cluster;
use chaos::grpc_requests::{put_guard, register};
use haltgate_client::{nonce, request_id, ticket_origin};
use haltgate_protocol::proto::haltgate::audit::v1 as audit;
use haltgate_protocol::proto::shackle::v1 as sp;

#[tokio::test(flavor = "multi_thread")]
async fn ticket_is_redeemed_once_across_nodes_and_failover() {
    let mut cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    let config = sp::GuardConfig {
        ticket_ttl_seconds: Some(120),
        ..sp::GuardConfig::default()
    };
    put_guard(&cluster, "org/acme", config).await;
    let session = register(&cluster, 0, "agent", "bot-1", None).await;
    let client =
        |cluster: &Cluster, node: usize| cluster.client_on(node, "agent").timeout(Duration::from_secs(10));
    let call = |number: u64| sp::PreExecRequest {
        session_id: session.clone(),
        call_number: number,
        tool_name: "pay".to_owned(),
        params_json: format!("{{\"n\":{number}}}").into_bytes(),
        estimated_cost_nanos: Some(1_000),
        nonce: nonce(),
        request_id: request_id(),
        ..sp::PreExecRequest::default()
    };
    let mut tickets = Vec::new();
    for number in 1..=4 {
        let allowed = client(&cluster, 0)
            .pre_exec(call(number))
            .await
            .expect("the call should receive a verdict");
        assert_eq!(allowed.verdict(), sp::Verdict::Allow, "{allowed:?}");
        assert!(!allowed.authorization.is_empty());
        tickets.push(allowed.authorization);
    }
    // Offline verification proves only that a node signed the ticket, and not that it is still
    // valid.
    cluster.wait_idle();
    let listed = cluster
        .pool_on(0, "cluster_auditor")
        .call(&audit::AuditListKeysRequest {}, Duration::from_secs(10))
        .await
        .expect("the keys should be listed");
    let public_keys: Vec<[u8; 32]> = listed
        .keys
        .iter()
        .map(|key| {
            key.public_key
                .as_slice()
                .try_into()
                .expect("a public key should have 32 bytes")
        })
        .collect();
    let ticket = ticket_origin(&tickets[0], &public_keys).expect("the ticket should be signed by a node");
    assert_eq!(
        (ticket.session.as_str(), ticket.call_number),
        (session.as_str(), 1)
    );
    assert!(ticket_origin(&tickets[0], &[[1; 32]]).is_err());

    let verified = client(&cluster, 1)
        .verify_authorization(&tickets[0])
        .await
        .expect("the request should succeed");
    assert!(verified.redeemable, "{verified:?}");
    let attempts = (0..9).map(|attempt| {
        let (client, ticket) = (client(&cluster, attempt % 3), tickets[0].clone());
        async move {
            client
                .redeem(&ticket, &request_id())
                .await
                .expect("the request should succeed")
        }
    });
    let responses = futures::future::join_all(attempts).await;
    let redeemed: Vec<_> = responses.iter().filter(|response| response.redeemed).collect();
    assert_eq!(redeemed.len(), 1, "{responses:?}");
    for rejected in responses.iter().filter(|response| !response.redeemed) {
        assert_eq!(rejected.reason, "delegation:ticket_redeemed");
    }
    let verified = client(&cluster, 2)
        .verify_authorization(&tickets[0])
        .await
        .expect("the request should succeed");
    assert_eq!(
        (verified.redeemable, verified.reason.as_str()),
        (false, "delegation:ticket_redeemed")
    );

    // After a failover, a retry with the same request ID succeeds, and any other request is
    // rejected.
    let leader = cluster.wait_for_leader();
    let redeem_id = request_id();
    let first = client(&cluster, (leader + 1) % 3)
        .redeem(&tickets[1], &redeem_id)
        .await
        .expect("the request should succeed");
    assert!(first.redeemed);
    cluster.kill(leader);
    cluster.wait_for_leader();
    let other = (leader + 2) % 3;
    let retry = client(&cluster, other)
        .redeem(&tickets[1], &redeem_id)
        .await
        .expect("the request should succeed");
    assert!(retry.redeemed, "{retry:?}");
    let other_request = client(&cluster, other)
        .redeem(&tickets[1], &request_id())
        .await
        .expect("the request should succeed");
    assert_eq!(other_request.reason, "delegation:ticket_redeemed");
    cluster.start(leader);

    // A halt voids the remaining tickets, even after it is released.
    cluster.cli_json_on(
        other,
        "operator",
        &["kill", "engage", "org/acme", "--reason", "test"],
    );
    let halted = client(&cluster, other)
        .redeem(&tickets[2], &request_id())
        .await
        .expect("the request should succeed");
    assert_eq!(halted.reason, "run_halted:organization");
    cluster.cli_json_on(
        other,
        "admin",
        &["kill", "release", "org/acme", "--reason", "test"],
    );
    let after_release = client(&cluster, other)
        .redeem(&tickets[2], &request_id())
        .await
        .expect("the request should succeed");
    assert_eq!(after_release.reason, "delegation:ticket_void");
    // A ticket with one flipped bit is invalid.
    let mut forged = tickets[3].clone();
    forged[30] ^= 1;
    assert!(
        client(&cluster, other)
            .redeem(&forged, &request_id())
            .await
            .is_err()
    );
}
