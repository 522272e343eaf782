//! What another organization has is answered like what is not there: nobody learns which ids and names others use.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    reason = "what goes wrong in a helper fails the test"
)]

mod lists;

use tonic::{Code as Grpc, Status};
use wire::RpcError;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::approvals_client::ApprovalsClient;
use wire::proto::haltgate::admin::v1::budgets_client::BudgetsClient;
use wire::proto::haltgate::admin::v1::credentials_client::CredentialsClient;
use wire::proto::haltgate::admin::v1::guards_client::GuardsClient;
use wire::proto::haltgate::admin::v1::halts_client::HaltsClient;
use wire::proto::haltgate::admin::v1::identities_client::IdentitiesClient;
use wire::proto::haltgate::admin::v1::sessions_client::SessionsClient;
use wire::proto::haltgate::audit::v1 as audit;
use wire::proto::haltgate::audit::v1::audit_client::AuditClient;
use wire::proto::shackle::v1 as shackle;
use wire::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;
use wire::rpc::Rpc;

use crate::fixture::{Anything, Site, call};

/// What acme has, and what nobody has.
struct Ids {
    session: String,
    approval: String,
    scope: &'static str,
    key: String,
    entry: u64,
}

/// A halted session of acme with a call that waits for people, an account and guards.
async fn something(site: &Site) -> Result<Ids, Anything> {
    let mut agent = site.agent().await?;
    let session = site.session(&mut agent).await?;
    let root = site.connect("cluster/admin/root").await?;
    let asks = shackle::GuardConfig {
        hitl_mode: shackle::HitlMode::HitlAlways.into(),
        budget_usd: 1.0,
        ..Default::default()
    };
    for scope in ["org/acme", "org/acme/guard/team"] {
        let put = admin::GuardsPutRequest {
            request_id: scope.replace('/', "-"),
            scope: scope.to_owned(),
            config: Some(asks.clone()),
            ..Default::default()
        };
        GuardsClient::new(root.clone()).put(put).await?;
    }
    let held = agent.pre_exec(call(&session, 1)).await?.into_inner();
    let engage = admin::HaltsEngageRequest {
        request_id: "stop".to_owned(),
        scope: format!("session/{session}"),
        reason: "runaway".to_owned(),
        ..Default::default()
    };
    HaltsClient::new(root.clone()).engage(engage).await?;
    let issue = admin::CredentialsIssueRequest {
        request_id: "key".to_owned(),
        identity: "org/acme/agent/bot-1".to_owned(),
        ttl_seconds: 3_600,
        ..Default::default()
    };
    let key = CredentialsClient::new(root)
        .issue(issue)
        .await?
        .into_inner()
        .key_id;
    Ok(Ids {
        session,
        approval: held.approval_id,
        scope: "org/acme/guard/team",
        key,
        entry: held.audit_sequence,
    })
}

const LOOKUPS: [&str; 40] = [
    "PreExec",
    "PostExec",
    "Heartbeat",
    "GetSessionState",
    "GetSessionState, stale",
    "EndSession",
    "Register",
    "WaitApproval",
    "WatchControl",
    "Sessions.Get",
    "Sessions.List",
    "Sessions.Pause",
    "Sessions.Resume",
    "Sessions.Terminate",
    "Sessions.ClearLabels",
    "Sessions.ResetCircuit",
    "Sessions.ResetCircuit, scope",
    "Budgets.Get",
    "Budgets.Get, session",
    "Budgets.Set, session",
    "Budgets.Grant, session",
    "Budgets.Adjust, session",
    "Budgets.List",
    "Budgets.Allocate, session",
    "Budgets.Return, session",
    "Guards.Get",
    "Guards.Put",
    "Guards.PutBundle",
    "Guards.Check",
    "Halts.Engage",
    "Halts.Engage, session",
    "Halts.Release",
    "Halts.Release, session",
    "Identities.Revoke",
    "Identities.Reinstate",
    "Credentials.Revoke",
    "Credentials.EndConsole",
    "Approvals.Get",
    "Approvals.Decide",
    "Audit.GetEntry",
];

