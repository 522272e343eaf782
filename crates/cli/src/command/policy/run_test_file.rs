//! `haltgate guard test`: runs a file of calls against a guard, and compares the verdicts with the
//! expected ones.
//!
//! The calls are evaluated in this process, without a cluster. The SDKs' function `evaluate` uses
//! this command too.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use haltgate_decision::{NanoUsd, Signals};
use haltgate_pipeline::OfflineSession;
use haltgate_protocol::proto::shackle::v1::{GuardConfig, MachineFacts, PreExecRequest, PreExecResponse};
use haltgate_terminal::{CliError, input_file, output};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::args::Output;
use crate::command::guard::{display_error, files};
use crate::command::policy::explanation;
use crate::error::file_error;

/// The maximum size of the calls on standard input.
const INPUT_BYTES_MAX: u64 = 64 << 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Cases {
    /// The guard file, relative to the test file.
    guard: Option<PathBuf>,
    /// The limits of a run, which are added to the guard.
    limits: Option<Map<String, Value>>,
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
    params: Option<Map<String, Value>>,
    tags: Option<HashMap<String, String>>,
    model: Option<String>,
    cwd: Option<String>,
    project_dir: Option<String>,
    machine_facts: Option<Box<MachineFacts>>,
    /// The cost in US dollars.
    cost: Option<String>,
    /// The expected verdict. The default is ALLOW.
    verdict: Option<String>,
    /// The expected reason.
    reason: Option<String>,
}

#[derive(Default)]
struct Report {
    /// The result of each call.
    calls: Vec<Value>,
    /// A description of each call whose verdict or reason was unexpected.
    failed: Vec<String>,
}

pub fn run(path: &Path, guard: Option<PathBuf>, output: Output) -> Result<(), CliError> {
    let cases: Cases = match path == Path::new("-") {
        true => serde_json::from_str(&input_file::read_stdin(INPUT_BYTES_MAX)?).map_err(CliError::usage)?,
        false => toml::from_str(&input_file::read_text(path)?).map_err(file_error(path))?,
    };
    let guard = guard.or_else(|| Some(path.parent()?.join(cases.guard.as_ref()?)));
    if guard.is_none() && cases.limits.is_none() {
        let error = CliError::usage("no guard file was specified");
        return Err(error.with_hint("pass --guard, or set `guard` in the test file"));
    }
    let guard = guard.as_deref().map(files::read).transpose()?.unwrap_or_default();
    let guard = with_limits(&guard, cases.limits.clone().unwrap_or_default())?;
    let report = run_cases(&cases, &guard)?;
    match output {
        Output::Json => output::outln!("{}", json!({ "calls": report.calls, "failed": report.failed })),
        Output::Table => report.print(),
    }
    match (cases.calls.is_empty(), report.failed.is_empty()) {
        (true, _) => Err(CliError::failure("there are no calls").context(path.display())),
        (false, false) => Err(CliError::failure("the policy test failed").context(path.display())),
        (false, true) => Ok(()),
    }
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
    haltgate_conversions::guard_config::limits(&parse(Value::Object(limits.clone()))?)
        .map_err(CliError::usage)?;
    output::add_fields(&mut combined, Value::Object(limits));
    parse(combined)
}

fn run_cases(cases: &Cases, guard: &GuardConfig) -> Result<Report, CliError> {
    let (mut sessions, mut report) = (BTreeMap::new(), Report::default());
    let organization = cases.org.as_deref().unwrap_or("local");
    let agent = cases.agent.as_deref().unwrap_or("app");
    let open = || OfflineSession::for_user(guard, organization, agent, &cases.team, &cases.user);
    for (number, case) in (1..).zip(&cases.calls) {
        let label = format!("call {number} ({})", case.tool);
        let invalid = |error: haltgate_protocol::RpcError| CliError::usage(error).context(&label);
        // A named session is taken out of the map for the call, and put back afterward.
        let existing = case.session.as_ref().and_then(|name| sessions.remove(name));
        let mut session = existing.map_or_else(open, Ok).map_err(invalid)?;
        let request = case.request().map_err(|error| error.context(&label))?;
        let (response, signals) = session.decide(request).map_err(invalid)?;
        if let Some(mismatch) = case.mismatch(&response, signals) {
            report.failed.push(format!("{label}: {mismatch}"));
        }
        report.calls.push(json!({
            "tool": case.tool,
            "verdict": response.verdict().as_str_name(),
            "reason": response.reason,
            "signals": signals.names(),
            "offer": session.offer(&response).unwrap_or_default(),
            "explanation": explanation(&response, signals),
        }));
        sessions.extend(case.session.as_ref().map(|name| (name, session)));
    }
    Ok(report)
}

impl Report {
    fn print(&self) {
        for failure in &self.failed {
            output::error(&CliError::failure(failure));
        }
        let (count, passed) = (self.calls.len(), self.calls.len() - self.failed.len());
        output::outln!("{passed} of {count} calls got the expected verdict");
    }
}

impl Case {
    fn request(&self) -> Result<PreExecRequest, CliError> {
        let params = Value::Object(self.params.clone().unwrap_or_default());
        let cost = self.cost.as_deref().map(str::parse::<NanoUsd>).transpose();
        let cost = cost.map_err(|error| CliError::usage(error).context("invalid cost"))?;
        Ok(PreExecRequest {
            tool_name: self.tool.clone(),
            params_json: params.to_string().into_bytes(),
            tags: self.tags.clone().unwrap_or_default(),
            model: self.model.clone().unwrap_or_default(),
            cwd: self.cwd.clone().unwrap_or_default(),
            project_dir: self.project_dir.clone().unwrap_or_default(),
            machine_facts: self.machine_facts.clone(),
            estimated_cost_nanos: cost.map(NanoUsd::nanos),
            ..PreExecRequest::default()
        })
    }

    /// Describes how a response differs from the expected one, if it does.
    fn mismatch(&self, response: &PreExecResponse, signals: Signals) -> Option<String> {
        let (verdict, reason) = (response.verdict().as_str_name(), &response.reason);
        let mut expected = self.verdict.as_deref().unwrap_or("ALLOW").to_owned();
        let is_expected = expected.eq_ignore_ascii_case(verdict)
            && self.reason.as_ref().is_none_or(|expected| expected == reason);
        expected.extend(self.reason.iter().map(|reason| format!(" {reason}")));
        (!is_expected).then(|| format!("expected {expected}, got {verdict} {reason} (signals: [{signals}])"))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use clap::ValueEnum as _;

    use haltgate_conversions::guard_config::parse_and_validate;

    use super::{Cases, files, run_cases};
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
                let failed = run_cases(&cases, &parse_and_validate(&guard).unwrap())
                    .unwrap()
                    .failed;
                assert_eq!(failed, [""; 0], "{preset:?}");
            }
        }
    }

    #[test]
    fn built_in_catalog_describes_the_tools_of_coding_agents() {
        let guard = parse_and_validate("extends = ['team']\nworkspace = ['.']").unwrap();
        let mut cases: Cases = toml::from_str(include_str!("../../../tests/presets/clients.toml")).unwrap();
        for case in cases.calls.iter_mut().filter(|case| case.project_dir.is_none()) {
            case.project_dir = Some("/srv/app".to_owned());
        }
        assert_eq!(run_cases(&cases, &guard).unwrap().failed, [""; 0]);
    }
}
