//! Tests approvals by callback and by ID.

use std::io;
use std::sync::mpsc;

use haltgate_embedded::{Call, Decision, Haltgate, RunError, ToolOutput};
use serde_json::json;

use crate::fixture::{TIMEOUT, TestClock, call, run, start};

const GUARD: &str = "approvals.hitl_mode = 'always'\napprovals.approval_ttl_seconds = 600";

#[tokio::test]
async fn callback_decides_and_its_failures_reject() {
    let builder = Haltgate::builder().guard_toml(GUARD);
    let builder = builder.on_approval(|request| match request.params["n"].as_u64().unwrap() {
        1 => panic!("the callback is broken"),
        2 => Decision::Edit(json!(["not an object"])),
        3 => Decision::Reject,
        _ => Decision::Approve,
    });
    let (_haltgate, session) = start(builder).await;
    for number in 1..=3 {
        let result = run(&session, call(number, "0").wait_for_approval(TIMEOUT)).await;
        assert_eq!(result.unwrap_err(), "hitl_transition:reject", "{number}");
    }
    let result = run(&session, call(4, "0").wait_for_approval(TIMEOUT)).await;
    assert_eq!(result.unwrap(), json!({ "n": 4 }));
}

#[tokio::test]
async fn edit_reaches_the_tool_and_keeps_a_secret_that_the_approver_cannot_see() {
    let builder = Haltgate::builder().guard_toml(GUARD).on_approval(|request| {
        assert!(!format!("{request:?}").contains("hunter2"));
        let mut params = request.params.clone();
        params["amount"] = json!(5);
        Decision::Edit(params)
    });
    let (_haltgate, session) = start(builder).await;
    let call = Call::new("pay", json!({ "amount": 500, "token": "hunter2" })).secret("/token");
    let params = run(&session, call.wait_for_approval(TIMEOUT)).await;
    assert_eq!(params.unwrap(), json!({ "amount": 5, "token": "hunter2" }));
}

#[tokio::test]
async fn pending_call_can_be_decided_later_and_retried() {
    let (haltgate, session) = start(Haltgate::builder().guard_toml(GUARD)).await;
    let tool = |_| async { io::Result::Ok(ToolOutput::new(())) };
    let pending = session.run(call(1, "0").id("a"), tool).await;
    let Err(RunError::Hitl { approval_id, .. }) = pending else {
        panic!("{pending:?}")
    };
    haltgate.decide(&approval_id, Decision::Approve).unwrap();
    haltgate.decide(&approval_id, Decision::Reject).unwrap_err();
    run(&session, call(1, "0").id("a")).await.unwrap();
}

#[tokio::test]
async fn request_expires_while_the_callback_is_blocked() {
    let clock = TestClock::default();
    let (_unblock, blocked) = mpsc::channel::<()>();
    let builder = clock.builder().guard_toml(GUARD).on_approval(move |_| {
        clock.advance(601);
        let _ = blocked.recv();
        Decision::Approve
    });
    let (_haltgate, session) = start(builder).await;
    let result = run(&session, call(1, "0").wait_for_approval(TIMEOUT)).await;
    assert_eq!(result.unwrap_err(), "hitl_transition:terminal_no_effect");
}
