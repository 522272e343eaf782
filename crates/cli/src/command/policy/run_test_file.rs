//! `haltgate guard test`: runs a file of calls against a guard and compares the verdicts with the
//! expected ones.
//!
//! The calls are evaluated in this process, without a cluster.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use haltgate_pipeline::OfflineSession;
use haltgate_terminal::{input_file, output, CliError};
use haltgate_protocol::proto::shackle::v1::{GuardConfig, PreExecRequest};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::args::Output;
use crate::command::guard::files;
use crate::connection::dollars_to_nanos;
use crate::error::file_error;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Cases {
    /// The guard file, relative to the test file.
    guard: Option<PathBuf>,
    org: Option<String>,
    agent: Option<String>,
    #[serde(default)]
    team: String,
    #[serde(default)]
    user: String,
    calls: Vec<Case>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    /// Calls with the same session name run in order in one session. A call without a name gets a
    /// new session.
    session: Option<String>,
    tool: String,
    #[serde(default)]
    params: Map<String, Value>,
    #[serde(default)]
    tags: HashMap<String, String>,
    #[serde(default)]
    model: String,
    #[serde(default)]
    cwd: String,
    #[serde(default)]
    project_dir: String,
    cost: Option<String>,
    verdict: String,
    reason: Option<String>,
}

pub fn run(path: &Path, guard: Option<PathBuf>, output: Output) -> Result<(), CliError> {
    let text = input_file::read_text(path)?;
    let cases: Cases = toml::from_str(&text).map_err(file_error(path))?;
    let guard = guard.or_else(|| Some(path.parent()?.join(cases.guard.as_ref()?)));
    let Some(guard) = guard else {
        let error = CliError::usage("no guard file was specified");
        return Err(error.with_hint("pass --guard, or set `guard` in the test file"));
    };
    let (count, failed) = (cases.calls.len(), failures(cases, &files::read(&guard)?)?);
    for failure in &failed {
        output::error(&CliError::failure(failure));
    }
    let passed = count - failed.len();
    let message = format!("{passed} of {count} calls got the expected verdict");
    output.summary(json!({ "calls": count, "failed": failed }), message);
    if !failed.is_empty() || count == 0 {
        return Err(CliError::failure("the policy test failed").context(path.display()));
    }
    Ok(())
}

/// Runs the calls and returns a description of each one whose verdict or reason is unexpected.
fn failures(cases: Cases, guard: &GuardConfig) -> Result<Vec<String>, CliError> {
    let (mut sessions, mut failed) = (BTreeMap::new(), Vec::new());
    let organization = cases.org.as_deref().unwrap_or("local");
    let agent = cases.agent.as_deref().unwrap_or("agent");
    let open = || OfflineSession::for_user(guard, organization, agent, &cases.team, &cases.user);
    for (number, case) in (1..).zip(cases.calls) {
        let label = format!("call {number} ({})", case.tool);
        let invalid = |failure: haltgate_protocol::RpcError| CliError::usage(format!("{label}: {failure}"));
        // A named session is taken out of the map for the call, and put back afterward.
        let existing = case.session.as_ref().and_then(|name| sessions.remove(name));
        let mut session = existing.map_or_else(open, Ok).map_err(invalid)?;
        let call = PreExecRequest {
            tool_name: case.tool,
            params_json: Value::Object(case.params).to_string().into_bytes(),
            tags: case.tags,
            model: case.model,
            cwd: case.cwd,
            project_dir: case.project_dir,
            estimated_cost_nanos: case.cost.as_deref().map(dollars_to_nanos).transpose()?,
            ..PreExecRequest::default()
        };
        let (response, signals) = session.decide(call).map_err(invalid)?;
        let (verdict, reason) = (response.verdict().as_str_name(), response.reason);
        if !verdict.eq_ignore_ascii_case(&case.verdict)
            || case.reason.as_ref().is_some_and(|expected| *expected != reason)
        {
            let expected = format!("{} {}", case.verdict, case.reason.unwrap_or_default());
            failed.push(format!(
                "{label}: expected {}, got {verdict} {reason} (signals: [{signals}])",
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

    use haltgate_conversions::guard_config::parse_and_validate;

    use super::{Cases, failures, files};
    use crate::args::Preset;

    #[test]
    fn each_preset_passes_its_test_cases_whether_extended_or_appended() {
        let tools = include_str!("../../../tests/presets/tools.toml");
        for preset in Preset::value_variants() {
            let extended = format!("extends = [{:?}]\n{tools}", preset.name());
            let appended = tools.to_owned() + &files::preset_text(&[*preset]).unwrap();
            for guard in [extended, appended] {
                let mut cases: BTreeMap<String, Cases> =
                    toml::from_str(include_str!("../../../tests/presets/calls.toml")).unwrap();
                let cases = cases.remove(&preset.name()).unwrap();
                let failed = failures(cases, &parse_and_validate(&guard).unwrap()).unwrap();
                assert_eq!(failed, [""; 0], "{preset:?}");
            }
        }
    }

    #[test]
    fn built_in_catalog_describes_the_tools_of_coding_agents() {
        let guard = parse_and_validate("extends = ['team']\nworkspace = ['.']").unwrap();
        let mut cases: Cases = toml::from_str(include_str!("../../../tests/presets/clients.toml")).unwrap();
        for case in cases.calls.iter_mut().filter(|case| case.project_dir.is_empty()) {
            case.project_dir = "/srv/app".to_owned();
        }
        assert_eq!(failures(cases, &guard).unwrap(), [""; 0]);
    }
}
