//! Files of guards: those that people write, and the presets.

use std::collections::BTreeSet;
use std::path::Path;

use wire::proto::shackle::v1::GuardConfig;

use crate::args::Preset;
use crate::error::{CliError, file_error};

/// What a node would refuse is refused here with the file's name, before anything is sent.
pub fn read(path: &Path) -> Result<GuardConfig, CliError> {
    let text = std::fs::read_to_string(path).map_err(file_error(path))?;
    parse(&text).map_err(|error| CliError::usage(format!("{}: {error}", path.display())))
}

pub fn parse(text: &str) -> Result<GuardConfig, String> {
    if text.trim().is_empty() {
        return Err("it is empty, which would be the shipped guard: name one setting at least".to_owned());
    }
    let config = toml::from_str(text).map_err(|error| error.to_string())?;
    wire::guard_config::guard(&config).map_err(|error| error.to_string())?;
    Ok(config)
}

/// The rules of presets, and of those that they build on, each once.
pub fn presets(named: &[Preset]) -> String {
    let builds_on = |preset: &Preset| -> &'static [Preset] {
        match preset {
            Preset::Content | Preset::Flow => &[],
            Preset::Solo | Preset::Repo | Preset::Team => &[Preset::Content],
            Preset::Prod => &[Preset::Content, Preset::Flow, Preset::Team],
        }
    };
    let all: BTreeSet<_> = named
        .iter()
        .flat_map(builds_on)
        .copied()
        .chain(named.iter().copied())
        .collect();
    let text = |preset: &Preset| match preset {
        Preset::Content => include_str!("../../../presets/content.toml"),
        Preset::Flow => include_str!("../../../presets/flow.toml"),
        Preset::Solo => include_str!("../../../presets/solo.toml"),
        Preset::Repo => include_str!("../../../presets/repo.toml"),
        Preset::Team => include_str!("../../../presets/team.toml"),
        Preset::Prod => include_str!("../../../presets/prod.toml"),
    };
    all.iter().map(text).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use decision::{Signal, Signals};

    use super::{Preset, parse, presets};

    #[test]
    fn content_has_one_rule_for_each_bad_sign() {
        let rules = parse(&presets(&[Preset::Content])).unwrap().rules;
        for signal in Signal::ALL {
            let is_bad = !Signals::PROOFS.has(*signal) && !signal.as_str().contains(".un");
            let own = rules
                .iter()
                .filter(|rule| rule.id == signal.as_str() && rule.signals == [signal.as_str()]);
            assert_eq!(own.count(), usize::from(is_bad), "{signal}");
        }
    }
}
