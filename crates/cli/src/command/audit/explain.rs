//! `haltgate explain`: prints an audit entry with its recorded facts, and recomputes its verdict.
//!
//! A verdict's facts are the inputs from which it was computed. An entry that changes a guard
//! contains the new guard, which is printed instead of the facts.

use std::collections::BTreeMap;
use std::io::BufReader;
use std::path::Path;

use haltgate_audit::facts::{CallMetadata, DecisionInputs};
use haltgate_audit::signed_command::{Proof, revocation_keys};
use haltgate_audit::verdict_replay::recompute_verdict;
use haltgate_audit::{Entry, Kind};
use haltgate_client::remote::Remote;
use haltgate_decision::session_labels::Findings;
use haltgate_decision::{Digest, Rule, hex};
use haltgate_state_machine::Guard;
use haltgate_terminal::output::{self, Style};
use haltgate_wire::guard_config::guard_config;
use haltgate_wire::proto::haltgate::admin::v1::GuardsListRequest;
use haltgate_wire::proto::haltgate::audit::v1::{AuditGetEntryRequest, AuditSearchRequest};
use serde_json::{Value, json};

use crate::args::{Explain, Output};
use crate::error::{CliError, file_error};
use haltgate_wire::audit_export::Line;

const FIELDS: &str = "verdict sequence kind time actor signed organization agent session tool reason rule \
     explanation approval approved_by findings matched_rules all_reasons detail policy_digest";

/// The known guards, by the digest with which audit entries refer to them.
type Guards = BTreeMap<Digest, Guard>;

/// Prints the entry. Fails afterward if its facts produce a different verdict than it records.
pub async fn run(args: Explain, output: Output) -> Result<(), CliError> {
    let sequence = args.sequence;
    let mut guards = Guards::new();
    let (entry, approved_by) = match (&args.file, &args.remote) {
        (Some(path), _) => find(path, sequence, &mut guards)?,
        (None, Some(remote)) => {
            let remote = remote.connect()?;
            let entry = fetch(&remote, sequence, &mut guards).await?;
            let approved_by = fetch_approvers(&remote, &entry).await;
            (entry, approved_by)
        }
        (None, None) => {
            let message = "either --file or the connection options are required";
            return Err(CliError::usage(message));
        }
    };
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
    let rules = matched_rules(&entry, &metadata, &guards);
    let is_relevant = |signal: &haltgate_decision::Signal| {
        haltgate_wire::agent::labels::is_relevant(*signal, &entry.reason)
    };
    let findings = Findings {
        signals: metadata.signals.iter().filter(is_relevant).collect(),
        labels: metadata.labels,
        ..Findings::default()
    };
    // R5, R5b, Q1 and Q2 are the built-in rules that check the budget accounts (see
    // docs/internals/specification.md).
    let explanation = decision.map(|decision| match (decision.rule, facts.get("exceeded_meter")) {
        (Rule::R5 | Rule::R5b | Rule::Q1 | Rule::Q2, Some(_)) => {
            "The call exceeds a meter, and possibly a budget; see `exceeded meter` below."
        }
        _ => decision.reason.explanation(),
    });
    // The signature is only displayed here. `audit verify` verifies it.
    let proof = entry.signed_command.as_deref().and_then(Proof::parse);
    let signed = proof.and_then(|proof| {
        // A command from the CLI has one signed statement. A command from the console has several:
        // the user's sign-in comes first, and the command itself comes last.
        let method = match proof.signed.len() {
            0 | 1 => "signed with",
            _ => "signed in the console for",
        };
        // The first revocation key identifies the user's certificate as `serial/HEX`.
        let serial = revocation_keys(proof.certificates.first()?).into_iter().next()?;
        let verb = &proof.signed.last()?.0.command.kind;
        Some(format!("{verb} command, {method} certificate {serial}"))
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
        "signed": signed, "approval": entry.approval_id, "approved_by": approved_by,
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
            let text = toml::to_string(&guard).map_err(CliError::failure)?;
            output::outln!("\n{}", text.trim_end());
        }
        None if entry.facts.is_none() => output::outln!("\nThis entry has no recorded facts."),
        None => {
            output::headline(Style::Heading, "\nFacts (unset values are omitted)");
            output.object(&facts, "");
        }
    }
    match replayed {
        Some(Err(mismatch)) => Err(CliError::failure(format!("entry {sequence}: {mismatch}"))),
        Some(Ok(_)) | None => Ok(()),
    }
}

