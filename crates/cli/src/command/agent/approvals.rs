//! `haltgate approvals`: what people are asked, and what they decide.

use client::request_id;
use serde_json::{Value, json};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::shackle::v1::{ApprovalStatus, Successor};

use crate::args::{Approvals, DecideApproval, Output};
use crate::connection::Remote;
use crate::error::CliError;
use crate::export::{hex, unhex};
use crate::output;

/// What `show` tells, in the order in which it is judged.
const FIELDS: &str = "approval status reason exceeded_meter noticed signals labels tool params estimate_usd model estimated_tokens \
     organization agent requested_by session call_number opened_at expires_at \
     decided_by decided_at note successor nonce params_hash info_digest";

pub async fn run(command: Approvals, output: Output) -> Result<(), CliError> {
    use admin::ApprovalDecision;
    match command {
        Approvals::List { remote, all } => list(&Remote::open(&remote)?, all, output).await,
        Approvals::Show { remote, approval } => {
            let shown = show(&Remote::open(&remote)?, approval).await?;
            let mut row = approval_json(&shown);
            if output == Output::Table {
                for_people(&mut row);
            }
            output::object(output, &row, FIELDS);
            Ok(())
        }
        Approvals::Approve { decide } => rule(decide, ApprovalDecision::Approve, None, output).await,
        Approvals::Reject { decide } => rule(decide, ApprovalDecision::Reject, None, output).await,
        Approvals::Defer { decide } => rule(decide, ApprovalDecision::Defer, None, output).await,
        Approvals::Escalate { decide } => rule(decide, ApprovalDecision::Escalate, None, output).await,
        Approvals::Modify { decide, params } => {
            let successor = Successor {
                params_json: params.into_bytes(),
                ..Successor::default()
            };
            rule(decide, ApprovalDecision::Modify, Some(successor), output).await
        }
        Approvals::Watch { remote } => watch(&Remote::open(&remote)?, output).await,
    }
}

async fn list(remote: &Remote, all: bool, output: Output) -> Result<(), CliError> {
    let wanted = admin::ApprovalsListRequest {
        all,
        ..Default::default()
    };
    let mut rows: Vec<Value> = remote.list(wanted).await?.iter().map(approval_json).collect();
    let columns = "approval status organization agent tool estimate_usd reason expires_at";
    if output == Output::Table {
        rows.iter_mut().for_each(for_people);
    }
    output::list(output, &rows, columns);
    Ok(())
}

async fn show(remote: &Remote, approval_id: String) -> Result<admin::Approval, CliError> {
    let request = admin::ApprovalsGetRequest { approval_id };
    let answer = remote.call(request).await?;
    let shown = answer
        .approval
        .ok_or_else(|| CliError::failure("the node answered nothing".to_owned()))?;
    // What is echoed has to be of what was seen here, not of what the node says that it showed.
    let is_open = matches!(
        shown.status(),
        ApprovalStatus::Pending | ApprovalStatus::Deferred | ApprovalStatus::Escalated
    );
    if is_open {
        let seen = wire::admin::approval::info_digest(&shown)
            .map_err(CliError::failure)?;
        if seen.as_bytes() != shown.info_digest.as_slice() {
            return Err(CliError::failure(
                "info_digest is not of what the node showed: do not decide on it".to_owned(),
            ));
        }
    }
    Ok(shown)
}

async fn rule(
    decide: DecideApproval,
    decision: admin::ApprovalDecision,
    successor: Option<Successor>,
    output: Output,
) -> Result<(), CliError> {
    let remote = Remote::open(&decide.remote)?;
    let info_digest = match decide.info_digest {
        Some(hex) => unhex(&hex, "info_digest")
            .map_err(|_| CliError::usage(format!("{hex:?} is not a digest in hex")))?,
        // Whoever names no digest is told what it is of, before it counts.
        None => {
            let shown = show(&remote, decide.approval.clone()).await?;
            let params = String::from_utf8_lossy(&shown.params_json);
            output::note(&output::one_line(&format!("{} {params}", watched(&shown))));
            shown.info_digest
        }
    };
    let unseen = decide.without_params;
    let request = admin::ApprovalsDecideRequest {
        request_id: request_id(),
        approval_id: decide.approval,
        decision: decision.into(),
        info_digest,
        note: decide.note,
        successor,
        without_params: unseen,
    };
    let answer = remote.call(request).await?;
    let successor = answer.successor.as_ref();
    let status = word(answer.status().as_str_name());
    let value = json!({
        "approval": answer.approval_id,
        "status": status,
        "log_index": answer.log_index,
        "successor": successor.map(|successor| json!({
            "call_number": successor.call_number, "nonce": successor.nonce,
        })),
    });
    let words = format!(
        "{} is {status} (log index {})",
        answer.approval_id, answer.log_index
    );
    output::done(output, &value, &words);
    Ok(())
}

async fn watch(remote: &Remote, output: Output) -> Result<(), CliError> {
    let mut stream = remote.follow(admin::ApprovalsWatchRequest {}).await?;
    loop {
        let next = stream.message().await.map_err(CliError::from)?;
        let Some(next) = next else { return Ok(()) };
        let Some(approval) = next.approval else {
            match output {
                Output::Json => {
                    output::outln!("{}", json!({ "open_end": true, "log_index": next.log_index }))
                }
                Output::Table => output::outln!("-- what was open ends here; from here on changes --"),
            }
            continue;
        };
        let row = approval_json(&approval);
        match output {
            Output::Json => output::outln!("{row}"),
            Output::Table => output::outln!("{}", watched(&approval)),
        }
    }
}

fn watched(approval: &admin::Approval) -> String {
    let status = word(approval.status().as_str_name());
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
        "status": word(approval.status().as_str_name()),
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
        "noticed": wire::agent::labels::in_words(&approval.signals, &approval.labels),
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

/// A table has the nonce once, and marks what people have decided and the agent has not used yet.
fn for_people(row: &mut Value) {
    let Some(fields) = row.as_object_mut() else { return };
    fields.remove("nonce_text");
    if let Some(Value::String(status)) = fields.get_mut("status")
        && matches!(status.as_str(), "approved" | "modified")
    {
        status.push_str(" (waiting for the agent)");
    }
}

/// `APPROVAL_STATUS_PENDING` is `pending`.
fn word(name: &str) -> String {
    name.trim_start_matches("APPROVAL_STATUS_").to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::{admin, watched};
    use crate::output::tests::{HOSTILE, assert_harmless};

    #[test]
    fn an_approval_of_hostile_names_is_one_harmless_line() {
        let name = || HOSTILE.to_owned();
        assert_harmless(&watched(&admin::Approval {
            approval_id: name(),
            organization_id: name(),
            agent_id: name(),
            tool_name: name(),
            reason: name(),
            ..Default::default()
        }));
    }
}
