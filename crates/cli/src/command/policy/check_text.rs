//! `haltgate check`: runs one piece of text through the inspectors and policy rules, without a
//! cluster.
//!
//! An inspector analyzes one kind of tool parameter, such as a shell command, and its findings are
//! called signals. A guard is a set of policy rules, together with a list of tools that says which
//! inspector reads which parameter. The command builds a tool call that contains the text, and
//! evaluates it with a guard.

use daemon::OfflineSession;
use decision::session_labels::Findings;
use serde_json::json;
use wire::proto::shackle::v1::{Inspect, PreExecRequest, ToolFact};

use crate::args::{Check, Output, Preset};
use crate::command::guard::files;
use crate::command::policy::verdict_result;
use crate::error::{CliError, ExitStatus};

pub fn run(check: Check, output: Output) -> Result<(), CliError> {
    let mut guard = match &check.guard {
        Some(path) => files::read(path)?,
        None => files::parse(&files::presets(&[Preset::Team])).map_err(CliError::usage)?,
    };
    let has_kind = |inspect: &&Inspect| inspect.r#as == check.kind;
    // Use the guard's first tool that has this inspector, or else add such a tool to the guard.
    let existing_tool = guard.tools.iter().find_map(|entry| {
        let inspect = entry.inspect.iter().find(has_kind)?;
        // The entry's name may be a pattern, so replace its wildcards to get a matching name.
        Some((entry.tool.replace('*', "x"), inspect.path.clone()))
    });
    let (tool_name, keys) = existing_tool.unwrap_or_else(|| {
        let keys = vec!["text".to_owned()];
        let inspect = Inspect {
            path: keys.clone(),
            r#as: check.kind.clone(),
            allowlist: check.allowlist,
            optional: false,
            dialect: check.dialect.unwrap_or_default(),
        };
        guard.tools.push(ToolFact {
            tool: check.kind.clone(),
            inspect: vec![inspect],
            ..ToolFact::default()
        });
        (check.kind, keys)
    });
    // Nest the text under the keys. For example, `["a", "b"]` gives `{"a": {"b": text}}`.
    let params = keys
        .iter()
        .rfold(json!(check.text), |inner, key| json!({ key: inner }));
    let call = PreExecRequest {
        tool_name,
        params_json: params.to_string().into_bytes(),
        ..PreExecRequest::default()
    };
    // The organization and agent names are placeholders.
    let result = OfflineSession::new(&guard, "local", "agent").and_then(|mut session| session.decide(call));
    let (response, signals) = result.map_err(CliError::usage)?;
    let findings = Findings {
        signals,
        ..Findings::default()
    };
    let value = json!({
        "verdict": response.verdict().as_str_name(),
        "reason": response.reason,
        "signals": signals.names(),
        "findings": findings.to_string(),
    });
    let fields_to_print = "verdict reason signals findings";
    output.object(&value, fields_to_print);
    // Exit with an error unless the verdict is ALLOW.
    verdict_result(response.verdict())?;
    // A signal such as `shell.unresolved` means that the inspector could not analyze the text.
    if signals
        .iter()
        .any(|signal| signal.as_str().ends_with(".unresolved"))
    {
        let message = "the guard allows the call, but the inspector cannot determine what it does";
        return Err(CliError::new(ExitStatus::NeedsApproval, message));
    }
    Ok(())
}
