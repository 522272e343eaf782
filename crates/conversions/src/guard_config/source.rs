//! The source of a guard, which is its guard file as the author wrote it.
//!
//! A source is only displayed, so it must never disagree with the settings that are enforced. It is
//! checked when it is stored, and again when it is read, because an upgrade can change a preset and
//! because signatures do not cover it.

use haltgate_protocol::guard_config::file;
use haltgate_protocol::proto::shackle::v1::GuardConfig;
use haltgate_protocol::validate::{ValidationError, reject};
use haltgate_state_machine::Guard;
use haltgate_state_machine::row::guard::GUARD_BYTES_MAX;

/// Adds `text` as the source of `guard`, which `config` resolves to. If the text is empty or cannot
/// be kept, this behaves like [`with_config`].
///
/// # Errors
/// Fails if the text describes a different guard.
pub fn with_text(guard: Guard, config: &GuardConfig, text: &str) -> Result<Guard, ValidationError> {
    if text.is_empty() || text.len() > GUARD_BYTES_MAX {
        return Ok(with_config(guard, config));
    }
    let Some(authored) = parse_matching(text, &guard) else {
        return reject(
            "source",
            "must be a guard file with the same settings as `config`; if it extends a preset, check that the \
             client and the node have the same release",
        );
    };
    Ok(attach(&guard, &without_version(text, authored.version))
        .unwrap_or_else(|| with_config(guard, &authored)))
}

/// Adds the formatted `config` as the source of `guard`, if it extends a preset and there is room.
pub fn with_config(guard: Guard, config: &GuardConfig) -> Guard {
    if config.extends.is_empty() {
        return guard;
    }
    let text = file::format(&GuardConfig {
        version: 0,
        ..config.clone()
    });
    text.ok().and_then(|text| attach(&guard, &text)).unwrap_or(guard)
}

fn attach(guard: &Guard, text: &str) -> Option<Guard> {
    let guard = Guard {
        source: Some(text.into()),
        ..guard.clone()
    };
    (guard.check_size().is_ok() && verified(&guard).is_some()).then_some(guard)
}

/// Returns the source of a guard and its parsed form, if it resolves to exactly that guard.
pub fn verified(guard: &Guard) -> Option<(&str, GuardConfig)> {
    let text = guard
        .source
        .as_deref()
        .filter(|text| !text.contains(is_misleading))?;
    let config = parse_matching(text, guard)?;
    (config.version == 0).then_some((text, config))
}

/// Returns whether a character could make a comment look like a setting, by breaking or reordering
/// its line.
fn is_misleading(character: char) -> bool {
    matches!(character, '\u{80}'..='\u{9f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn parse_matching(text: &str, guard: &Guard) -> Option<GuardConfig> {
    let config = file::parse(text).ok()?;
    let resolved = Guard {
        version: guard.version,
        ..super::guard(&config).ok()?
    };
    (resolved == *guard).then_some(config)
}

/// Removes the version, and the heading that `haltgate guard show` prints above it.
fn without_version(text: &str, version: u64) -> String {
    let mut lines = Vec::from_iter(text.lines());
    let is_version = |line: &&str| {
        line.split_once('=')
            .is_some_and(|(key, _)| key.trim() == "version")
    };
    if let Some(index) = lines.iter().position(is_version) {
        lines.remove(index);
    }
    let heading_end = format!(", version {version}");
    if lines
        .first()
        .is_some_and(|line| line.starts_with("# ") && line.ends_with(&heading_end))
    {
        lines.remove(0);
    }
    lines.join("\n") + "\n"
}
