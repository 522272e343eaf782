//! `haltgate guard tools import`: a draft of catalogue rows from what an MCP server says of its tools.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value;
use wire::proto::shackle::v1::{Inspect, ToolFact};

use super::files;
use crate::error::{CliError, file_error};
use crate::output;

const HEAD: &str = "# A draft. Hints are the server's own claims, and inspections are guessed from names: check each row, add\n\
    # `allowlist` entries, and `private` to the `adds_labels` of tools that see what must stay inside.\n";

pub fn run(path: &Path, prefix: &str) -> Result<(), CliError> {
    let text = std::fs::read_to_string(path).map_err(file_error(path))?;
    let draft =
        draft(&text, prefix).map_err(|error| CliError::usage(format!("{}: {error}", path.display())))?;
    output::outln!("{HEAD}\n{}", draft.trim_end());
    Ok(())
}

/// Takes the JSON-RPC answer, or its result alone.
fn draft(json: &str, prefix: &str) -> Result<String, String> {
    let answer: Value = serde_json::from_str(json).map_err(|error| error.to_string())?;
    let result = answer.get("result").unwrap_or(&answer);
    let tools = result
        .get("tools")
        .and_then(Value::as_array)
        .ok_or("it has no list `tools`")?;
    let rows: Vec<_> = tools
        .iter()
        .map(|tool| row(tool, prefix))
        .collect::<Result<_, _>>()?;
    let draft = toml::to_string(&BTreeMap::from([("tools", rows)])).map_err(|error| error.to_string())?;
    files::parse(&draft).map(|_| draft)
}

/// What a server does not say is taken at its worst, as MCP has it.
fn row(tool: &Value, prefix: &str) -> Result<ToolFact, &'static str> {
    // A name with a star would speak for the tools of other servers.
    let name = tool
        .get("name")
        .and_then(Value::as_str)
        .filter(|name| !name.contains('*'));
    let hint = |name: &str| tool.get("annotations")?.get(name)?.as_bool();
    let read_only = hint("readOnlyHint") == Some(true);
    let destroys = !read_only && hint("destructiveHint") != Some(false);
    let is_open = hint("openWorldHint") != Some(false);
    let words = |words: &[(&str, bool)]| {
        words
            .iter()
            .filter(|(_, holds)| *holds)
            .map(|(word, _)| (*word).to_owned())
            .collect()
    };
    let arguments = tool.pointer("/inputSchema/properties").and_then(Value::as_object);
    let required = tool.pointer("/inputSchema/required").and_then(Value::as_array);
    Ok(ToolFact {
        tool: format!("{prefix}{}", name.ok_or("each tool has a `name`, without `*`")?),
        adds_labels: words(&[("untrusted", is_open)]),
        sinks: words(&[
            ("egress", is_open && !read_only),
            ("write", !read_only),
            ("destroy", destroys),
        ]),
        irreversible: destroys,
        read_only,
        inspect: arguments
            .into_iter()
            .flatten()
            .filter_map(|(key, _)| inspect(key, required.is_some_and(|keys| keys.iter().any(|it| it == key))))
            .collect(),
        ..ToolFact::default()
    })
}

fn inspect(key: &str, is_required: bool) -> Option<Inspect> {
    let kind = match key {
        "command" | "cmd" => "shell",
        "sql" => "sql",
        "path" | "paths" | "file_path" => "path",
        "url" | "urls" => "url",
        "to" | "cc" | "bcc" | "recipients" => "mail",
        _ => return None,
    };
    Some(Inspect {
        path: vec![key.to_owned()],
        r#as: kind.to_owned(),
        // A tool that runs without its command has it from somewhere else.
        optional: !is_required && matches!(kind, "path" | "url"),
        ..Inspect::default()
    })
}

#[cfg(test)]
mod tests {
    use super::{draft, files};

    #[test]
    fn what_a_server_does_not_say_is_taken_at_its_worst() {
        let listed = r#"{"result": {"tools": [
            {"name": "run", "inputSchema": {"properties": {"command": {}, "path": {}, "url": {}, "why": {}}, "required": ["url"]}},
            {"name": "look", "annotations": {"readOnlyHint": true, "openWorldHint": false}},
            {"name": "add", "annotations": {"readOnlyHint": "true", "destructiveHint": false, "openWorldHint": false}}]}}"#;
        let expected = r#"tools = [
            { tool = "x.run", adds_labels = ["untrusted"], sinks = ["egress", "write", "destroy"], irreversible = true, inspect = [{ path = ["command"], as = "shell" },
                { path = ["path"], as = "path", optional = true }, { path = ["url"], as = "url" }] },
            { tool = "x.look", read_only = true },
            { tool = "x.add", sinks = ["write"] }]"#;
        assert_eq!(
            files::parse(&draft(listed, "x.").unwrap()).unwrap(),
            files::parse(expected).unwrap()
        );
        for wrong in [
            r#"{"tools": [{"name": "*"}]}"#,
            r#"{"tools": [{"name": "a\nb"}]}"#,
            "{}",
        ] {
            assert!(draft(wrong, "").is_err(), "{wrong}");
        }
    }
}
