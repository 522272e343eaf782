//! Reads guard files and assembles the built-in presets.
//!
//! A guard is a set of limits and policy rules, written in TOML. A preset is a predefined list of
//! rules that can be appended to a guard file.

use std::collections::BTreeSet;
use std::path::Path;

use wire::proto::shackle::v1::GuardConfig;

use crate::args::Preset;
use crate::error::{CliError, file_error};
use crate::input_file;

/// The reason that the text of a guard file is invalid.
#[derive(Debug, thiserror::Error)]
pub enum GuardFileError {
    #[error("the file is empty; add at least one setting, or remove the guard with `haltgate guard delete`")]
    Empty,
    #[error(transparent)]
    Syntax(#[from] toml::de::Error),
    #[error(transparent)]
    Invalid(#[from] wire::ValidationError),
}

/// Reads a guard file and validates it as a node would, so that an error can name the file.
pub fn read(path: &Path) -> Result<GuardConfig, CliError> {
    let text = input_file::read_text(path)?;
    parse(&text).map_err(|error| {
        file_error(path)(error).with_hint("docs/reference/guard-file.md describes the format")
    })
}

/// Reads a guard file, and returns it as the `limits` object of the HTTP API.
pub fn read_as_limits(path: &Path) -> Result<serde_json::Value, CliError> {
    // `guard show` writes the version of the stored guard, which has no meaning for a run.
    let config = GuardConfig {
        version: 0,
        ..read(path)?
    };
    wire::guard_config::limits(&config).map_err(|error| {
        file_error(path)(error)
            .with_hint("docs/how-to/limit-one-run.md lists the settings that a run can have")
    })?;
    serde_json::to_value(config).map_err(file_error(path))
}

pub fn parse(text: &str) -> Result<GuardConfig, GuardFileError> {
    if text.trim().is_empty() {
        return Err(GuardFileError::Empty);
    }
    let config = wire::guard_config::file::parse(text)?;
    wire::guard_config::guard(&config)?;
    Ok(config)
}

/// Returns the TOML of the given presets and of those that they include, without duplicates.
pub fn presets(selected: &[Preset]) -> String {
    let includes = |preset: &Preset| -> &'static [Preset] {
        match preset {
            Preset::Sp1 | Preset::Content | Preset::Flow => &[],
            Preset::Solo | Preset::Repo | Preset::Team => &[Preset::Content],
            Preset::Prod => &[Preset::Content, Preset::Flow, Preset::Team],
        }
    };
    let mut all = BTreeSet::from_iter(selected.iter().copied());
    all.extend(selected.iter().flat_map(includes));
    let text = |preset: &Preset| match preset {
        Preset::Sp1 => include_str!("../../../presets/sp1.toml"),
        Preset::Content => include_str!("../../../presets/content.toml"),
        Preset::Flow => include_str!("../../../presets/flow.toml"),
        Preset::Solo => include_str!("../../../presets/solo.toml"),
        Preset::Repo => include_str!("../../../presets/repo.toml"),
        Preset::Team => include_str!("../../../presets/team.toml"),
        Preset::Prod => include_str!("../../../presets/prod.toml"),
    };
    let text = |preset: &Preset| match preset {
        Preset::Content if all.contains(&Preset::Solo) => ignoring_unresolved(text(preset)),
        _ => text(preset).to_owned(),
    };
    // `sp1` sorts first, because its top-level keys must precede the other presets' tables.
    all.iter().map(text).collect::<Vec<_>>().join("\n")
}

/// Sets `ignore_unresolved` in every deny and ask rule of a preset.
fn ignoring_unresolved(rules: &str) -> String {
    ["deny", "ask"].iter().fold(rules.to_owned(), |rules, effect| {
        let line = format!("effect = \"{effect}\"\n");
        rules.replace(&line, &format!("{line}ignore_unresolved = true\n"))
    })
}

#[cfg(test)]
mod tests {
    use decision::{Signal, Signals};

    use super::{Preset, parse, presets};

    #[test]
    fn prod_preset_extends_labels_and_trips_to_the_agent() {
        let preset = presets(&[Preset::Prod]);
        for existing in ["", "max_total_calls = 9\n[[tools]]\ntool = \"read\"\n"] {
            let config = parse(&format!("{existing}{preset}")).unwrap();
            let guard = wire::guard_config::guard(&config).unwrap();
            assert_eq!(guard.label_hold, Some(decision::DurationNs::from_secs(86_400)));
            assert_eq!(guard.latch_scope, machine::LatchScope::Agent);
        }
        let error = parse(&format!("latch_scope = \"session\"\n{preset}")).unwrap_err();
        assert!(
            error.to_string().starts_with("`latch_scope` is set both"),
            "{error}"
        );
    }

    #[test]
    fn presets_without_shared_state_are_valid_limits_of_a_run() {
        for preset in [Preset::Solo, Preset::Repo, Preset::Team] {
            wire::guard_config::limits(&parse(&presets(&[preset])).unwrap()).unwrap();
        }
    }

    #[test]
    fn content_preset_has_one_rule_per_risk_signal() {
        let rules = parse(&presets(&[Preset::Content])).unwrap().rules;
        for signal in Signal::ALL {
            // A signal is a finding of an inspector. It is a risk unless it proves that a call is
            // safe (`PROOFS`) or its name ends in `.unlisted` or `.unresolved`.
            let is_risk = !Signals::PROOFS.has(*signal) && !signal.as_str().contains(".un");
            let matching = rules
                .iter()
                .filter(|rule| rule.id == signal.as_str() && rule.signals == [signal.as_str()]);
            assert_eq!(matching.count(), usize::from(is_risk), "{signal}");
        }
    }
}
