//! `haltgate guard`: reads and writes guards, in the TOML format that `show` prints and `put`
//! accepts.
//!
//! A guard is a set of limits and policy rules, and its scope names what it applies to, such as
//! `org/acme`. A scope without its own guard inherits a more general one. A guard can also name a
//! parent guard, whose rules apply as well unless the parent is in observe mode, in which it only
//! records the calls that it would have stopped.

mod bundle;
pub mod files;
mod import_tools;

use client::request_id;
use serde_json::{Value, json};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::shackle::v1::{GuardConfig, GuardMode};

use crate::args::{Guard, Output, PutGuard, Tools};
use crate::connection::Remote;
use crate::error::{CliError, ExitStatus};
use crate::output;

const COLUMNS: &str =
    "scope version mode budget_usd max_repeat_calls max_total_calls timeout_seconds hitl_mode rules";

pub async fn run(command: Guard, output: Output) -> Result<(), CliError> {
    match command {
        Guard::Put(args) => put(args, output).await?,
        Guard::Preset { presets } => output::outln!("{}", files::presets(&presets).trim_end()),
        Guard::Tools(Tools::Import { file, prefix }) => import_tools::run(&file, &prefix)?,
        Guard::Bundle(command) => bundle::run(command, output).await?,
        Guard::Show { remote, scope } => {
            let guard = fetch(&remote.connect()?, &scope, true).await?;
            match output {
                Output::Json => output::outln!("{}", guard_json(guard)?),
                Output::Table => output::outln!("{}", as_file(&scope, guard)?.trim_end()),
            }
        }
        Guard::List(remote) => {
            let guards = remote
                .connect()?
                .list(admin::GuardsListRequest::default())
                .await?;
            let mut rows = guards
                .into_iter()
                .map(guard_json)
                .collect::<Result<Vec<_>, _>>()?;
            if output == Output::Table {
                rows.iter_mut().for_each(count_rules);
            }
            output.list(&rows, COLUMNS);
        }
    }
    Ok(())
}

/// Replaces the guard of a scope, and warns about each restriction that the new guard removes.
async fn put(args: PutGuard, output: Output) -> Result<(), CliError> {
    let PutGuard {
        remote,
        scope,
        file,
        justification,
        signature,
    } = args;
    let config = files::read(&file)?;
    let remote = remote.connect()?;
    let warnings = match replaced_guard(&remote, &scope).await? {
        Some(mut before) => {
            // A rule is not removed if the new guard inherits it from its parent.
            if let Some(parent) = enforced_parent(&remote, &scope, &config).await {
                before.rules.retain(|rule| !parent.rules.contains(rule));
            }
            removals(&before, &config)
        }
        None => vec![format!(
            "{scope} had no guard before; check that the name is correct"
        )],
    };
    let request = admin::GuardsPutRequest {
        request_id: request_id(),
        scope: scope.clone(),
        config: Some(config),
        justification,
        signature: bundle::parse_signature(&signature)?,
    };
    let response = remote.call(request).await?;
    warnings.iter().for_each(|warning| output::warning(warning));
    bundle::print_lint_warnings(&response.lint_warnings);
    let guard = response.guard.unwrap_or_default();
    let saved = guard.config.clone().unwrap_or_default();
    let (version, rules, tools) = (saved.version, saved.rules.len(), saved.tools.len());
    let message = format!("guard {scope} saved as version {version} (rules: {rules}, tools: {tools})");
    output.summary(guard_json(guard)?, message);
    Ok(())
}

/// Fetches the guard of a scope. If `effective` is set, a scope without its own guard returns the
/// guard that it inherits.
async fn fetch(remote: &Remote, scope: &str, effective: bool) -> Result<admin::Guard, CliError> {
    let scope = scope.to_owned();
    let response = remote.call(admin::GuardsGetRequest { scope, effective }).await?;
    Ok(response.guard.unwrap_or_default())
}

