//! Names and user-facing messages that the clients of the `haltgate.admin.v1` API share.

pub mod budget;
pub mod halt_text;
pub mod policy_simulation;

use std::fmt;

use haltgate_decision::Digest;

use crate::guard_config::file;
use crate::proto::haltgate::admin::v1::{self as proto, BlockKind};

/// The name of the issuer that the Helm chart's controller manages, and that `apply` ignores.
pub const CHART_ISSUER: &str = "helm-chart";

/// Returns a few words for the kind of a block, such as `circuit breaker tripped`.
pub fn block_title(block: &proto::Block) -> String {
    let title = match block.kind() {
        BlockKind::Halt if block.halt_mode != "halt" => {
            return format!("kill switch in {} mode", block.halt_mode);
        }
        BlockKind::Halt => "kill switch engaged",
        BlockKind::EmergencyStop => "emergency stop",
        BlockKind::Unfunded => "no budget",
        BlockKind::BudgetExhausted => "budget exhausted",
        BlockKind::UnknownOutcome => "outcome unknown",
        BlockKind::Trip => "circuit breaker tripped",
        BlockKind::Pause => "paused",
        BlockKind::Unspecified => "blocked",
    };
    title.to_owned()
}

impl proto::EffectiveSetting {
    /// Describes where the value comes from, for display.
    pub fn source(&self) -> String {
        match (self.sources.join(" and "), self.observed) {
            (sources, _) if sources.is_empty() => "built-in default".to_owned(),
            (sources, true) => format!("{sources}, only observed"),
            (sources, false) => sources,
        }
    }
}

impl proto::SettingChange {
    /// Returns the key of the setting that changes.
    pub fn key(&self) -> &str {
        self.before
            .as_ref()
            .or(self.after.as_ref())
            .map_or("", |setting| &setting.key)
    }

    /// Describes the change of the value, for display.
    pub fn description(&self) -> String {
        let side = |setting: &proto::EffectiveSetting| format!("{} ({})", setting.value, setting.source());
        match (&self.before, &self.after) {
            (Some(before), Some(after)) => format!("from {} to {}", side(before), side(after)),
            (Some(before), None) => format!("removes {}", side(before)),
            (None, Some(after)) => format!("adds {}", side(after)),
            (None, None) => String::new(),
        }
    }
}

impl proto::Guard {
    /// Returns the text to show and edit: the source, or else the resolved settings. It includes
    /// the version, so that saving it fails if the guard has changed in the meantime.
    ///
    /// # Errors
    /// Fails if a number is too large for TOML.
    pub fn file_text(&self) -> Result<String, toml::ser::Error> {
        let config = self.config.clone().unwrap_or_default();
        if self.source.is_empty() {
            return file::format(&config);
        }
        Ok(format!("version = {}\n{}", config.version, self.source))
    }
}

/// Returns a subject for display, with the digest of an MCP tool's definition shortened to 8 digits.
pub fn display_subject(subject: &str) -> String {
    match subject.split_once(" with definition ") {
        Some((tool, digest)) if Digest::from_hex(digest).is_some() => {
            format!("{tool} (definition {digest:.8})")
        }
        _ => subject.to_owned(),
    }
}

impl proto::Offer {
    /// Returns the [`display_subject`] of each subject.
    pub fn display_subjects(&self) -> Vec<String> {
        self.subjects
            .iter()
            .map(|subject| display_subject(subject))
            .collect()
    }
}

impl fmt::Display for proto::Offer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "`{}` in {}",
            self.display_subjects().join("`, `"),
            self.project
        )
    }
}

#[cfg(test)]
mod tests {
    use super::display_subject;

    #[test]
    fn display_subject_shortens_only_a_digest() {
        let subject = format!("mcp.crm.note with definition {}", "ab".repeat(32));
        assert_eq!(display_subject(&subject), "mcp.crm.note (definition abababab)");
        assert_eq!(display_subject("curl at example.com"), "curl at example.com");
    }
}
