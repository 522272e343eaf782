//! `haltgate session arguments`: shows and erases the recorded arguments of past calls.

use haltgate_client::request_id;
use haltgate_decision::hex;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_terminal::CliError;
use haltgate_terminal::output::{self, outln};
use serde_json::{Value, json};

use crate::args::{Arguments, EraseArguments, Output, ShowArguments};
use crate::lookup::{self, Among};

pub async fn run(command: Arguments, output: Output) -> Result<(), CliError> {
    match command {
        Arguments::Show(args) => show(args, output).await,
        Arguments::Erase(args) => erase(args, output).await,
    }
}

async fn show(args: ShowArguments, output: Output) -> Result<(), CliError> {
    let remote = args.remote.connect()?;
    let mut approval_ids = Vec::new();
    for approval in &args.approval {
        approval_ids.push(lookup::approval(&remote, approval).await?);
    }
    let mut request = admin::ArgumentsGetRequest {
        session_id: lookup::session(&remote, &args.session.unwrap_or_default(), Among::All).await?,
        call_numbers: args.call,
        approval_ids,
        after_call_number: 0,
    };
    let mut calls = Vec::new();
    let unreachable = loop {
        let page = remote.call(request.clone()).await?;
        calls.extend(page.calls);
        request.after_call_number = page.next_after_call_number;
        if page.next_after_call_number == 0 {
            break page.unreachable_nodes;
        }
    };
    if !unreachable.is_empty() {
        let nodes = output::one_line(&unreachable.join(", "));
        output::warning(&format!(
            "calls may be missing, because these nodes did not respond: {nodes}"
        ));
    }
    if output == Output::Json {
        outln!("{}", Value::from_iter(calls.iter().map(call_json)));
        return Ok(());
    }
    if calls.is_empty() {
        outln!("no recorded arguments");
        output::hint(
            "the guard setting `audit.record_arguments` selects the calls that are recorded; their arguments may also have expired or been erased",
        );
    }
    for (index, call) in calls.iter().enumerate() {
        if index > 0 {
            outln!("");
        }
        print_call(call);
    }
    Ok(())
}

fn print_call(call: &admin::RecordedCall) {
    let mut row = call_json(call);
    let mut fields = vec![
        "session",
        "call_number",
        "agent",
        "tool",
        "called_at",
        "expires_at",
    ];
    fields.extend((!call.approval_id.is_empty()).then_some("approval"));
    fields.extend((!call.purpose.is_empty()).then_some("purpose"));
    for (name, params, is_truncated) in [
        ("params", &call.params_json, call.truncated),
        ("edited_params", &call.edited_params_json, call.edited_truncated),
    ] {
        if !params.is_empty() {
            let suffix = if is_truncated { " (truncated)" } else { "" };
            let text = format!("{}{suffix}", String::from_utf8_lossy(params));
            output::add_fields(&mut row, json!({ name: text }));
            fields.push(name);
        }
    }
    Output::Table.object(&row, &fields.join(" "));
}

/// The arguments are strings that contain JSON, so that their numbers keep all digits.
fn call_json(call: &admin::RecordedCall) -> Value {
    let text = |params: &[u8]| (!params.is_empty()).then(|| String::from_utf8_lossy(params).into_owned());
    json!({
        "organization": call.organization_id,
        "agent": call.agent_id,
        "session": call.session_id,
        "call_number": call.call_number,
        "tool": call.tool_name,
        "approval": call.approval_id,
        "purpose": call.purpose,
        "params": text(&call.params_json),
        "truncated": call.truncated,
        "params_hash": hex(&call.params_hash),
        "edited_params": text(&call.edited_params_json),
        "edited_truncated": call.edited_truncated,
        "called_at_ns": call.called_at_ns,
        "expires_at_ns": call.expires_at_ns,
    })
}

async fn erase(mut args: EraseArguments, output: Output) -> Result<(), CliError> {
    let remote = args.remote.connect()?;
    if let Some(session) = args.scope.strip_prefix("session/") {
        let session_id = lookup::only_session(&remote, session).await?;
        args.scope = format!("session/{session_id}");
    }
    // Round up, because zero would erase the newest calls too.
    let seconds = args
        .older_than
        .unwrap_or_default()
        .as_nanos()
        .div_ceil(1_000_000_000);
    let request = admin::ArgumentsEraseRequest {
        request_id: request_id(),
        scope: args.scope.clone(),
        older_than_seconds: u32::try_from(seconds).unwrap_or(u32::MAX),
        reason: args.reason,
    };
    let response = remote.call(request).await?;
    let (count, unconfirmed) = (response.erased_calls, &response.unconfirmed_nodes);
    let value = json!({
        "scope": args.scope,
        "erased_calls": count,
        "unconfirmed_nodes": unconfirmed,
        "sequence": response.sequence,
    });
    let noun = if count == 1 { "call" } else { "calls" };
    output.summary(
        value,
        format!("erased the arguments of {count} {noun} in {}", args.scope),
    );
    if !unconfirmed.is_empty() {
        output::warning(&format!(
            "these nodes have not confirmed the erasure yet, and will carry it out when they have caught up: {}",
            output::one_line(&unconfirmed.join(", "))
        ));
    }
    Ok(())
}
