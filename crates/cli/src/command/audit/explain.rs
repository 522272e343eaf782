//! `haltgate audit explain`: prints an audit entry with its recorded facts, and recomputes its
//! verdict.
//!
//! A verdict's facts are the inputs from which it was computed. An entry that changes a guard
//! contains the new guard, which is printed instead of the facts.

use haltgate_audit::Kind;
use haltgate_audit::facts::DecisionInputs;
use haltgate_audit::verdict_replay::recompute_verdict;
use haltgate_audit_tools::explain;
use haltgate_conversions::guard_config::guard_config;
use haltgate_decision::session_labels::Findings;
use haltgate_decision::{Rule, hex};
use haltgate_protocol::guard_config::file;
use haltgate_state_machine::Guard;
use haltgate_terminal::CliError;
use haltgate_terminal::output::{self, Style};
use serde_json::{Value, json};

use crate::args::{Explain, Output};

const FIELDS: &str = "verdict sequence kind time actor organization agent session tool reason rule \
     explanation approval approved_by findings matched_rules all_reasons detail policy_digest";

/// Prints the entry. Fails afterward if its facts produce a different verdict than it records.
pub async fn run(args: Explain, output: Output) -> Result<(), CliError> {
    let sequence = args.sequence;
    let found = match (&args.file, &args.remote) {
        (Some(path), _) => explain::find_in_export(path, sequence)?,
        (None, Some(remote)) => Box::pin(explain::fetch(&remote.connect()?, sequence)).await?,
        (None, None) => {
            let message = "either --file or the connection options are required";
            return Err(CliError::usage(message));
        }
    };
    let rules = found.matched_rules();
    let (entry, approved_by) = (found.entry, found.approved_by);
    let unreadable = || {
        CliError::failure(format!(
            "cannot decode the recorded inputs of entry {sequence}: they are corrupt or were written by a newer version"
        ))
    };
    let facts = haltgate_audit::facts::lines(&entry).ok_or_else(unreadable)?;
    let guard = entry
        .guard_body()
        .map(|body| Guard::from_body(body).ok_or_else(unreadable));
    let guard = guard.transpose()?.as_ref().map(guard_config);
    // `replayed` is `None` if there is no verdict to recompute, and an error if the results differ.
    let replayed = (entry.kind == Kind::Verdict && entry.facts.is_some()).then(|| recompute_verdict(&entry));
    let decision = replayed.iter().flatten().next().map(|(decision, _)| decision);
    // The matched policy rules are omitted from the facts, because they are listed separately.
    let facts = Value::from_iter(facts.into_iter().filter(|(name, _)| name != "rules"));
    let metadata = DecisionInputs::from_entry(&entry).unwrap_or_default().metadata;
    let is_relevant = |signal: &haltgate_decision::Signal| {
        haltgate_protocol::agent::labels::is_relevant(*signal, &entry.reason)
    };
    let findings = Findings {
        signals: metadata.signals.iter().filter(is_relevant).collect(),
        labels: metadata.labels,
        ..Findings::default()
    };
    // R5, R5b, Q1 and Q2 are the built-in rules that check the budgets (see
    // docs/internals/specification.md).
    let explanation = decision.map(|decision| match (decision.rule, facts.get("exceeded_budget")) {
        (Rule::R5 | Rule::R5b | Rule::Q1 | Rule::Q2, Some(_)) => {
            "The call exceeds a budget; see `exceeded budget` below."
        }
        _ => decision.reason.explanation(),
    });
    let detail = if output == Output::Json {
        json!(entry.detail)
    } else {
        json!(entry.detail.to_string())
    };
    let value = json!({
        "sequence": sequence, "kind": entry.kind.as_str(), "time_ns": entry.timestamp.nanos(),
        "actor": entry.operator_id, "organization": entry.organization_id, "agent": entry.agent_id,
        "session": entry.session_id, "tool": entry.tool_name, "verdict": entry.verdict.map(|verdict| verdict.as_str()),
        "reason": entry.reason, "all_reasons": entry.all_reasons, "detail": detail,
        "rule": decision.map(|decision| format!("{:?}", decision.rule)), "explanation": explanation,
        "approval": entry.approval_id, "approved_by": approved_by,
        "findings": findings.to_string(), "matched_rules": rules,
        "policy_digest": hex(&entry.policy_digest), "facts": facts, "guard": guard,
    });
    // The text output omits the fields that are empty.
    let empty = [json!(null), json!(""), json!([])];
    let is_set = |field: &&str| value.get(field).is_none_or(|value| !empty.contains(value));
    let fields = Vec::from_iter(FIELDS.split(' ').filter(is_set));
    output.object(&value, &fields.join(" "));
    match guard {
        _ if output == Output::Json => {}
        Some(guard) => {
            let text = file::format(&guard).map_err(CliError::failure)?;
            output::outln!("\n{}", text.trim_end());
        }
        None if entry.facts.is_none() => output::outln!("\nThis entry has no recorded facts."),
        None => {
            output::headline(Style::Heading, "\nFacts and settings (unset values are omitted)");
            output.object(&facts, "");
        }
    }
    match replayed {
        Some(Err(mismatch)) => Err(CliError::failure(format!("entry {sequence}: {mismatch}"))),
        Some(Ok(_)) | None => Ok(()),
    }
}
