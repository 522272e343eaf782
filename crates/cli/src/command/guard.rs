//! `haltgate guard`: reads and writes guards, in the TOML format that `show` prints and `put`
//! accepts.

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
            let warnings = match replaced(&remote, &scope).await? {
                Some(before) => removals(&before, &config),
                None => vec![format!(
                    "{scope} had no guard before; check that the name is correct"
                )],
            };
            let request = admin::GuardsPutRequest {
                request_id: request_id(),
                scope: scope.clone(),
                config: Some(config),
                justification,
                signature: bundle::signature(&signature)?,
            };
            let response = remote.call(request).await?;
            warnings.iter().for_each(|warning| output::warning(warning));
            bundle::print_lint_warnings(&response.lint_warnings);
            let guard = response.guard.unwrap_or_default();
            let GuardConfig {
                version,
                rules,
                tools,
                ..
            } = guard.config.clone().unwrap_or_default();
            let message = format!(
                "guard {scope} saved as version {version} (rules: {}, tools: {})",
                rules.len(),
                tools.len()
            );
            output::summary(output, &json(guard)?, &message);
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
            let response = Remote::open(&remote)?.call(request).await?;
            show(output, &scope, response.guard)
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

/// Returns the guard that a put will replace: the scope's own guard, or else the inherited one.
async fn replaced(remote: &Remote, scope: &str) -> Result<Option<GuardConfig>, CliError> {
    for effective in [false, true] {
        let request = admin::GuardsGetRequest {
            scope: scope.to_owned(),
            effective,
        };
        match remote.call(request).await {
            Ok(response) => return Ok(response.guard.and_then(|guard| guard.config)),
            Err(error) if error.status() == ExitStatus::Failure => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Describes the restrictions that are in `before` but not in `after`.
fn removals(before: &GuardConfig, after: &GuardConfig) -> Vec<String> {
    let rules = before
        .rules
        .iter()
        .filter(|rule| after.rules.iter().all(|new| new.id != rule.id));
    let tools = before
        .tool_overrides
        .iter()
        .filter(|tool| after.tool_overrides.iter().all(|new| new.tool != tool.tool));
    let rows = before
        .tools
        .iter()
        .filter(|row| after.tools.iter().all(|new| new.tool != row.tool));
    let every_tool = before.allowed_tools.is_some() && after.allowed_tools.is_none();
    rules
        .map(|rule| format!("the new guard removes rule {}", rule.id))
        .chain(tools.map(|tool| format!("the new guard removes the limits for tool {}", tool.tool)))
        .chain(rows.map(|row| format!("the new guard removes the catalog entry for tool {}", row.tool)))
        .chain(every_tool.then(|| "the new guard removes allowed_tools, so every tool is allowed".to_owned()))
        .collect()
}

/// Prints a guard as JSON, or as a file that `put` accepts.
fn show(output: Output, scope: &str, guard: Option<admin::Guard>) -> Result<(), CliError> {
    let guard = guard.unwrap_or_default();
    match output {
        Output::Json => output::outln!("{}", json(guard)?),
        Output::Table => output::outln!("{}", as_file(scope, guard)?.trim_end()),
    }
    Ok(())
}

/// Formats a guard as TOML. The version of an inherited guard is reset to 0, because a put for this
/// scope would not replace that version.
fn as_file(scope: &str, guard: admin::Guard) -> Result<String, CliError> {
    let mut config = guard.config.unwrap_or_default();
    let mut head = format!("# {}, version {}\n", guard.scope, config.version);
    if guard.scope != scope {
        head = format!("# {scope} has no guard of its own and inherits this one:\n{head}");
        config.version = 0;
    }
    let file = toml::to_string(&config).map_err(display_error)?;
    Ok(head + &file)
}

/// Returns the guard with the same keys as in a file, plus its scope and version.
fn json(guard: admin::Guard) -> Result<Value, CliError> {
    let config = guard.config.unwrap_or_default();
    let mut value = serde_json::to_value(&config).map_err(display_error)?;
    if let Some(fields) = value.as_object_mut() {
        fields.insert("scope".to_owned(), Value::from(guard.scope));
        fields.insert("version".to_owned(), Value::from(config.version));
    }
    Ok(value)
}

/// Replaces the rules with their count, which fits in a table cell.
fn count_rules(row: &mut Value) {
    if let Some(fields) = row.as_object_mut() {
        let rules = fields.get("rules").and_then(Value::as_array).map_or(0, Vec::len);
        fields.insert("rules".to_owned(), Value::from(rules));
    }
}

fn display_error(error: impl std::fmt::Display) -> CliError {
    CliError::failure(format!("cannot display the guard: {error}"))
}

#[cfg(test)]
mod tests {
    use super::{as_file, removals};
    use wire::proto::haltgate::admin::v1 as admin;
    use wire::proto::shackle::v1::GuardConfig;

    #[test]
    fn removed_restrictions_are_reported() {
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
            removals(&before, &after),
            [
                "the new guard removes rule a",
                "the new guard removes the limits for tool pay",
                "the new guard removes allowed_tools, so every tool is allowed"
            ]
        );
        assert!(removals(&before, &before).is_empty());
        assert!(removals(&after, &before).is_empty());
    }

    #[test]
    fn guard_show_output_round_trips() {
        let config = GuardConfig {
            version: 3,
            ..wire::guard_config::default_config()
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
