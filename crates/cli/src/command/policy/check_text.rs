//! `haltgate check`: runs one piece of text through the inspectors and policy rules, without a
//! cluster.
//!
//! An inspector analyzes one kind of tool parameter, such as a shell command, and its findings are
//! called signals. A guard's list of tools says which inspector reads which parameter. The command
//! builds a tool call that contains the text, and evaluates it with a guard.

use haltgate_decision::Signals;
use haltgate_decision::session_labels::Findings;
use haltgate_pipeline::{OfflineSession, text_kind};
use haltgate_protocol::guard_config::presets;
use haltgate_protocol::proto::shackle::v1::{
    GuardConfig, Inspect, PreExecRequest, PreExecResponse, ToolFact, Verdict,
};
use haltgate_terminal::{CliError, ExitStatus, input_file};
use serde_json::json;

use crate::args::{Check, DirectoryArgs, Output, Preset};
use crate::command::guard::files;
use crate::command::policy::{explanation, verdict_result};

/// The name of each inspector, and a description of what it reads.
const KINDS: [(&str, &str); 5] = [
    ("shell", "shell command"),
    ("sql", "SQL statement"),
    ("path", "path"),
    ("url", "URL"),
    ("mail", "email address"),
];
/// The maximum size of the text on standard input, which is that of a call's parameters.
const TEXT_BYTES_MAX: u64 = 1 << 20;

