//! `haltgate guard simulate`: shows how a candidate guard would have decided recorded calls.

use haltgate_protocol::admin::policy_simulation::VERDICTS;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_terminal::CliError;
use haltgate_terminal::output::{self, outln};
use serde_json::{Value, json};

use crate::args::{Output, SimulatePolicy};
use crate::command::guard::{files, scopes};
use crate::results;

/// The most examples that are shown for each kind of change.
const EXAMPLES_PER_CHANGE: u32 = 5;

pub async fn run(args: SimulatePolicy, output: Output) -> Result<(), CliError> {
    if args.until.is_some_and(|until| until <= args.since) {
        return Err(CliError::usage("--until must be later than --since"));
    }
    let default = || {
        args.remote
            .own_organization()
            .map_or("default".to_owned(), |id| format!("org/{id}"))
    };
    let scope = args.scope.unwrap_or_else(default);
    let request = admin::GuardsSimulateRequest {
        scope: scopes::to_write(&scope, &args.owner, &args.remote).await?,
        config: Some(files::read(&args.file)?),
        since_ns: args.since,
        until_ns: args.until.unwrap_or(0),
        examples: EXAMPLES_PER_CHANGE,
    };
    let response = args.remote.connect()?.call(request).await?;
    let calls = response.count(|_| true);
    let changed = response.count(admin::SimulatedCalls::is_changed);
    let undecidable = response.count(|group| !group.undecidable.is_empty());
    let matrix = VERDICTS.map(|recorded| {
        let [allow, hitl, deny, undecidable] = response.row(recorded);
        json!({ "recorded": recorded.as_str_name(), "to_allow": allow, "to_hitl": hitl, "to_deny": deny, "undecidable": undecidable })
    });
    let different = response
        .groups
        .iter()
        .filter(|group| group.recorded != group.predicted);
    let examples = Vec::from_iter(
        different.flat_map(|group| group.examples.iter().map(move |call| example(group, call))),
    );
    let value = json!({
        "scope": response.scope,
        "calls": calls,
        "changed": changed,
        "undecidable": undecidable,
        "undecidable_causes": Value::from_iter(response.causes().map(|(cause, calls, _)| (cause, calls))),
        "resent_calls": response.resent_calls,
        "matrix": matrix,
        "examples": examples,
        "warnings": response.warnings,
        "truncated": response.truncated,
    });
    let scope = &response.scope;
    output.summary(value, format!("simulated the candidate as the guard of {scope} (calls: {calls}, changed: {changed}, undecidable: {undecidable})"));
    if output == Output::Json {
        return Ok(());
    }
    if calls == 0 {
        output::hint("this guard applied to no calls in the time range; check --scope and --since");
    } else {
        outln!("");
        results::table(&matrix, "recorded to_allow to_hitl to_deny undecidable");
    }
    if !examples.is_empty() {
        outln!("");
        results::table(&examples, "sequence agent tool recorded predicted reason");
    }
    for (cause, calls, explanation) in response.causes() {
        output::note(&format!("{calls} undecidable ({cause}): {explanation}"));
    }
    for warning in &response.warnings {
        output::warning(warning);
    }
    Ok(())
}

fn example(group: &admin::SimulatedCalls, call: &admin::SimulatedCall) -> Value {
    let (predicted, reason) = match group.undecidable.is_empty() {
        true => (group.predicted().as_str_name(), &call.predicted_reason),
        false => ("undecidable", &group.undecidable),
    };
    json!({
        "sequence": call.sequence,
        "agent": call.agent_id,
        "tool": call.tool_name,
        "recorded": group.recorded().as_str_name(),
        "recorded_reason": call.recorded_reason,
        "predicted": predicted,
        "reason": reason,
    })
}
