//! `haltgate approvals`: lists, shows and decides approval requests.

use client::request_id;
use serde_json::{Value, json};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::shackle::v1::{ApprovalStatus, Successor};

use crate::args::{Approvals, DecideApproval, Output};
use crate::connection::Remote;
use crate::error::CliError;
use crate::export::{hex, unhex};
use crate::output;

/// The fields that `approvals show` prints, in the order in which an approver needs them.
const FIELDS: &str = "approval status reason exceeded_meter findings signals labels tool params estimate_usd model \
     estimated_tokens organization agent requested_by session call_number opened_at expires_at \
     decided_by decided_at note successor nonce params_hash info_digest";

pub async fn run(command: Approvals, output: Output) -> Result<(), CliError> {
    use admin::ApprovalDecision;
    match command {
        Approvals::List { remote, all } => list(&Remote::open(&remote)?, all, output).await,
        Approvals::Show { remote, approval } => {
            let fetched = fetch(&Remote::open(&remote)?, approval).await?;
            let mut row = approval_json(&fetched);
            if output == Output::Table {
                adapt_for_table(&mut row);
            }
            output::object(output, &row, FIELDS);
            Ok(())
        }
        Approvals::Approve { decide } => {
            submit_decision(decide, ApprovalDecision::Approve, None, output).await
        }
        Approvals::Reject { decide } => submit_decision(decide, ApprovalDecision::Reject, None, output).await,
        Approvals::Defer { decide } => submit_decision(decide, ApprovalDecision::Defer, None, output).await,
        Approvals::Escalate { decide } => {
            submit_decision(decide, ApprovalDecision::Escalate, None, output).await
        }
        Approvals::Modify { decide, params } => {
            let successor = Successor {
                params_json: params.into_bytes(),
                ..Successor::default()
            };
            submit_decision(decide, ApprovalDecision::Modify, Some(successor), output).await
        }
        Approvals::Watch { remote } => watch(&Remote::open(&remote)?, output).await,
    }
}

async fn list(remote: &Remote, all: bool, output: Output) -> Result<(), CliError> {
    let request = admin::ApprovalsListRequest {
        all,
        ..Default::default()
    };
    let mut rows: Vec<Value> = remote.list(request).await?.iter().map(approval_json).collect();
    let columns = "approval status organization agent tool estimate_usd reason expires_at";
    if output == Output::Table {
        rows.iter_mut().for_each(adapt_for_table);
    }
    output::list(output, &rows, columns);
    Ok(())
}

async fn fetch(remote: &Remote, approval_id: String) -> Result<admin::Approval, CliError> {
    let request = admin::ApprovalsGetRequest { approval_id };
    let response = remote.call(request).await?;
    let fetched = response
        .approval
        .ok_or_else(|| CliError::failure("the node's response contains no approval request"))?;
    // A decision repeats this digest. Recompute it, so that a compromised node cannot display one
    // call and obtain approval for another.
    let is_open = matches!(
        fetched.status(),
        ApprovalStatus::Pending | ApprovalStatus::Deferred | ApprovalStatus::Escalated
    );
    if is_open {
        let digest = wire::admin::approval::info_digest(&fetched).map_err(CliError::failure)?;
        if digest.as_bytes() != fetched.info_digest.as_slice() {
            return Err(
                CliError::failure("info_digest does not match the request that the node returned")
                    .with_hint("do not approve this request, because the node may be faulty or compromised"),
            );
        }
    }
    Ok(fetched)
}

async fn submit_decision(
    decide: DecideApproval,
    decision: admin::ApprovalDecision,
    successor: Option<Successor>,
    output: Output,
) -> Result<(), CliError> {
    let remote = Remote::open(&decide.remote)?;
    let info_digest = match decide.info_digest {
        Some(hex) => unhex(&hex, "info_digest").map_err(|_| {
            CliError::usage(format!(
                "invalid --info-digest {hex:?}: expected lowercase hexadecimal"
            ))
        })?,
        // Without a digest, show the user which call the decision applies to.
        None => {
            let fetched = fetch(&remote, decide.approval.clone()).await?;
            let params = String::from_utf8_lossy(&fetched.params_json);
            output::note(&output::one_line(&format!(
                "deciding on {} {params}",
                summary_line(&fetched)
            )));
            fetched.info_digest
        }
    };
    let without_params = decide.without_params;
    let request = admin::ApprovalsDecideRequest {
        request_id: request_id(),
        approval_id: decide.approval,
        decision: decision.into(),
        info_digest,
        note: decide.note,
        successor,
        without_params,
    };
    let response = remote.call(request).await?;
    let successor = response.successor.as_ref();
    let status = status_name(response.status().as_str_name());
    let value = json!({
        "approval": response.approval_id,
        "status": status,
        "log_index": response.log_index,
        "successor": successor.map(|successor| json!({
            "call_number": successor.call_number, "nonce": successor.nonce,
        })),
    });
    let message = format!(
        "approval request {} is {status} (log index {})",
        response.approval_id, response.log_index
    );
    output::summary(output, &value, &message);
    Ok(())
}

