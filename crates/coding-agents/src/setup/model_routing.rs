//! Sends an agent's model calls to the proxy that the user's login names.
//!
//! Unlike hooks, these settings replace the user's own values. `setup` records those values, and
//! `--undo` restores each one whose setting the user has not changed since.

use std::path::{Path, PathBuf};

use haltgate_connection::agent_connection::variable;
use haltgate_connection::saved_login::SavedLogin;
use haltgate_http_client::roots_at;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::error::SetupError;
use super::{Target, read_record, write_private, write_record};
use crate::agent::{AgentRef, CentralProxy, HookCommand};
use crate::settings::file_change::FileChange;
use crate::settings::{NODE_CA_VARIABLE, path_text, value_edits};

/// The part of an installation that concerns model calls.
#[derive(Default)]
pub struct RoutingPlan {
    replacements: Vec<Replacement>,
    /// The certificates with which the agent verifies the proxy.
    ca_bundle: Option<String>,
    /// Where the model calls go, for the instructions.
    pub description: Option<String>,
    pub warning: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct Replacement {
    file: PathBuf,
    keys: Vec<String>,
    original: Option<Value>,
    written: Value,
}

impl Target {
    /// Extends `changes` so that they replace any earlier routing with that of `login`.
    pub(super) fn plan_routing(
        &self,
        changes: &mut [FileChange],
        hook: &HookCommand,
        login: Option<&SavedLogin>,
    ) -> Result<RoutingPlan, SetupError> {
        let ca_file = path_text(&self.ca_file())?;
        let proxy = login.and_then(|login| central_proxy(login, hook, &ca_file));
        let settings = proxy
            .as_ref()
            .and_then(|proxy| hook.agent.model_settings(proxy, self.level()));
        let mut plan = RoutingPlan {
            description: login.map(|_| run_instruction(hook.agent)),
            ..RoutingPlan::default()
        };
        let Some((proxy, settings)) = proxy.zip(settings) else {
            self.plan_routing_removal(changes)?;
            return Ok(plan);
        };
        let mut earlier = self.replacements();
        let file = settings.file.as_ref().unwrap_or(&self.file);
        for change in changes.iter_mut().filter(|change| change.path == *file) {
            for (keys, written) in settings.values.clone() {
                let keys = Vec::from_iter(keys.into_iter().map(str::to_owned));
                let current = value_edits::get(change, &keys);
                let original = match earlier.extract_if(.., |old| old.keys == keys).next() {
                    Some(old) if current.as_ref() == Some(&old.written) => old.original,
                    Some(_) | None => current,
                };
                value_edits::set(change, &keys, Some(&written))?;
                plan.replacements.push(Replacement {
                    file: file.clone(),
                    keys,
                    original,
                    written,
                });
            }
        }
        restore(changes, &earlier)?;
        if let Some(ca) = proxy.ca_file.and(login).and_then(|login| login.ca.as_deref()) {
            // An agent accepts only one file, so it must include the user's own CAs.
            let replaced = plan.replacements.iter().find(|new| new.written == ca_file);
            let own = replaced.and_then(|new| new.original.as_ref()?.as_str().map(str::to_owned));
            let own = own.or_else(|| variable(NODE_CA_VARIABLE));
            plan.ca_bundle =
                Some(own.map(|file| roots_at(Path::new(&file))).unwrap_or_default() + &roots_at(ca));
        }
        plan.description = Some(format!(
            "through {}; `haltgate whoami` shows your spend",
            proxy.url
        ));
        plan.warning = settings.warning;
        Ok(plan)
    }

    /// Extends `changes` so that they restore the user's own model settings.
    pub(super) fn plan_routing_removal(&self, changes: &mut [FileChange]) -> Result<(), SetupError> {
        restore(changes, &self.replacements())
    }

    /// Writes the files that the new settings and their removal need.
    pub(super) fn record_routing(&self, plan: &RoutingPlan) -> Result<(), SetupError> {
        if let Some(bundle) = &plan.ca_bundle {
            write_private(&self.ca_file(), bundle)?;
        }
        match plan.is_empty() {
            true => Ok(()),
            false => write_record(&self.replacements_file(), &plan.replacements),
        }
    }

    pub(super) fn forget_routing(&self) {
        let _ = std::fs::remove_file(self.replacements_file());
        let _ = std::fs::remove_file(self.ca_file());
    }

    fn replacements(&self) -> Vec<Replacement> {
        read_record(&self.replacements_file())
    }

    fn replacements_file(&self) -> PathBuf {
        self.private_file.with_extension("models")
    }

    fn ca_file(&self) -> PathBuf {
        self.private_file.with_extension("pem")
    }
}

impl RoutingPlan {
    pub const fn is_empty(&self) -> bool {
        self.replacements.is_empty()
    }
}

/// Returns the proxy that a login names. If the agent needs a private CA, it reads `ca_file`.
pub fn central_proxy(login: &SavedLogin, hook: &HookCommand, ca_file: &str) -> Option<CentralProxy> {
    let url = login.profile.proxy_url.as_deref()?.trim_end_matches('/');
    let key_command = HookCommand {
        options: vec!["--print-key".to_owned(), "--login".to_owned(), login.url.clone()],
        ..hook.clone()
    };
    Some(CentralProxy {
        url: url.to_owned(),
        key_command: key_command.words(),
        ca_file: (login.ca.is_some() && url.starts_with("https://")).then(|| ca_file.to_owned()),
    })
}

/// Says how to meter the model calls of an agent whose settings do not route them.
pub fn run_instruction(agent: AgentRef) -> String {
    let program = agent.profile().programs.first().copied().unwrap_or_default();
    format!("metered only under `haltgate run -- {program}`")
}

fn restore(changes: &mut [FileChange], replacements: &[Replacement]) -> Result<(), SetupError> {
    for change in changes {
        for old in replacements {
            if old.file == change.path && value_edits::get(change, &old.keys).as_ref() == Some(&old.written) {
                value_edits::set(change, &old.keys, old.original.as_ref())?;
            }
        }
    }
    Ok(())
}
