//! Obtains verdicts and waits for approvals, for both model calls and tool calls.

use std::collections::HashMap;
use std::time::Duration;

use haltgate_client::{Attempt, Client, Wait};
use haltgate_protocol::proto::shackle::v1 as sp;
use hyper::StatusCode;
use tokio::time::sleep;

use crate::cluster::interrupts::Interrupts;
use crate::cluster::reports::Reporter;
use crate::cluster::sessions::Session;
use crate::failure::Failure;

/// The longest wait for an approver. An approval request normally expires much earlier.
const APPROVAL_WAIT_MAX: Duration = Duration::from_secs(24 * 3_600);
/// The delay before a renewal that has failed is repeated.
const RENEWAL_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Requests a verdict. This must not be canceled, because an ALLOW that nobody receives would leave
/// its hold open. A model call does not overtake the calls that wait for `awaited_balances`.
pub async fn request(
    session: &Session,
    reporter: &Reporter,
    attempt: &Attempt,
    awaited_balances: Vec<u64>,
) -> Result<sp::PreExecResponse, Failure> {
    let mut request = attempt.request().clone();
    if let Some(call) = &mut request.model_call {
        call.awaited_balances = awaited_balances;
    }
    let result = Box::pin(session.client.pre_exec(request))
        .await
        .map_err(Failure::from);
    // The cluster may have allowed the call in a response that was lost, so release its hold.
    if result
        .as_ref()
        .map_or_else(Failure::is_outage, Attempt::may_hide_allow)
    {
        drop(reporter.send(
            &session.settlement_client,
            attempt.report(sp::Execution::NotStarted),
        ));
    }
    result
}

/// Fails unless the guards allow a model without approval. This is a dry run, which holds nothing.
pub async fn check_model(
    client: &Client,
    session_id: &str,
    model: &str,
    provider: &str,
    tags: &HashMap<String, String>,
) -> Result<(), Failure> {
    let request = sp::PreExecRequest {
        session_id: session_id.to_owned(),
        request_id: haltgate_client::request_id(),
        model: model.to_owned(),
        model_call: Some(sp::ModelCall {
            provider: provider.to_owned(),
            ..sp::ModelCall::default()
        }),
        dry_run: true,
        tags: tags.clone(),
        ..sp::PreExecRequest::default()
    };
    let verdict = match Box::pin(client.pre_exec(request)).await.map_err(Failure::from) {
        // The cluster returns this error only if nothing else denies the call.
        Err(failure) if failure.held_balance.is_some() => return Ok(()),
        result => result?,
    };
    if verdict.reason_class() == sp::ReasonClass::Allowed {
        return Ok(());
    }
    let reason = verdict.reason.trim_start_matches("dry_run:");
    let message = format!("Haltgate refused this request ({reason}), which uses the model {model}.");
    let status = match verdict.reason_class() {
        sp::ReasonClass::Temporary => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::PAYMENT_REQUIRED,
    };
    Err(Failure::new(status, reason, message))
}

/// Waits for an approver's decision, and prepares `attempt` to be sent again.
pub async fn wait_for_approval(
    session: &Session,
    attempt: &mut Attempt,
    wait: Wait,
    interrupts: &mut Interrupts,
) -> Result<(), Failure> {
    let _slot = session.approval_waits.reserve(session.key.consumer(), 1)?;
    let decided = async {
        sleep(wait.delay).await;
        Ok(session
            .approval_client
            .wait_approval(wait.approval, APPROVAL_WAIT_MAX)
            .await?)
    };
    attempt.on_decision(interrupts.guard(Box::pin(decided)).await?);
    Ok(())
}

/// Renews the holds of allowed calls after each third of `ttl`, until the future is dropped.
pub async fn renew(client: &Client, heartbeat: &sp::Heartbeat, ttl: Duration) -> ! {
    let interval = (ttl / 3).max(RENEWAL_RETRY_DELAY);
    let mut delay = interval;
    loop {
        sleep(delay).await;
        let result = Box::pin(client.heartbeat(heartbeat)).await;
        delay = if result.is_ok() {
            interval
        } else {
            RENEWAL_RETRY_DELAY
        };
    }
}
