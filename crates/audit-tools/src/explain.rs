//! Finds an audit entry for `haltgate audit explain`, with the guards and the approval that it
//! refers to.

use std::collections::BTreeMap;
use std::io::BufReader;
use std::path::Path;

use haltgate_audit::facts::DecisionInputs;
use haltgate_audit::{Entry, Kind};
use haltgate_client::remote::Remote;
use haltgate_decision::Digest;
use haltgate_protocol::audit_export::Line;
use haltgate_protocol::proto::haltgate::admin::v1::GuardsListRequest;
use haltgate_protocol::proto::haltgate::audit::v1::{AuditGetEntryRequest, AuditSearchRequest};
use haltgate_state_machine::Guard;
use haltgate_terminal::file_error;

use crate::error::ToolError;

/// The known guards, by the digest with which audit entries refer to them.
type Guards = BTreeMap<Digest, Guard>;

/// An entry, and the information from other records that explains it.
#[derive(Debug)]
pub struct FoundEntry {
    pub entry: Entry,
    /// The users who had approved the call, if the entry is a verdict.
    pub approved_by: Option<String>,
    guards: Guards,
}

impl FoundEntry {
    /// Returns the policy rules that matched or could not be evaluated. A rule is identified by its
    /// ID, or by its position if its guard is not available.
    pub fn matched_rules(&self) -> Vec<String> {
        let Self { entry, guards, .. } = self;
        let metadata = DecisionInputs::from_entry(entry).unwrap_or_default().metadata;
        // `metadata.guards` is empty if only one guard applied. The entry's policy digest then
        // identifies that guard.
        let single_guard = Digest::from_slice(&entry.policy_digest);
        let mut rules = Vec::new();
        for (digest, hits) in metadata.guards.iter().chain(&single_guard).zip(&metadata.rules) {
            for index in 0..haltgate_decision::policy::RULES_MAX {
                let remark = match index {
                    _ if hits.unevaluable.contains(index) => " (could not be evaluated)",
                    _ if hits.matching.contains(index) => "",
                    _ if hits.unresolved.contains(index) => {
                        " (may apply, because an inspection is unresolved)"
                    }
                    _ => continue,
                };
                let number = index + 1;
                let name = match guards.get(digest).and_then(|guard| guard.rules.get(index)) {
                    Some(rule) => rule.id.to_string(),
                    None => {
                        format!("rule {number} of guard {digest} (use --file with an export to see its ID)")
                    }
                };
                rules.push(name + remark);
            }
        }
        rules
    }
}

/// Fetches an entry from the cluster. If policy rules were evaluated for it, this also loads the
/// current guards.
pub async fn fetch(remote: &Remote, sequence: u64) -> Result<FoundEntry, ToolError> {
    let mut guards = Guards::new();
    let response = remote
        .call(AuditGetEntryRequest {
            sequence,
            sign: false,
        })
        .await?;
    let entry = haltgate_protocol::audit::entry(&response.entry.unwrap_or_default())
        .map_err(ToolError::InvalidResponse)?;
    if DecisionInputs::from_entry(&entry).is_some_and(|inputs| !inputs.metadata.rules.is_empty()) {
        for listed in remote.list(GuardsListRequest::default()).await? {
            if let Ok(guard) = haltgate_conversions::guard_config::guard(&listed.config.unwrap_or_default()) {
                guards.insert(guard.digest(), guard);
            }
        }
    }
    let approved_by = fetch_approvers(remote, &entry).await;
    Ok(FoundEntry {
        entry,
        approved_by,
        guards,
    })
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
    approvers(&haltgate_protocol::audit::entry(&decision).ok()?)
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

/// Finds an entry in an export, with the guards and the approval that were recorded before it. The
/// export is not verified.
pub fn find_in_export(path: &Path, sequence: u64) -> Result<FoundEntry, ToolError> {
    let (mut decisions, mut guards) = (BTreeMap::new(), Guards::new());
    let lines = BufReader::new(std::fs::File::open(path).map_err(file_error(path))?);
    for line in serde_json::Deserializer::from_reader(lines).into_iter() {
        let Line::Entry(line) = line.map_err(ToolError::Decode)? else {
            continue;
        };
        if line.sequence == sequence {
            let entry = Entry::try_from(*line).map_err(ToolError::MalformedField)?;
            let approved_by = decisions
                .remove(&entry.approval_id)
                .filter(|_| entry.kind == Kind::Verdict);
            return Ok(FoundEntry {
                entry,
                approved_by: approved_by.flatten(),
                guards,
            });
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
    Err(ToolError::EntryNotInExport {
        path: path.to_owned(),
        sequence,
    })
}
