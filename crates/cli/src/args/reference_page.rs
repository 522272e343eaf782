//! Generates docs/reference/cli.md from the clap definitions and checks that it is up to date.

use clap::{Arg, Command};

use super::CONNECTION_HEADING;
use super::help_page::tests::{examples, walk};
use super::help_page::{EXIT_STATUSES, GROUPS, command};
use crate::results::wrap;

const PAGE: &str = "../../docs/reference/cli.md";

const INTRODUCTION: &str = "\
<!-- Generated from crates/cli/src/args.rs. Do not edit. To regenerate this page, run:
     UPDATE_GOLDENFILES=1 cargo test -p haltgate reference_page -->

# Command-line reference

This page describes every `haltgate` command. `haltgate COMMAND --help` prints the same information.

Results go to standard output. Most commands accept `--output json` for use in scripts. Errors,
hints, warnings and notes go to standard error. In the examples, words in capitals such as `SESSION`
stand for values that other commands print.

The descriptions use terms that the concept pages explain:
[verdicts and sessions](../concepts/verdicts-and-sessions.md), [guards](../concepts/guards.md),
[budgets and holds](../concepts/budgets.md), [approvals](../how-to/require-approval.md),
[circuit breakers](../concepts/verdicts-and-sessions.md#circuit-breakers), [halts](../how-to/use-the-kill-switch.md),
[identities and roles](../concepts/identities-and-roles.md) and the
[audit log](../auditing/export-and-verify.md).
";

const CONNECTION_INTRODUCTION: &str = "
## Connection options

Commands that talk to a cluster authenticate with a [login](../how-to/sign-in.md), or with a client
certificate and the options below.
If no option, variable or context names a cluster, they use a running `haltgate dev` or the local
node. See [Use a node on your machine](../how-to/use-a-node-on-your-machine.md).

You can also save the options as a [context](../how-to/use-the-cli.md), and choose it with
`--context NAME`, with `HALTGATE_CONTEXT` or with `haltgate context use`.
";

#[test]
fn reference_page_is_up_to_date() {
    let page = render();
    if std::env::var("UPDATE_GOLDENFILES").is_ok_and(|value| value == "1") {
        std::fs::write(PAGE, &page).unwrap();
    }
    assert!(
        std::fs::read_to_string(PAGE).is_ok_and(|stored| stored == page),
        "docs/reference/cli.md is out of date; run this test with UPDATE_GOLDENFILES=1"
    );
}

fn render() -> String {
    let mut root = command();
    root.build();
    let find = |name: &str| root.find_subcommand(name).unwrap();
    let mut page = INTRODUCTION.to_owned();
    for (heading, names) in GROUPS {
        page += &format!("\n| {heading} | |\n|---|---|\n");
        for name in names {
            page += &format!(
                "| [`{name}`](#haltgate-{name}) | {} |\n",
                find(name).get_about().unwrap()
            );
        }
    }
    page += "\n## Exit status\n\n| Status | Meaning |\n|---|---|\n";
    for (status, meaning) in EXIT_STATUSES.iter().enumerate() {
        page += &format!("| {status} | {meaning}. |\n");
    }
    page += "\n`haltgate hook` is an exception: it exits with status 2 whenever the tool must not run.\n";
    page += "A command exits with status 141 if the reader of its output closes the pipe early.\n";
    page += CONNECTION_INTRODUCTION;
    page += &argument_table(
        find("usage")
            .get_arguments()
            .filter(|argument| is_connection_option(argument)),
    );
    for (heading, names) in GROUPS {
        page += &format!("\n## {heading}\n");
        for (path, command) in names.iter().flat_map(|name| walk("haltgate", find(name))) {
            page += &section(&path, command);
        }
    }
    page
}

/// Returns the Markdown section for one command. `path` is its full name, such as
/// `haltgate audit tail`.
fn section(path: &str, command: &Command) -> String {
    // A top-level command has a path of two words. Its subcommands get a lower heading level.
    let level = if path.split(' ').count() == 2 {
        "###"
    } else {
        "####"
    };
    let description = command
        .get_long_about()
        .or(command.get_about())
        .unwrap()
        .to_string();
    let usage = command.clone().render_usage().to_string();
    let usage: Vec<&str> = usage
        .trim_start_matches("Usage:")
        .lines()
        .map(str::trim)
        .collect();
    let mut section = format!(
        "\n{level} `{path}`\n\n{}\n\n```text\n{}\n```\n",
        wrap(&sentence(&description), 100, ""),
        usage.join("\n")
    );
    section += &argument_table(command.get_arguments().filter(|argument| {
        !is_connection_option(argument)
            && !["help", "output", "context"].contains(&argument.get_id().as_str())
    }));
    if command.get_arguments().any(is_connection_option) {
        section += "\nThis command also accepts the [connection options](#connection-options).\n";
    }
    section + &format!("\nExamples:\n\n```text\n{}\n```\n", examples(command).join("\n"))
}

fn is_connection_option(argument: &Arg) -> bool {
    argument.get_help_heading() == Some(CONNECTION_HEADING)
}

/// Returns a Markdown table of the arguments, or an empty string if there are none.
fn argument_table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let rows = arguments
        .filter(|argument| !argument.is_hide_set())
        .map(|argument| format!("| `{argument}` | {} |\n", describe(argument)));
    match rows.collect::<String>() {
        rows if rows.is_empty() => rows,
        rows => format!("\n| Argument | Description |\n|---|---|\n{rows}"),
    }
}

/// Returns an argument's help text, followed by its values, default and environment variable.
fn describe(argument: &Arg) -> String {
    let mut parts = vec![sentence(&argument.get_help().unwrap().to_string())];
    if argument.get_action().takes_values() {
        let values = Vec::from_iter(argument.get_possible_values().iter().map(
            |value| match value.get_help() {
                Some(help) => format!("`{}` ({help})", value.get_name()),
                None => format!("`{}`", value.get_name()),
            },
        ));
        if !values.is_empty() {
            parts.push(format!("Values: {}.", values.join(", ")));
        }
        let default = argument
            .get_default_values()
            .first()
            .filter(|value| !value.is_empty());
        parts.extend(default.map(|value| format!("Default: `{}`.", value.display())));
    }
    parts.extend(
        argument
            .get_env()
            .map(|name| format!("Environment variable: `{}`.", name.display())),
    );
    parts.join(" ")
}

/// Restores the final period that clap removes from a one-paragraph doc comment.
fn sentence(text: &str) -> String {
    format!("{}.", text.trim_end_matches('.'))
}
