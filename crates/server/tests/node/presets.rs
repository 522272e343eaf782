//! Tests presets, workspaces and the directories of a call through the HTTP API.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a panic in a helper fails the test"
)]

use haltgate_protocol::proto::haltgate::admin::v1::approvals_client::ApprovalsClient;
use serde_json::{Value, json};

use crate::defaults::Agent;
use crate::http_api::{CALLS, approve};

const BOT: &str = "org/acme/agent/bot-1";
const ALLOWED: &str = "within_thresholds";
const OUTSIDE: &str = "policy:path.outside";

/// Returns the reason of the verdict for a call, to which `fields` are added.
async fn reason(agent: &mut Agent, tool: &str, params: Value, fields: Value) -> String {
    let mut body = json!({ "session_key": "run", "tool": tool, "params": params });
    body.as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    agent.post(CALLS, &body).await["reason"]
        .as_str()
        .unwrap()
        .to_owned()
}

async fn write(agent: &mut Agent, path: &str, fields: Value) -> String {
    reason(agent, "Write", json!({ "file_path": path }), fields).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lower_guards_and_limits_can_narrow_a_workspace_but_not_widen_it() {
    let mut agent = Agent::start().await;
    let organization = "extends = ['solo']\nworkspace = ['/srv/app']";
    agent.put_guard("org/acme", organization).await.unwrap();
    agent.put_guard(BOT, "workspace = ['/srv']").await.unwrap();
    assert_eq!(write(&mut agent, "/srv/app/a", json!({})).await, ALLOWED);
    assert_eq!(write(&mut agent, "/srv/other/a", json!({})).await, OUTSIDE);
    let wider = json!({ "session_key": "wider", "limits": { "extends": ["solo"], "workspace": ["/srv"] } });
    assert_eq!(write(&mut agent, "/srv/other/a", wider).await, OUTSIDE);
    let narrower = json!({ "session_key": "narrower", "limits": { "workspace": ["/srv/app/web"] } });
    assert_eq!(
        write(&mut agent, "/srv/app/web/a", narrower.clone()).await,
        ALLOWED
    );
    assert_eq!(write(&mut agent, "/srv/app/a", narrower).await, OUTSIDE);
    agent.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn project_directory_counts_only_if_the_guard_asks_for_it() {
    let mut agent = Agent::start().await;
    let project = json!({ "project_dir": "/srv/app", "cwd": "/srv/app/web" });
    agent.put_guard(BOT, "extends = ['solo']").await.unwrap();
    assert_eq!(write(&mut agent, "a", project.clone()).await, OUTSIDE);
    agent
        .put_guard(BOT, "extends = ['solo']\nworkspace = ['.']")
        .await
        .unwrap();
    assert_eq!(write(&mut agent, "../b", project.clone()).await, ALLOWED);
    assert_eq!(write(&mut agent, "../../c", project).await, OUTSIDE);
    assert_eq!(
        write(&mut agent, "/srv/d", json!({ "project_dir": "/" })).await,
        OUTSIDE
    );
    agent.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeating_the_same_limits_adds_no_layers() {
    let mut agent = Agent::start().await;
    let fields = json!({ "limits": { "extends": ["team"], "workspace": ["/srv/app"] } });
    for number in 0..=haltgate_state_machine::guard::run_limits::LIMIT_LAYERS_MAX {
        assert_eq!(
            write(&mut agent, &format!("{number}.txt"), fields.clone()).await,
            ALLOWED
        );
    }
    assert_eq!(
        reason(&mut agent, "pay", json!({}), fields).await,
        "policy:unlisted-tool"
    );
    agent.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn approval_is_valid_only_in_its_directory() {
    let mut agent = Agent::start().await;
    agent.put_guard(BOT, "extends = ['solo']").await.unwrap();
    let call = |cwd: &str| {
        json!({
            "session_key": "run", "tool": "Write", "params": { "file_path": "a" }, "cwd": cwd, "follow_approval": true,
        })
    };
    let pending = agent.post(CALLS, &call("/srv/one")).await;
    let mut approver = ApprovalsClient::new(agent.node.connect("org/acme/approver/ada").await.unwrap());
    approve(&mut approver, pending["approval"]["id"].as_str().unwrap()).await;
    assert_eq!(agent.post(CALLS, &call("/srv/two")).await["verdict"], "HITL");
    assert_eq!(agent.post(CALLS, &call("/srv/one")).await["verdict"], "ALLOW");
    agent.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_protects_its_configured_data_directory() {
    let mut agent = Agent::start().await;
    agent.put_guard(BOT, "extends = ['solo']").await.unwrap();
    let params = json!({ "file_path": agent.node.dir.join("data/file") });
    assert_eq!(
        reason(&mut agent, "Read", params, json!({})).await,
        "policy:haltgate.access"
    );
    agent.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_test_can_run_30_times_but_not_forever() {
    let mut agent = Agent::start().await;
    agent
        .put_guard(BOT, "extends = ['solo']\nworkspace = ['/srv/app']")
        .await
        .unwrap();
    let mut allowed = 0;
    loop {
        let response = agent.call("run", "Bash", json!({ "command": "make test" })).await;
        if response["verdict"] != "ALLOW" {
            assert_eq!(response["reason"], "loop_detected");
            break;
        }
        allowed += 1;
        assert!(allowed < 40);
        let report = json!({ "session_key": "run", "call": response["request_id"], "ok": false });
        let settled = agent.post("/v1/calls/outcome", &report).await;
        assert_eq!(settled["warnings"], json!([]));
    }
    assert!(allowed >= 30, "{allowed}");
    agent.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_of_256_rules_decides() {
    let mut agent = Agent::start().await;
    let rule = |number| format!("[[rules]]\nid = 'r{number}'\ntools = ['t{number}']\nsignals = ['tool.*']\n");
    agent
        .put_guard(BOT, &String::from_iter((1..=256).map(rule)))
        .await
        .unwrap();
    assert_eq!(
        reason(&mut agent, "t256", json!({}), json!({})).await,
        "policy:r256"
    );
    assert_eq!(reason(&mut agent, "t0", json!({}), json!({})).await, ALLOWED);
    assert!(
        agent
            .put_guard(BOT, &String::from_iter((1..=257).map(rule)))
            .await
            .is_err()
    );
    agent.node.stop().await;
}
