//! `haltgate check`: one text through the inspectors and rules that a node has, without a node.

use daemon::Offline;
use decision::labels::Findings;
use serde_json::json;
use wire::proto::shackle::v1::{Inspect, PreExecRequest, ToolFact};

use crate::args::{Check, Output, Preset};
use crate::command::guard::files;
use crate::command::policy::ended;
use crate::error::{CliError, ExitStatus};
use crate::output;

pub fn run(check: Check, output: Output) -> Result<(), CliError> {
    let mut guard = match &check.guard {
        Some(path) => files::read(path)?,
        None => files::parse(&files::presets(&[Preset::Team])).map_err(CliError::usage)?,
    };
    let of_kind = |inspect: &&Inspect| inspect.r#as == check.kind;
    let described = guard.tools.iter().find_map(|row| {
        Some((
            row.tool.replace('*', "x"),
            row.inspect.iter().find(of_kind)?.path.clone(),
        ))
    });
    let (tool_name, keys) = described.unwrap_or_else(|| {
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
    let params = keys
        .iter()
        .rfold(json!(check.text), |inner, key| json!({ key: inner }));
    let call = PreExecRequest {
        tool_name,
        params_json: params.to_string().into_bytes(),
        ..PreExecRequest::default()
    };
    let asked = Offline::new(&guard, "local", "agent").and_then(|mut session| session.decide(call));
    let (answer, signals) = asked.map_err(CliError::usage)?;
    let noticed = Findings {
        signals,
        ..Findings::default()
    };
    let shown = json!({
        "verdict": answer.verdict().as_str_name(),
        "reason": answer.reason,
        "signals": signals.words(),
        "noticed": noticed.to_string(),
    });
    output::object(output, &shown, "verdict reason signals noticed");
    ended(answer.verdict())?;
    match signals
        .iter()
        .any(|signal| signal.as_str().ends_with(".unresolved"))
    {
        true => Err(CliError::new(
            ExitStatus::NeedsApproval,
            "the guard allows it, and nobody can tell what it does",
        )),
        false => Ok(()),
    }
}
