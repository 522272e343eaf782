//! `haltgate guard evaluate`: reports the verdicts that a sequence of calls would get under a
//! guard. The calls are evaluated in this process, without a cluster.

use std::collections::HashMap;
use std::collections::btree_map::{BTreeMap, Entry};
use std::path::Path;

use haltgate_decision::NanoUsd;
use haltgate_pipeline::OfflineSession;
use haltgate_terminal::{input_file, output, CliError};
use haltgate_protocol::proto::shackle::v1::{GuardConfig, MachineFacts, PreExecRequest, Verdict};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::args::Output;
use crate::command::guard::{display_error, files};
use crate::command::policy::{explanation, verdict_result};
use crate::error::file_error;
use crate::results;

/// The maximum size of the calls on standard input.
const INPUT_BYTES_MAX: u64 = 64 << 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Input {
    limits: Option<Map<String, Value>>,
    calls: Vec<Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Call {
    /// Calls with the same session name, or without one, run in order in one session.
    session: Option<String>,
    tool: String,
    params: Option<Map<String, Value>>,
    tags: Option<HashMap<String, String>>,
    model: Option<String>,
    cwd: Option<String>,
    project_dir: Option<String>,
    machine_facts: Option<Box<MachineFacts>>,
    /// The cost in US dollars.
    cost: Option<String>,
}

pub fn run(path: &Path, guard: Option<&Path>, output: Output) -> Result<(), CliError> {
    let input: Input = match path == Path::new("-") {
        true => serde_json::from_str(&input_file::read_stdin(INPUT_BYTES_MAX)?).map_err(CliError::usage)?,
        false => serde_json::from_str(&input_file::read_text(path)?).map_err(file_error(path))?,
    };
    let guard = guard.map(files::read).transpose()?.unwrap_or_default();
    let guard = with_limits(&guard, input.limits.unwrap_or_default())?;
    let (mut sessions, mut rows, mut worst) = (BTreeMap::new(), Vec::new(), Verdict::Allow);
    for (index, call) in input.calls.into_iter().enumerate() {
        let decided = decide(&mut sessions, &guard, call);
        let (verdict, row) = decided.map_err(|error| error.context(format!("calls[{index}]")))?;
        if worst != Verdict::Deny && verdict != Verdict::Allow {
            worst = verdict;
        }
        rows.push(row);
    }
    match output {
        Output::Json => output::outln!("{}", json!({ "verdict": worst.as_str_name(), "calls": rows })),
        Output::Table => results::table(&rows, "tool verdict reason explanation"),
    }
    verdict_result(worst)
}

/// Decides one call, and returns its verdict and its row of the report.
fn decide(
    sessions: &mut BTreeMap<Option<String>, OfflineSession>,
    guard: &GuardConfig,
    call: Value,
) -> Result<(Verdict, Value), CliError> {
    let call: Call = serde_json::from_value(call).map_err(CliError::usage)?;
    let session = match sessions.entry(call.session) {
        Entry::Occupied(entry) => entry.into_mut(),
        Entry::Vacant(entry) => {
            entry.insert(OfflineSession::new(guard, "local", "app").map_err(CliError::usage)?)
        }
    };
    let cost = call.cost.as_deref().map(str::parse::<NanoUsd>).transpose();
    let cost = cost.map_err(|error| CliError::usage(error).context("invalid cost"))?;
    let request = PreExecRequest {
        tool_name: call.tool.clone(),
        params_json: Value::Object(call.params.unwrap_or_default())
            .to_string()
            .into_bytes(),
        tags: call.tags.unwrap_or_default(),
        model: call.model.unwrap_or_default(),
        cwd: call.cwd.unwrap_or_default(),
        project_dir: call.project_dir.unwrap_or_default(),
        machine_facts: call.machine_facts,
        estimated_cost_nanos: cost.map(NanoUsd::nanos),
        ..PreExecRequest::default()
    };
    let (response, signals) = session.decide(request).map_err(CliError::usage)?;
    let row = json!({
        "tool": call.tool,
        "verdict": response.verdict().as_str_name(),
        "reason": response.reason,
        "signals": signals.names(),
        "offer": session.offer(&response).unwrap_or_default(),
        "explanation": explanation(&response, signals),
    });
    Ok((response.verdict(), row))
}

/// Validates the limits of a run, and adds them to a guard that does not have the same keys.
fn with_limits(guard: &GuardConfig, limits: Map<String, Value>) -> Result<GuardConfig, CliError> {
    let parse =
        |value| serde_json::from_value(value).map_err(|error| CliError::usage(error).context("limits"));
    let mut combined = serde_json::to_value(guard).map_err(display_error)?;
    if let Some(key) = limits.keys().find(|key| combined.get(key.as_str()).is_some()) {
        let message = format!("`{key}` is set both in the guard file and in the limits");
        return Err(CliError::usage(message).with_hint("remove one of them"));
    }
    haltgate_conversions::guard_config::limits(&parse(Value::Object(limits.clone()))?).map_err(CliError::usage)?;
    output::add_fields(&mut combined, Value::Object(limits));
    parse(combined)
}
