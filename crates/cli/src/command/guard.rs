//! `haltgate guard`: the limits that sessions run under, as files that `show` prints and `put` takes.

mod bundle;
pub mod files;
mod import;

use client::request_id;
use serde_json::Value;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::shackle::v1::GuardConfig;

use crate::args::{Guard, Output, Tools};
use crate::connection::Remote;
use crate::error::{CliError, ExitStatus};
use crate::output;

const COLUMNS: &str =
    "scope version mode budget_usd max_repeat_calls max_total_calls timeout_seconds hitl_mode rules";

pub async fn run(command: Guard, output: Output) -> Result<(), CliError> {
    match command {
        Guard::Put {
            remote,
            scope,
            file: path,
            justification,
            signature,
        } => {
            let config = files::read(&path)?;
            let remote = Remote::open(&remote)?;
            let lost = match replaced(&remote, &scope).await? {
                Some(before) => lost(&before, &config),
                None => vec![format!(
                    "{scope} had no guard of its own before: is that its name?"
                )],
            };
            let request = admin::GuardsPutRequest {
                request_id: request_id(),
                scope: scope.clone(),
                config: Some(config),
                justification,
                signature: bundle::signature(&signature)?,
            };
            let answer = remote.call(request).await?;
            lost.iter().for_each(|words| output::note(words));
            bundle::note_lint_warnings(&answer.lint_warnings);
            let guard = answer.guard.unwrap_or_default();
            let GuardConfig {
                version,
                rules,
                tools,
                ..
            } = guard.config.clone().unwrap_or_default();
            let words = format!(
                "{scope} is at version {version} (rules: {}, tools: {})",
                rules.len(),
                tools.len()
            );
            output::done(output, &json(guard)?, &words);
            Ok(())
        }
        Guard::Preset { presets } => {
            output::outln!("{}", files::presets(&presets).trim_end());
            Ok(())
        }
        Guard::Tools(Tools::Import { file, prefix }) => import::run(&file, &prefix),
        Guard::Bundle(command) => bundle::run(command, output).await,
        Guard::Show { remote, scope } => {
            let request = admin::GuardsGetRequest {
                scope: scope.clone(),
                effective: true,
            };
            let answer = Remote::open(&remote)?.call(request).await?;
            show(output, &scope, answer.guard)
        }
        Guard::List { remote } => {
            let guards = Remote::open(&remote)?
                .list(admin::GuardsListRequest::default())
                .await?;
            let mut rows = guards.into_iter().map(json).collect::<Result<Vec<_>, _>>()?;
            if output == Output::Table {
                rows.iter_mut().for_each(count_rules);
            }
            output::list(output, &rows, COLUMNS);
            Ok(())
        }
    }
}

/// The guard that held until now, which a put replaces whole: the scope's own, else the one above it.
async fn replaced(remote: &Remote, scope: &str) -> Result<Option<GuardConfig>, CliError> {
    for effective in [false, true] {
        let request = admin::GuardsGetRequest {
            scope: scope.to_owned(),
            effective,
        };
        match remote.call(request).await {
            Ok(answer) => return Ok(answer.guard.and_then(|guard| guard.config)),
            Err(failed) if failed.status() == ExitStatus::Failure => {}
            Err(failed) => return Err(failed),
        }
    }
    Ok(None)
}

/// What was there, and is not in the file.
fn lost(before: &GuardConfig, after: &GuardConfig) -> Vec<String> {
    let rules = before
        .rules
        .iter()
        .filter(|rule| after.rules.iter().all(|kept| kept.id != rule.id));
    let tools = before
        .tool_overrides
        .iter()
        .filter(|tool| after.tool_overrides.iter().all(|kept| kept.tool != tool.tool));
    let rows = before
        .tools
        .iter()
        .filter(|row| after.tools.iter().all(|kept| kept.tool != row.tool));
    let every_tool = before.allowed_tools.is_some() && after.allowed_tools.is_none();
    rules
        .map(|rule| format!("removes rule {} from what held here", rule.id))
        .chain(tools.map(|tool| format!("removes the limits of tool {}", tool.tool)))
        .chain(rows.map(|row| format!("removes what the catalogue says of tool {}", row.tool)))
        .chain(every_tool.then(|| "removes the list of allowed tools: every tool is allowed".to_owned()))
        .collect()
}