/// Returns the policy rules that matched or could not be evaluated. A rule is identified by its ID,
/// or by its position if its guard is not available.
fn matched_rules(entry: &Entry, metadata: &CallMetadata<'_>, guards: &Guards) -> Vec<String> {
    // `metadata.guards` is empty if only one guard applied. The entry's policy digest then
    // identifies that guard.
    let single_guard = Digest::from_slice(&entry.policy_digest);
    let mut rules = Vec::new();
    for (digest, hits) in metadata.guards.iter().chain(&single_guard).zip(&metadata.rules) {
        for index in 0..haltgate_decision::policy::RULES_MAX {
            let remark = match index {
                _ if hits.unevaluable.contains(index) => " (could not be evaluated)",
                _ if hits.matching.contains(index) => "",
                _ if hits.unresolved.contains(index) => " (may apply, because an inspection is unresolved)",
                _ => continue,
            };
            let number = index + 1;
            let name = match guards.get(digest).and_then(|guard| guard.rules.get(index)) {
                Some(rule) => rule.id.to_string(),
                None => format!("rule {number} of guard {digest} (use --file with an export to see its ID)"),
            };
            rules.push(name + remark);
        }
    }
    rules
}

/// Fetches an entry from the cluster. If policy rules were evaluated for it, this also loads the
/// current guards.
async fn fetch(remote: &Remote, sequence: u64, guards: &mut Guards) -> Result<Entry, CliError> {
    let response = remote
        .call(AuditGetEntryRequest {
            sequence,
            sign: false,
        })
        .await?;
    let entry =
        haltgate_wire::audit::entry(&response.entry.unwrap_or_default()).map_err(CliError::failure)?;
    if DecisionInputs::from_entry(&entry).is_some_and(|inputs| !inputs.metadata.rules.is_empty()) {
        for listed in remote.list(GuardsListRequest::default()).await? {
            if let Ok(guard) = haltgate_wire::guard_config::guard(&listed.config.unwrap_or_default()) {
                guards.insert(guard.digest(), guard);
            }
        }
    }
    Ok(entry)
}

/// Returns the users who had approved the call of a verdict, if the search index has the decision.
async fn fetch_approvers(remote: &Remote, entry: &Entry) -> Option<String> {
    if entry.kind != Kind::Verdict || entry.approval_id.is_empty() {
        return None;
    }
    let request = AuditSearchRequest {
        approval_id: entry.approval_id.clone(),
        kind: Kind::ApprovalDecided.as_str().to_owned(),
        ..Default::default()
    };
    let hits = remote.call(request).await.ok()?.hits;
    let decision = hits
        .into_iter()
        .filter_map(|hit| hit.entry)
        .find(|decision| decision.sequence < entry.sequence)?;
    approvers(&haltgate_wire::audit::entry(&decision).ok()?)
}

/// Returns the users who approved a call, or `None` if the decision was not to approve it.
fn approvers(decision: &Entry) -> Option<String> {
    if !matches!(decision.reason.as_str(), "approve" | "modify") {
        return None;
    }
    let votes = haltgate_audit::facts::lines(decision)?
        .into_iter()
        .find(|(name, _)| name == "votes");
    Some(votes.map_or_else(|| decision.operator_id.clone(), |(_, votes)| votes))
}

/// Finds an entry in an export, and loads the guards recorded before it. For a verdict, this also
/// returns the users who had approved the call. The export is not verified.
fn find(path: &Path, sequence: u64, guards: &mut Guards) -> Result<(Entry, Option<String>), CliError> {
    let mut decisions = BTreeMap::new();
    let lines = BufReader::new(std::fs::File::open(path).map_err(file_error(path))?);
    for line in serde_json::Deserializer::from_reader(lines).into_iter() {
        let Line::Entry(line) = line.map_err(CliError::failure)? else {
            continue;
        };
        if line.sequence == sequence {
            let entry = Entry::try_from(*line).map_err(CliError::failure)?;
            let approved_by = decisions
                .remove(&entry.approval_id)
                .filter(|_| entry.kind == Kind::Verdict);
            return Ok((entry, approved_by.flatten()));
        }
        let Ok(entry) = Entry::try_from(*line) else {
            continue;
        };
        if entry.kind == Kind::ApprovalDecided {
            decisions.insert(entry.approval_id.clone(), approvers(&entry));
        } else if let Some(guard) = entry.guard_body().and_then(Guard::from_body) {
            guards.insert(guard.digest(), guard);
        }
    }
    let message = format!("{} has no entry {sequence}", path.display());
    Err(CliError::failure(message))
}
