//! `haltgate mcp review` and `haltgate mcp accept`, which handle tools that differ from their pins.

use std::collections::BTreeSet;

use haltgate_coding_agents::setup::{McpCatalog, pin_file};
use haltgate_mcp::pins::{Pin, PinError};
use haltgate_terminal::CliError;
use haltgate_terminal::output::outln;
use serde_json::{Value, json};

use crate::args::Output;

pub fn review(name: &str, output: Output) -> Result<(), CliError> {
    let pins = pin_file(name)?.read().map_err(pin_error)?;
    if pins.is_empty() {
        return Err(
            CliError::failure(format!("the server `{name}` has no pinned tools")).with_hint(
                "use the value of the proxy's `--name`, and run this as the same user as the proxy",
            ),
        );
    }
    let changed = Vec::from_iter(pins.iter().filter(|(_, pin)| pin.changed.is_some()));
    if output == Output::Json {
        let describe = |(tool, pin): &(&String, &Pin)| json!({ "tool": tool, "digest": pin.change_digest(), "accepted": pin.accepted, "changed": pin.changed });
        outln!("{}", Value::from_iter(changed.iter().map(describe)));
        return Ok(());
    }
    if changed.is_empty() {
        outln!("no tool of `{name}` has changed");
    }
    for (tool, pin) in changed {
        let (state, accepted) = match pin.is_new() {
            true => ("is new", json!({})),
            false => ("has changed", pin.accepted.clone()),
        };
        outln!("The tool {} {state}:", json!(tool));
        print_difference("", Some(&accepted), pin.changed.as_ref());
        // The server chooses the name, so it must be safe to paste into a shell.
        let is_plain = tool.starts_with(char::is_alphanumeric)
            && tool
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte));
        let (tool, digest) = (
            if is_plain { tool } else { "TOOL" },
            pin.change_digest().unwrap_or_default(),
        );
        outln!("To accept it, run: haltgate mcp accept {name} {tool} --digest {digest}\n");
    }
    Ok(())
}

/// Prints the old and the new value of each member that differs.
fn print_difference(path: &str, old: Option<&Value>, new: Option<&Value>) {
    if let (Some(Value::Object(old)), Some(Value::Object(new))) = (old, new) {
        for key in BTreeSet::from_iter(old.keys().chain(new.keys())) {
            print_difference(
                &format!("{path}/{}", key.escape_debug()),
                old.get(key),
                new.get(key),
            );
        }
    } else if old != new {
        outln!("  {path}");
        for (sign, value) in [('-', old), ('+', new)] {
            if let Some(value) = value {
                outln!("    {sign} {value}");
            }
        }
    }
}

/// Accepts the change of `tool`, or all changes if it is `None`.
pub async fn accept(
    name: &str,
    tool: Option<&str>,
    digest: Option<&str>,
    output: Output,
) -> Result<(), CliError> {
    let accepted = pin_file(name)?.accept(tool, digest).map_err(pin_error)?;
    if accepted.is_empty() {
        return Err(
            CliError::failure(format!("the server `{name}` has no such change to accept")).with_hint(
                format!("run `haltgate mcp review {name}` to see its current changes"),
            ),
        );
    }
    let listed = McpCatalog::refresh(name).await?;
    let listed = listed.map(|tools| format!("\nread-only tools in the catalog: {tools}"));
    let message = format!(
        "accepted {}; reconnect the client so that it lists the tools again{}",
        accepted.join(", "),
        listed.unwrap_or_default()
    );
    output.summary(json!({ "accepted": accepted }), message);
    Ok(())
}

fn pin_error(error: PinError) -> CliError {
    CliError::failure(error).with_hint("if the file is damaged, delete it to pin the current tools again")
}
