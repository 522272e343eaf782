//! `haltgate policy test`: calls with the answers that they should get.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use daemon::Offline;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use wire::proto::shackle::v1::{GuardConfig, PreExecRequest};

use crate::args::Output;
use crate::command::guard::files;
use crate::connection::dollars;
use crate::error::{CliError, file_error};
use crate::output;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Cases {
    /// Relative to this file.
    guard: Option<PathBuf>,
    org: Option<String>,
    agent: Option<String>,
    calls: Vec<Case>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    /// Calls that name the same one follow each other in it; any other call has one of its own.
    session: Option<String>,
    tool: String,
    #[serde(default)]
    params: Map<String, Value>,
    #[serde(default)]
    tags: HashMap<String, String>,
    #[serde(default)]
    model: String,
    cost: Option<String>,
    verdict: String,
    reason: Option<String>,
}

pub fn run(path: &Path, guard: Option<PathBuf>, output: Output) -> Result<(), CliError> {
    let wrong = |error: &dyn std::fmt::Display| CliError::usage(format!("{}: {error}", path.display()));
    let text = std::fs::read_to_string(path).map_err(file_error(path))?;
    let cases: Cases = toml::from_str(&text).map_err(|error| wrong(&error))?;
    let guard = guard.or_else(|| Some(path.parent()?.join(cases.guard.as_ref()?)));
    let guard = files::read(&guard.ok_or_else(|| wrong(&"it names no `guard`, nor does --guard"))?)?;
    let (count, failed) = (cases.calls.len(), failures(cases, &guard)?);
    failed.iter().for_each(|words| output::note(words));
    let words = format!(
        "{} of {count} calls get the expected answer",
        count - failed.len()
    );
    output::done(output, &json!({ "calls": count, "failed": failed }), &words);
    match failed.is_empty() && count > 0 {
        true => Ok(()),
        false => Err(CliError::failure(format!("{} does not pass", path.display()))),
    }
}

/// Says of each call that gets another answer which one that is.
fn failures(cases: Cases, guard: &GuardConfig) -> Result<Vec<String>, CliError> {
    let (mut sessions, mut failed) = (BTreeMap::new(), Vec::new());
    let open = || {
        Offline::new(
            guard,
            cases.org.as_deref().unwrap_or("local"),
            cases.agent.as_deref().unwrap_or("agent"),
        )
    };
    for (number, case) in (1..).zip(cases.calls) {
        let row = format!("call {number} ({})", case.tool);
        let wrong = |failure: wire::RpcError| CliError::usage(format!("{row}: {failure}"));
        let known = case.session.as_ref().and_then(|name| sessions.remove(name));
        let mut session = known.map_or_else(open, Ok).map_err(wrong)?;
        let call = PreExecRequest {
            tool_name: case.tool,
            params_json: Value::Object(case.params).to_string().into_bytes(),
            tags: case.tags,
            model: case.model,
            estimated_cost_nanos: case
                .cost
                .as_deref()
                .map(dollars)
                .transpose()?
                .map(|cost| cost.nanos()),
            ..PreExecRequest::default()
        };
        let (answer, signals) = session.decide(call).map_err(wrong)?;
        let (verdict, reason) = (answer.verdict().as_str_name(), answer.reason);
        if !verdict.eq_ignore_ascii_case(&case.verdict)
            || case.reason.as_ref().is_some_and(|expected| *expected != reason)
        {
            let expected = format!("{} {}", case.verdict, case.reason.unwrap_or_default());
            failed.push(format!(
                "{row}: {verdict} {reason}, not {}; signals: [{signals}]",
                expected.trim_end()
            ));
        }
        sessions.extend(case.session.map(|name| (name, session)));
    }
    Ok(failed)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use clap::ValueEnum as _;

    use super::{Cases, failures, files};
    use crate::args::Preset;

    #[test]
    fn each_preset_answers_its_cases() {
        let mut cases: BTreeMap<String, Cases> =
            toml::from_str(include_str!("../../../presets/tests/calls.toml")).unwrap();
        for preset in Preset::value_variants() {
            let guard =
                include_str!("../../../presets/tests/tools.toml").to_owned() + &files::presets(&[*preset]);
            let own = cases
                .remove(preset.to_possible_value().unwrap().get_name())
                .unwrap();
            assert_eq!(
                failures(own, &files::parse(&guard).unwrap()).unwrap(),
                [""; 0],
                "{preset:?}"
            );
        }
    }
}