/// Returns the parent of a new guard, or `None` if it has none, if the parent cannot be read, or if
/// the parent is in observe mode.
async fn enforced_parent(remote: &Remote, scope: &str, config: &GuardConfig) -> Option<GuardConfig> {
    let parent_id = Some(&config.parent_guard_id).filter(|id| !id.is_empty())?;
    let organization = scope.strip_prefix("org/")?.split('/').next()?;
    let parent_scope = format!("org/{organization}/guard/{parent_id}");
    let parent = fetch(remote, &parent_scope, false).await.ok()?.config?;
    (parent.mode() != GuardMode::Observe).then_some(parent)
}

/// Returns the guard that a put will replace: the scope's own guard, or else the inherited one.
async fn replaced_guard(remote: &Remote, scope: &str) -> Result<Option<GuardConfig>, CliError> {
    for effective in [false, true] {
        match fetch(remote, scope, effective).await {
            Ok(guard) => return Ok(guard.config),
            // The scope has no such guard, or the user may not read it.
            Err(error) if error.status() == ExitStatus::Failure => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Describes the restrictions that are in `before` but not in `after`.
fn removals(before: &GuardConfig, after: &GuardConfig) -> Vec<String> {
    let mut removed = Vec::new();
    for old in &before.rules {
        if after.rules.iter().all(|new| new.id != old.id) {
            removed.push(format!("the new guard removes rule {}", old.id));
        }
    }
    for tool in before.tool_overrides.iter().map(|old| &old.tool) {
        if after.tool_overrides.iter().all(|new| new.tool != *tool) {
            removed.push(format!("the new guard removes the limits for tool {tool}"));
        }
    }
    for tool in before.tools.iter().map(|old| &old.tool) {
        if after.tools.iter().all(|new| new.tool != *tool) {
            removed.push(format!("the new guard removes the catalog entry for tool {tool}"));
        }
    }
    if before.allowed_tools.is_some() && after.allowed_tools.is_none() {
        removed.push("the new guard removes allowed_tools, so every tool is allowed".to_owned());
    }
    let parent = &before.parent_guard_id;
    if !parent.is_empty() && *parent != after.parent_guard_id {
        removed.push(format!("the new guard no longer has the parent {parent}"));
    }
    removed
}

/// Formats a guard as TOML. The version of an inherited guard is reset to 0, because a put for this
/// scope would not replace that version.
fn as_file(scope: &str, guard: admin::Guard) -> Result<String, CliError> {
    let mut config = guard.config.unwrap_or_default();
    let mut header = format!("# {}, version {}\n", guard.scope, config.version);
    if guard.scope != scope {
        header = format!("# {scope} has no guard of its own and inherits this one:\n{header}");
        config.version = 0;
    }
    let file = toml::to_string(&config).map_err(display_error)?;
    Ok(header + &file)
}

/// Returns the guard with the same keys as in a file, plus its scope and version.
fn guard_json(guard: admin::Guard) -> Result<Value, CliError> {
    let config = guard.config.unwrap_or_default();
    let mut value = serde_json::to_value(&config).map_err(display_error)?;
    let identity = json!({ "scope": guard.scope, "version": config.version });
    output::add_fields(&mut value, identity);
    Ok(value)
}

/// Replaces the rules with their count, which fits in a table cell.
fn count_rules(row: &mut Value) {
    let count = row.get("rules").and_then(Value::as_array).map_or(0, Vec::len);
    output::add_fields(row, json!({ "rules": count }));
}

pub fn display_error(error: impl std::fmt::Display) -> CliError {
    CliError::failure(format!("cannot display the guard: {error}"))
}

#[cfg(test)]
mod tests {
    use wire::proto::haltgate::admin::v1 as admin;
    use wire::proto::shackle::v1::GuardConfig;

    use super::{as_file, removals};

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

        let child = file(r#"parent_guard_id = "team""#);
        assert_eq!(
            removals(&child, &file("")),
            ["the new guard no longer has the parent team"]
        );
        assert!(removals(&file(""), &child).is_empty());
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