async fn watch(remote: &Remote, output: Output) -> Result<(), CliError> {
    let mut stream = remote.follow(admin::ApprovalsWatchRequest {}).await?;
    loop {
        let next = stream.message().await.map_err(CliError::from)?;
        let Some(next) = next else { return Ok(()) };
        let Some(approval) = next.approval else {
            let value = json!({ "initial_list_complete": true, "log_index": next.log_index });
            output::summary(output, &value, "-- end of open requests; waiting for changes --");
            continue;
        };
        let row = approval_json(&approval);
        match output {
            Output::Json => output::outln!("{row}"),
            Output::Table => output::outln!("{}", summary_line(&approval)),
        }
    }
}

fn summary_line(approval: &admin::Approval) -> String {
    let status = status_name(approval.status().as_str_name());
    let parts = [
        &approval.approval_id,
        &status,
        &approval.organization_id,
        &approval.agent_id,
        &approval.tool_name,
        &approval.reason,
    ];
    parts.map(|part| output::one_line(part)).join(" ")
}

fn approval_json(approval: &admin::Approval) -> Value {
    let params = String::from_utf8_lossy(&approval.params_json).into_owned();
    let usd = decision::NanoUsd::new(approval.estimate_nanos).to_string();
    json!({
        "approval": approval.approval_id,
        "status": status_name(approval.status().as_str_name()),
        "organization": approval.organization_id,
        "agent": approval.agent_id,
        "session": approval.session_id,
        "requested_by": approval.requested_by,
        "call_number": approval.call_number,
        "tool": approval.tool_name,
        "params": params,
        "params_hash": hex(&approval.params_hash),
        "nonce": approval.nonce,
        "nonce_text": approval.nonce.to_string(),
        "estimate_usd": usd,
        "reason": approval.reason,
        "exceeded_meter": approval.exceeded_meter,
        "model": approval.model,
        "estimated_tokens": (approval.estimated_tokens > 0).then_some(approval.estimated_tokens),
        "signals": approval.signals,
        "labels": approval.labels,
        "findings": wire::agent::labels::describe_findings(&approval.signals, &approval.labels),
        "opened_at_ns": approval.opened_at_ns,
        "expires_at_ns": approval.expires_at_ns,
        "info_digest": hex(&approval.info_digest),
        "decided_by": approval.decided_by,
        "decided_at_ns": approval.decided_at_ns,
        "note": approval.note,
        "successor": approval.successor.as_ref().map(|successor| json!({
            "call_number": successor.call_number, "nonce": successor.nonce,
            "params": String::from_utf8_lossy(&successor.params_json),
        })),
    })
}

/// Adapts a row for text output: shows the nonce only once, and marks approvals that the agent has
/// not used yet.
fn adapt_for_table(row: &mut Value) {
    let Some(fields) = row.as_object_mut() else { return };
    fields.remove("nonce_text");
    if let Some(Value::String(status)) = fields.get_mut("status")
        && matches!(status.as_str(), "approved" | "modified")
    {
        status.push_str(" (waiting for the agent)");
    }
}

/// Converts a protobuf name such as `APPROVAL_STATUS_PENDING` to `pending`.
fn status_name(name: &str) -> String {
    name.trim_start_matches("APPROVAL_STATUS_").to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::{admin, summary_line};
    use crate::output::tests::{HOSTILE, assert_sanitized};

    #[test]
    fn summary_line_escapes_hostile_names() {
        let name = || HOSTILE.to_owned();
        assert_sanitized(&summary_line(&admin::Approval {
            approval_id: name(),
            organization_id: name(),
            agent_id: name(),
            tool_name: name(),
            reason: name(),
            ..Default::default()
        }));
    }
}