/// Prints a guard: for people the file that `put` takes back.
fn show(output: Output, scope: &str, guard: Option<admin::Guard>) -> Result<(), CliError> {
    let guard = guard.unwrap_or_default();
    match output {
        Output::Json => output::outln!("{}", json(guard)?),
        Output::Table => output::outln!("{}", as_file(scope, guard)?.trim_end()),
    }
    Ok(())
}

/// The guard as a file. Where another guard is in force, its version is not the one that a put would replace.
fn as_file(scope: &str, guard: admin::Guard) -> Result<String, CliError> {
    let mut config = guard.config.unwrap_or_default();
    let mut head = format!("# {}, version {}\n", guard.scope, config.version);
    if guard.scope != scope {
        head = format!("# {scope} has no guard of its own; in force is\n{head}");
        config.version = 0;
    }
    let file = toml::to_string(&config).map_err(newer)?;
    Ok(head + &file)
}

/// The same keys as in a file, and whose guard it is.
fn json(guard: admin::Guard) -> Result<Value, CliError> {
    let config = guard.config.unwrap_or_default();
    let mut value = serde_json::to_value(&config).map_err(newer)?;
    if let Some(fields) = value.as_object_mut() {
        fields.insert("scope".to_owned(), Value::from(guard.scope));
        fields.insert("version".to_owned(), Value::from(config.version));
    }
    Ok(value)
}

/// A table has room for how many there are.
fn count_rules(row: &mut Value) {
    if let Some(fields) = row.as_object_mut() {
        let rules = fields.get("rules").and_then(Value::as_array).map_or(0, Vec::len);
        fields.insert("rules".to_owned(), Value::from(rules));
    }
}

fn newer(error: impl std::fmt::Display) -> CliError {
    CliError::failure(format!("the guard cannot be shown: {error}"))
}

#[cfg(test)]
mod tests {
    use super::{as_file, lost};
    use wire::proto::haltgate::admin::v1 as admin;
    use wire::proto::shackle::v1::GuardConfig;

    #[test]
    fn what_a_new_file_leaves_out_is_named() {
        let file = |text: &str| toml::from_str::<GuardConfig>(text).unwrap();
        let before = file(
            r#"
            allowed_tools = ["pay", "mail.*"]
            rules = [{ id = "a", effect = "ask" }, { id = "b", effect = "deny" }]
            tool_overrides = [{ tool = "pay", ask = true }]
            "#,
        );
        let after = file(r#"rules = [{ id = "b", effect = "ask" }]"#);
        assert_eq!(
            lost(&before, &after),
            [
                "removes rule a from what held here",
                "removes the limits of tool pay",
                "removes the list of allowed tools: every tool is allowed"
            ]
        );
        assert!(lost(&before, &before).is_empty());
        assert!(lost(&after, &before).is_empty());
    }

    #[test]
    fn what_show_prints_is_what_put_takes() {
        let config = GuardConfig {
            version: 3,
            ..wire::guard_config::shipped()
        };
        let guard = admin::Guard {
            scope: "default".to_owned(),
            config: Some(config.clone()),
            ..admin::Guard::default()
        };
        let own: GuardConfig = toml::from_str(&as_file("default", guard.clone()).unwrap()).unwrap();
        assert_eq!(own, config);
        let inherited: GuardConfig = toml::from_str(&as_file("org/acme", guard).unwrap()).unwrap();
        assert_eq!(inherited, GuardConfig { version: 0, ..config });
    }
}
