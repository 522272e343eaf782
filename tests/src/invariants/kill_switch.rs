//! I5: the kill switch holds from its answer on.

use std::time::Duration;

use decision::Verdict;
use machine::{Command, Reply, Scope};

use crate::history::History;

/// I5: no request invoked after Engage had returned, and before a Release was invoked, got an ALLOW.
pub fn no_allow_after_engage_returned(history: &History, organization: &str) -> Result<usize, String> {
    let mut spans: Vec<(Duration, Duration)> = Vec::new();
    let scope = format!("org/{organization}")
        .parse::<Scope>()
        .map_err(|error| error.to_string())?;
    let mut attempts: Vec<_> = history.attempts.iter().collect();
    attempts.sort_by_key(|attempt| attempt.invoked);
    for attempt in attempts {
        match (&attempt.command, &attempt.reply) {
            (Command::Engage(engage), Some(Reply::Halt(halt)))
                if engage.scope == scope
                    && halt.engaged
                    && spans.last().is_none_or(|(_, end)| *end < Duration::MAX) =>
            {
                spans.push((attempt.returned, Duration::MAX));
            }
            (Command::Release(release), _) if release.scope == scope => {
                if let Some((_, end)) = spans.last_mut().filter(|(_, end)| *end == Duration::MAX) {
                    *end = attempt.invoked;
                }
            }
            _ => {}
        }
    }
    for (attempt, reply) in history.answered() {
        let (Command::PreExec(call), Reply::Verdict(answer)) = (&attempt.command, reply) else {
            continue;
        };
        let within = spans
            .iter()
            .any(|(from, until)| attempt.invoked > *from && attempt.returned < *until);
        let is_stopped = call
            .by
            .organization
            .as_ref()
            .is_some_and(|id| id.as_str() == organization);
        if answer.verdict == Verdict::Allow && within && is_stopped {
            return Err(format!(
                "ALLOW at {:?} after Engage returned: {answer:?}",
                attempt.returned
            ));
        }
    }
    Ok(spans.len())
}