/// RPCs that name nothing of a tenant's, or are for cluster-wide roles alone; tickets, which are for whoever holds them; and
/// lists, which have a test of their own.
const OTHERS: [&str; 29] = [
    "PreExecStream",
    "Redeem",
    "VerifyAuthorization",
    "Halts.List",
    "Halts.Drill",
    "Guards.List",
    "Approvals.List",
    "Approvals.Watch",
    "Cluster.Init",
    "Cluster.Status",
    "Cluster.Members",
    "Cluster.AddLearner",
    "Cluster.Promote",
    "Cluster.Remove",
    "Cluster.TransferLeader",
    "Cluster.Snapshot",
    "Cluster.Backup",
    "Cluster.ActivateVersion",
    "Cluster.RetireKey",
    "Identities.List",
    "Identities.GetAuthorities",
    "Identities.SetAuthorities",
    "Credentials.Issue",
    "Credentials.List",
    "Credentials.OpenConsole",
    "Credentials.LeaveConsole",
    "Audit.Stream",
    "Audit.GetCheckpoint",
    "Audit.ListKeys",
];

#[test]
fn every_rpc_is_looked_at() {
    let named = |rpc: &Rpc| {
        let (service, method) = rpc.route().rsplit_once('/').unwrap();
        match service.rsplit('.').next().unwrap() {
            "ShackleDaemon" => method.to_owned(),
            service => format!("{service}.{method}"),
        }
    };
    let known = |name: &String| {
        LOOKUPS
            .iter()
            .chain(&OTHERS)
            .any(|known| known.split(',').next() == Some(name))
    };
    let forgotten: Vec<_> = Rpc::ALL.iter().map(named).filter(|name| !known(name)).collect();
    assert!(
        forgotten.is_empty(),
        "a row in LOOKUPS, or in OTHERS: {forgotten:?}"
    );
}