pub fn run(check: &Check, output: Output) -> Result<(), CliError> {
    let (kind, text) = kind_and_text(check)?;
    let guard = check.guard.as_deref().map(files::read).transpose()?;
    let (response, signals) = decide(guard, check, kind, &text)?;
    let outcome = match response.verdict() {
        Verdict::Allow => "would be allowed",
        Verdict::Hitl => "would need a person's approval",
        Verdict::Deny | Verdict::Unspecified => "would be denied",
    };
    let subject = KINDS
        .iter()
        .find(|(name, _)| *name == kind)
        .map_or(kind, |(_, subject)| subject);
    let findings = Findings {
        signals,
        ..Findings::default()
    };
    let value = json!({
        "kind": kind,
        "verdict": response.verdict().as_str_name(),
        "reason": response.reason,
        "signals": signals.names(),
        "findings": findings.to_string(),
        "explanation": format!("This {subject} {outcome}. {}", explanation(&response, signals)),
    });
    output.object(&value, "verdict reason signals kind explanation");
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

/// Interprets the arguments as `KIND TEXT` or as `TEXT`, and reads standard input for `-`.
fn kind_and_text(check: &Check) -> Result<(&'static str, String), CliError> {
    let names = KINDS.map(|(name, _)| name);
    let kind = names.into_iter().find(|name| *name == check.kind_or_text);
    let text = match (kind, &check.text) {
        (Some(_), Some(text)) => text,
        (None, None) => &check.kind_or_text,
        (Some(kind), None) => {
            return Err(CliError::usage(format!(
                "the text to inspect must follow `{kind}`"
            )));
        }
        (None, Some(_)) => {
            let message = format!(
                "invalid kind {:?}: expected one of {}",
                check.kind_or_text,
                names.join(", ")
            );
            return Err(CliError::usage(message).with_hint("put a text that contains spaces in quotes"));
        }
    };
    let mut text = text.clone();
    if text == "-" {
        text = input_file::read_stdin(TEXT_BYTES_MAX)?;
        // `echo` adds a line break, which would be a part of a path or a URL.
        text.truncate(text.trim_suffix('\n').len());
    }
    let kind = match (kind, text_kind::detect(&text)) {
        (Some(kind), _) => kind,
        // A text such as `select 1; rm -rf /` only starts like SQL.
        (None, "sql") if decide(None, check, "shell", &text)?.0.verdict() == Verdict::Deny => "shell",
        (None, detected) => detected,
    };
    Ok((kind, text))
}

/// Decides a call that has `text` as the argument that the inspector `kind` reads. Without a guard,
/// the preset `team` applies.
fn decide(
    guard: Option<GuardConfig>,
    check: &Check,
    kind: &str,
    text: &str,
) -> Result<(PreExecResponse, Signals), CliError> {
    let keys = vec!["text".to_owned()];
    let new_tool = ToolFact {
        tool: format!("check_{kind}"),
        inspect: vec![Inspect {
            path: keys.clone(),
            r#as: kind.to_owned(),
            allowlist: check.allowlist.clone(),
            dialect: (check.dialect.clone().filter(|_| kind == "sql")).unwrap_or_default(),
            ..Inspect::default()
        }],
        ..ToolFact::default()
    };
    let guard = guard.unwrap_or_else(|| GuardConfig {
        extends: vec![Preset::Team.name()],
        tools: vec![new_tool.clone()],
        ..GuardConfig::default()
    });
    let mut guard = presets::resolve(&guard).map_err(CliError::usage)?;
    if !check.workspace.is_empty() {
        guard.workspace.clone_from(&check.workspace);
    }
    // Use the guard's first tool that has this inspector, or else add such a tool to the guard.
    let existing_tool = guard.tools.iter().find_map(|entry| {
        let inspect = entry.inspect.iter().find(|inspect| inspect.r#as == kind)?;
        // The entry's name may be a pattern, so replace its wildcards to get a matching name.
        Some((entry.tool.replace('*', "x"), inspect.path.clone()))
    });
    let (tool_name, keys) = existing_tool.unwrap_or_else(|| {
        let name = new_tool.tool.clone();
        guard.tools.push(new_tool);
        (name, keys)
    });
    // A coding agent's project is the directory in which it was started.
    let current_dir = || Some(std::env::current_dir().ok()?.to_str()?.to_owned());
    let DirectoryArgs { cwd, project_dir } = &check.directories;
    let project_dir = project_dir.clone().or_else(|| cwd.clone()).or_else(current_dir);
    // Nest the text under the keys. For example, `["a", "b"]` gives `{"a": {"b": text}}`.
    let params = keys.iter().rfold(json!(text), |inner, key| json!({ key: inner }));
    let call = PreExecRequest {
        tool_name,
        params_json: params.to_string().into_bytes(),
        cwd: cwd.clone().unwrap_or_default(),
        project_dir: project_dir.unwrap_or_default(),
        ..PreExecRequest::default()
    };
    // The organization and agent names are placeholders.
    let result = OfflineSession::new(&guard, "local", "agent").and_then(|mut session| session.decide(call));
    result.map_err(CliError::usage)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use haltgate_decision::Signal;

    use crate::args::{Cli, Command, help_page};

    /// The commands that a guarded agent may run.
    const UNRESTRICTED: [&str; 12] = [
        "audit verify",
        "audit verify-proof",
        "check",
        "completions",
        "conformance run",
        "demo",
        "docs",
        "guard limits",
        "guard preset",
        "guard test",
        "man",
        "probe",
    ];

    #[test]
    fn shell_inspector_reports_every_administrative_command() {
        let Command::Check(check) = Cli::parse_from(["haltgate", "check", "shell", "-"]).command else {
            panic!("the command should be `check`");
        };
        let is_reported = |line: &str| {
            let (_, signals) = super::decide(None, &check, "shell", line).unwrap();
            signals.iter().any(|signal| signal == Signal::HaltgateCommand)
        };
        let root = help_page::command();
        let commands = help_page::tests::all_commands(&root);
        for (path, command) in commands.filter(|(_, command)| !command.is_subcommand_required_set()) {
            let name = path.trim_start_matches("haltgate ");
            let has_certificate = command
                .get_arguments()
                .any(|argument| argument.get_id() == "cert");
            let is_administrative = has_certificate || !UNRESTRICTED.contains(&name);
            let mut programs = vec!["haltgate", "haltgate --output json"];
            programs.extend(has_certificate.then_some("cargo run -p haltgate --"));
            for line in programs.iter().map(|program| format!("{program} {name}")) {
                assert_eq!(
                    is_reported(&line),
                    is_administrative,
                    "`{line}` is wrong in crates/inspect/data/programs/haltgate.toml"
                );
            }
        }
    }
}