/// Asks as somebody of globex whose role has the RPC.
async fn ask(site: &Site, lookup: &str, ids: &Ids) -> Result<(), Status> {
    let who = match lookup.split('.').next().unwrap_or_default() {
        "Approvals" => "org/globex/approver/ada",
        "Audit" => "org/globex/auditor/aki",
        of if of == lookup.split(',').next().unwrap_or_default() => "org/globex/agent/bot-1",
        _ => "org/globex/admin/ann",
    };
    let channel = site.connect(who).await.unwrap();
    let mut agent = ShackleDaemonClient::new(channel.clone());
    let mut sessions = SessionsClient::new(channel.clone());
    let mut budgets = BudgetsClient::new(channel.clone());
    let mut guards = GuardsClient::new(channel.clone());
    let mut halts = HaltsClient::new(channel.clone());
    let mut approvals = ApprovalsClient::new(channel.clone());
    let (session_id, approval_id, scope) = (ids.session.clone(), ids.approval.clone(), ids.scope.to_owned());
    let of_session = format!("session/{session_id}");
    let (request_id, justification) = ("looks".to_owned(), "looks".to_owned());
    match lookup {
        "PreExec" => agent.pre_exec(call(&session_id, 1)).await.map(drop),
        "PostExec" => {
            let report = shackle::PostExecNotification {
                session_id,
                call_number: 1,
                ..Default::default()
            };
            agent.post_exec(report).await.map(drop)
        }
        "Heartbeat" => {
            let pulse = shackle::Heartbeat {
                session_id,
                ..Default::default()
            };
            agent.heartbeat(pulse).await.map(drop)
        }
        "GetSessionState" | "GetSessionState, stale" => {
            let allow_stale = lookup.ends_with("stale");
            let get = shackle::GetSessionStateRequest {
                session_id,
                allow_stale,
            };
            agent.get_session_state(get).await.map(drop)
        }
        "EndSession" => {
            let end = shackle::EndSessionRequest {
                session_id,
                ..Default::default()
            };
            agent.end_session(end).await.map(drop)
        }
        "Register" => {
            let resume = shackle::RegisterRequest {
                agent_id: "bot-1".to_owned(),
                session_id,
                ..Default::default()
            };
            agent.register(resume).await.map(drop)
        }
        "WaitApproval" => {
            let wait = shackle::WaitApprovalRequest {
                session_id,
                approval_id,
            };
            agent.wait_approval(wait).await.map(drop)
        }
        "WatchControl" => {
            let session_ids = vec![session_id];
            agent
                .watch_control(shackle::WatchControlRequest { session_ids })
                .await
                .map(drop)
        }
        "Sessions.Get" => sessions
            .get(admin::SessionsGetRequest { session_id })
            .await
            .map(drop),
        "Sessions.Pause" => {
            let pause = admin::SessionsPauseRequest {
                request_id,
                session_id,
                justification,
            };
            sessions.pause(pause).await.map(drop)
        }
        "Sessions.List" => {
            let organization = match scope.split_once("/guard/") {
                Some((_, "none")) => "org/none",
                Some((organization, _)) => organization,
                None => &scope,
            };
            let list = admin::SessionsListRequest {
                scope: organization.to_owned(),
                ..Default::default()
            };
            sessions.list(list).await.map(drop)
        }
        "Sessions.Resume" => {
            let resume = admin::SessionsResumeRequest {
                request_id,
                session_id,
                justification,
            };
            sessions.resume(resume).await.map(drop)
        }
        "Sessions.ClearLabels" => {
            let clear = admin::SessionsClearLabelsRequest {
                request_id,
                session_id,
                justification,
                labels: Vec::new(),
            };
            sessions.clear_labels(clear).await.map(drop)
        }
        "Sessions.Terminate" => {
            let terminate = admin::SessionsTerminateRequest {
                request_id,
                session_id,
                justification,
            };
            sessions.terminate(terminate).await.map(drop)
        }
        "Sessions.ResetCircuit" | "Sessions.ResetCircuit, scope" => {
            let by_scope = lookup.ends_with("scope");
            let reset = admin::SessionsResetCircuitRequest {
                request_id,
                session_id: if by_scope { String::new() } else { session_id },
                justification,
                scope: if by_scope { scope } else { String::new() },
            };
            sessions.reset_circuit(reset).await.map(drop)
        }
        "Budgets.Get" => budgets.get(admin::BudgetsGetRequest { scope }).await.map(drop),
        "Budgets.Get, session" => {
            let get = admin::BudgetsGetRequest { scope: of_session };
            budgets.get(get).await.map(drop)
        }
        "Budgets.Set, session" => {
            let set = admin::BudgetsSetRequest {
                request_id,
                scope: of_session,
                limit: Some(admin::budgets_set_request::Limit::AmountNanos(1)),
                justification,
            };
            budgets.set(set).await.map(drop)
        }
        "Budgets.Grant, session" => {
            let grant = admin::BudgetsGrantRequest {
                request_id,
                scope: of_session,
                amount_nanos: 1,
                justification,
            };
            budgets.grant(grant).await.map(drop)
        }
        "Budgets.Adjust, session" => {
            let adjust = admin::BudgetsAdjustRequest {
                request_id,
                scope: of_session,
                amount_nanos: 1,
                justification,
            };
            budgets.adjust(adjust).await.map(drop)
        }
        "Budgets.Allocate, session" => {
            let allocate = admin::BudgetsAllocateRequest {
                request_id,
                scope: of_session,
                guard_id: "team".to_owned(),
                amount_nanos: 1,
                ..Default::default()
            };
            budgets.allocate(allocate).await.map(drop)
        }
        "Budgets.Return, session" => {
            let order = admin::BudgetsReturnRequest {
                request_id,
                scope: of_session,
                ..Default::default()
            };
            budgets.r#return(order).await.map(drop)
        }
        "Budgets.List" => {
            let list = admin::BudgetsListRequest {
                scope,
                ..Default::default()
            };
            budgets.list(list).await.map(drop)
        }
        "Guards.Get" => {
            let effective = false;
            guards
                .get(admin::GuardsGetRequest { scope, effective })
                .await
                .map(drop)
        }
        "Guards.Put" | "Guards.PutBundle" => {
            let put = admin::GuardsPutRequest {
                request_id,
                scope,
                config: Some(shackle::GuardConfig::default()),
                justification,
                signature: Vec::new(),
            };
            match lookup {
                "Guards.Put" => guards.put(put).await.map(drop),
                _ => guards
                    .put_bundle(wire::admin::bundle::from_single_put(put))
                    .await
                    .map(drop),
            }
        }
        "Guards.Check" => {
            let check = admin::GuardsCheckRequest {
                subject: Some(admin::guards_check_request::Subject::SessionId(session_id)),
                tool_name: "tool".to_owned(),
                ..Default::default()
            };
            guards.check(check).await.map(drop)
        }
        "Halts.Engage" | "Halts.Engage, session" => {
            let engage = admin::HaltsEngageRequest {
                request_id,
                scope: if lookup.ends_with("session") {
                    of_session
                } else {
                    scope
                },
                reason: justification,
                ..Default::default()
            };
            halts.engage(engage).await.map(drop)
        }
        "Halts.Release" | "Halts.Release, session" => {
            let release = admin::HaltsReleaseRequest {
                request_id,
                scope: if lookup.ends_with("session") {
                    of_session
                } else {
                    scope
                },
                justification,
                ..Default::default()
            };
            halts.release(release).await.map(drop)
        }
        "Identities.Revoke" => {
            let revoke = admin::IdentitiesRevokeRequest {
                request_id,
                identity: scope.replace("/guard/", "/operator/"),
                reason: justification,
                ..Default::default()
            };
            IdentitiesClient::new(channel).revoke(revoke).await.map(drop)
        }
        "Credentials.Revoke" => {
            let revoke = admin::CredentialsRevokeRequest {
                request_id,
                key_id: ids.key.clone(),
                reason: justification,
            };
            CredentialsClient::new(channel).revoke(revoke).await.map(drop)
        }
        "Credentials.EndConsole" => {
            let end = admin::CredentialsEndConsoleRequest {
                identity: scope.replace("/guard/", "/operator/"),
                reason: justification,
            };
            CredentialsClient::new(channel).end_console(end).await.map(drop)
        }
        "Identities.Reinstate" => {
            let reinstate = admin::IdentitiesReinstateRequest {
                request_id,
                identity: scope.replace("/guard/", "/operator/"),
                justification,
            };
            IdentitiesClient::new(channel).reinstate(reinstate).await.map(drop)
        }
        "Approvals.Get" => approvals
            .get(admin::ApprovalsGetRequest { approval_id })
            .await
            .map(drop),
        "Approvals.Decide" => {
            let decide = admin::ApprovalsDecideRequest {
                request_id,
                approval_id,
                decision: admin::ApprovalDecision::Reject.into(),
                info_digest: vec![7; 32],
                ..Default::default()
            };
            approvals.decide(decide).await.map(drop)
        }
        "Audit.GetEntry" => {
            let get = audit::AuditGetEntryRequest { sequence: ids.entry };
            AuditClient::new(channel).get_entry(get).await.map(drop)
        }
        other => panic!("no such lookup: {other}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_others_have_is_answered_like_what_is_not_there() {
    let site = Site::start("[limits]\nregisters_per_second_per_address = 0\n")
        .await
        .unwrap();
    let there = something(&site).await.unwrap();
    // As long, and of the same letters.
    let none = |id: &str| id.chars().rev().collect::<String>();
    let nowhere = Ids {
        session: format!("ses_{}", none(&there.session[4..])),
        approval: format!("apr_{}", none(&there.approval[4..])),
        scope: "org/acme/guard/none",
        key: none(&there.key),
        entry: 1_000_000,
    };
    for lookup in LOOKUPS {
        let mut answers = Vec::new();
        for ids in [&there, &nowhere] {
            let status = ask(&site, lookup, ids).await.expect_err(lookup);
            assert!(
                matches!(status.code(), Grpc::NotFound | Grpc::PermissionDenied),
                "{lookup}: {status:?}"
            );
            // Its leader's address is the same in each, and may have an entry's number in it.
            let failure = RpcError::from_status(&status).with_leader(None);
            let mut said = format!("{:?} {failure:?}", status.code());
            for id in [
                &ids.session,
                &ids.approval,
                &ids.key,
                ids.scope,
                &ids.entry.to_string(),
            ] {
                said = said.replace(id, "…");
            }
            answers.push(said.replace(&ids.scope.replace("/guard/", "/operator/"), "…"));
        }
        assert_eq!(answers[0], answers[1], "{lookup}");
    }
    site.stop().await;
}
