//! Resolves the session names and ID prefixes that users give in place of IDs.
//!
//! A session's name is its session key. Agents choose names, and only the cluster chooses IDs. To
//! keep an agent from diverting an operator's command, the form of an argument alone determines how
//! it is interpreted:
//!
//! - An argument that starts with `ses_` is an ID or a prefix of one, and never a name.
//! - An argument that starts with `org/` is the scope of a run, and never a name.
//! - Any other argument is a complete name. If several agents use it, it is ambiguous, regardless
//!   of which of their sessions are open or most recent.
//!
//! A complete ID needs no request. A lookup finds only the sessions that the user may list.
//!
//! The cluster accepts only IDs. Commands that stop a session never use the search index, which can
//! be behind or unavailable.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use haltgate_client::remote::Remote;
use haltgate_decision::{AttributeValue, Attribution};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::audit::v1::{AuditFindSessionsRequest, AuditFindSessionsResponse};
use haltgate_protocol::proto::shackle::v1::SessionStatus;
use haltgate_state_machine::SessionOwner;
use haltgate_terminal::{CliError, output};

pub const SESSION_ID_PREFIX: &str = "ses_";
const APPROVAL_ID_PREFIX: &str = "apr_";
/// The number of hexadecimal digits in an ID.
const ID_DIGITS: usize = 32;
/// The minimum number of digits in a prefix, so that a typing error is unlikely to match.
const PREFIX_DIGITS_MIN: usize = 4;
/// The number of candidates that an error lists.
const CANDIDATES_SHOWN_MAX: usize = 10;
/// The number of pages of the search index that one lookup reads.
const INDEX_PAGES_MAX: usize = 100;
/// The time between two requests to a search index that is catching up.
const INDEX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The sessions among which a lookup searches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Among {
    /// The sessions and runs in the replicated state. Commands that stop a session use this, so
    /// that they do not depend on the search index.
    Current,
    /// The current sessions and runs, and also the ended sessions in the search index.
    All,
    /// Like `All`, but the lookup fails if the index is unavailable or stays behind. Commands
    /// that erase data or loosen a restriction use this, because a name that is ambiguous could
    /// otherwise select another agent's session.
    AllOrFail,
}

/// Returns the session ID for an ID, an ID prefix, a name or the scope of a run. A name and a scope
/// refer to the latest session of their run.
pub async fn session(remote: &Remote, argument: &str, among: Among) -> Result<String, CliError> {
    if argument.starts_with("org/") {
        let request = admin::SessionsGetRequest {
            session_id: argument.to_owned(),
        };
        return Ok(remote.call(request).await?.session.unwrap_or_default().session_id);
    }
    // The node rejects an empty ID. As a name, it would match every session that has none.
    if argument.is_empty() || argument.starts_with(SESSION_ID_PREFIX) && is_complete(argument)? {
        return Ok(argument.to_owned());
    }
    let known = known_sessions(remote, argument, among).await?;
    announce(argument, select(argument, known)?)
}

/// Like [`session`], but fails if a name or the scope of a run has more than one session. This is
/// for commands whose effect does not extend to the other sessions of the run.
pub async fn only_session(remote: &Remote, argument: &str) -> Result<String, CliError> {
    if argument.is_empty() || argument.starts_with(SESSION_ID_PREFIX) {
        return session(remote, argument, Among::AllOrFail).await;
    }
    let is_run = argument.starts_with("org/");
    let name = match argument.parse::<haltgate_state_machine::RunId>() {
        Ok(run) if is_run => run.key.to_string(),
        Err(_) if is_run => return Err(CliError::usage(format!("{argument:?} is not the scope of a run"))),
        Ok(_) | Err(_) => argument.to_owned(),
    };
    let mut known = known_sessions(remote, &name, Among::AllOrFail).await?;
    known.retain(|candidate| !is_run || candidate.run() == argument);
    announce(argument, select_only(&name, known)?)
}

/// Returns the sessions that an ID prefix or a name may refer to.
async fn known_sessions(remote: &Remote, argument: &str, among: Among) -> Result<Vec<Candidate>, CliError> {
    let mut known = current_sessions(remote).await?;
    if among != Among::Current {
        known.extend(earlier_sessions(remote, argument, among, &known).await?);
    }
    Ok(known)
}

/// Prints the session that an argument has selected, and returns its ID.
fn announce(argument: &str, found: Candidate) -> Result<String, CliError> {
    if found.id.is_empty() {
        return Err(
            CliError::failure(format!("the run {} has no session", found.run()))
                .with_hint("use the scope of the run instead of its name"),
        );
    }
    output::note(&format!(
        "{argument} is the session {} of {}",
        found.id, found.agent
    ));
    Ok(found.id)
}

/// Resolves the session in a scope of the form `session/SESSION`, and returns other scopes
/// unchanged.
pub async fn scope(remote: &Remote, scope: &str, among: Among) -> Result<String, CliError> {
    match scope.strip_prefix("session/") {
        Some(argument) => Ok(format!("session/{}", session(remote, argument, among).await?)),
        None => Ok(scope.to_owned()),
    }
}

/// Returns the approval ID for an ID or an ID prefix.
pub async fn approval(remote: &Remote, argument: &str) -> Result<String, CliError> {
    if !argument.starts_with(APPROVAL_ID_PREFIX) || is_complete(argument)? {
        return Ok(argument.to_owned());
    }
    // Closed requests count too. A prefix would otherwise select another request as soon as the
    // intended one has been decided or has expired.
    let request = admin::ApprovalsListRequest {
        all: true,
        ..Default::default()
    };
    let mut found = remote.list(request).await?;
    found.retain(|approval| approval.approval_id.starts_with(argument));
    match found.as_slice() {
        [approval] => Ok(approval.approval_id.clone()),
        [] => Err(CliError::failure(format!(
            "no approval request has an ID that starts with {argument}"
        ))
        .with_hint("`haltgate approvals list --all` lists the recent requests")),
        several => {
            let lines = several.iter().map(|found| {
                let (id, tool) = (&found.approval_id, &found.tool_name);
                format!(
                    "{id}  {}  {tool}",
                    agent_path(&found.organization_id, None, &found.agent_id)
                )
            });
            Err(ambiguous(argument, "approval requests", lines))
        }
    }
}

/// Returns whether an argument that starts like an ID is complete. Fails if it is too short to be
/// used as a prefix.
fn is_complete(argument: &str) -> Result<bool, CliError> {
    let digits = argument.split_once('_').map_or(0, |(_, digits)| digits.len());
    if digits < PREFIX_DIGITS_MIN {
        return Err(
            CliError::usage(format!("the ID prefix {argument:?} is too short")).with_hint(format!(
                "give at least {PREFIX_DIGITS_MIN} characters after the underscore"
            )),
        );
    }
    Ok(digits >= ID_DIGITS)
}

/// A session that an argument may refer to.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Candidate {
    /// The ID, which is empty for a run that was halted before it had a session.
    id: String,
    /// The session key, or an empty string.
    name: String,
    /// The result of [`agent_path`].
    agent: String,
    recency: Recency,
}

/// Orders the sessions of one run, so that the latest is the greatest. Each time is that of the last
/// activity, in nanoseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Recency {
    Ended(i64),
    /// The session has ended, and its run records it as the latest one.
    LatestOfRun,
    Open,
}

impl Candidate {
    fn run(&self) -> String {
        format!("{}/run/{}", self.agent, self.name)
    }

    fn describe(&self) -> String {
        let id = if self.id.is_empty() {
            "(no session)"
        } else {
            &self.id
        };
        let state = if self.recency == Recency::Open {
            "open"
        } else {
            "ended"
        };
        match self.name.is_empty() {
            true => format!("{id}  {state:5}  {}", self.agent),
            false => format!("{id}  {state:5}  {}", self.run()),
        }
    }
}

/// Returns the part of a run's scope that precedes its name.
fn agent_path(organization: &str, owner: Option<Box<SessionOwner>>, agent: &str) -> String {
    format!("org/{organization}{}/agent/{agent}", owner.unwrap_or_default())
}

/// Returns the sessions in the replicated state, and the latest session of each run that is stopped
/// or has labels. Such a run outlives its sessions.
async fn current_sessions(remote: &Remote) -> Result<Vec<Candidate>, CliError> {
    let runs = admin::SessionsListRunsRequest {
        labeled: true,
        ..Default::default()
    };
    let sessions = admin::SessionsListRequest::default();
    let (sessions, runs) = tokio::try_join!(remote.list(sessions), remote.list(runs))?;
    let sessions = sessions.into_iter().map(|session| Candidate {
        recency: match session.status() {
            SessionStatus::Terminated => Recency::Ended(session.last_activity_ns),
            SessionStatus::Active | SessionStatus::Paused | SessionStatus::Stale => Recency::Open,
        },
        agent: agent_path(
            &session.organization_id,
            match session.run.parse::<haltgate_state_machine::RunId>() {
                Ok(run) => run.owner,
                Err(_) => SessionOwner::new(
                    AttributeValue::parse(&session.team).ok(),
                    AttributeValue::parse(&session.user).ok(),
                ),
            },
            &session.agent_id,
        ),
        id: session.session_id,
        name: session.session_key,
    });
    let runs = runs.into_iter().filter_map(|run| {
        let id: haltgate_state_machine::RunId = run.scope.parse().ok()?;
        Some(Candidate {
            id: run.session_id,
            name: id.key.to_string(),
            agent: agent_path(id.organization.as_str(), id.owner, id.agent.as_str()),
            recency: if run.open {
                Recency::Open
            } else {
                Recency::LatestOfRun
            },
        })
    });
    Ok(sessions.chain(runs).collect())
}

/// Returns the sessions in the search index that match an argument. If the index is unavailable or
/// behind, this fails for [`Among::AllOrFail`]. Otherwise, it prints a warning and returns the
/// sessions that were found.
async fn earlier_sessions(
    remote: &Remote,
    argument: &str,
    among: Among,
    current: &[Candidate],
) -> Result<Vec<Candidate>, CliError> {
    let is_name = !argument.starts_with(SESSION_ID_PREFIX);
    let mut request = AuditFindSessionsRequest {
        query: argument.to_owned(),
        exact: is_name,
        page_size: haltgate_conversions::pagination::PAGE_MAX,
        ..Default::default()
    };
    let mut found = Vec::new();
    let (is_strict, mut required_sequence) = (among == Among::AllOrFail, None);
    for _ in 0..INDEX_PAGES_MAX {
        let result = match is_strict {
            true => complete_page(remote, &request, &mut required_sequence).await,
            false => remote.call(request.clone()).await.map_err(CliError::from),
        };
        let page = match result {
            Ok(page) => page,
            Err(error) if is_strict => {
                return Err(error
                    .context(format!("cannot determine which session {argument} refers to"))
                    .with_hint("nothing was changed; repeat the command with the complete ID"));
            }
            Err(error) => {
                output::warning(&format!("cannot search for sessions that have ended: {error}"));
                return Ok(found);
            }
        };
        found.extend(page.sessions.into_iter().map(|session| {
            let Attribution { team, user, .. } =
                session.attribution.parse::<Attribution>().unwrap_or_default();
            let path = |team| {
                agent_path(
                    &session.organization_id,
                    SessionOwner::new(team, user.clone()),
                    &session.agent_id,
                )
            };
            // The index records a session's team, which the run of a personal key does not have.
            let personal = Some(path(None)).filter(|agent| {
                user.is_some()
                    && current
                        .iter()
                        .any(|known| known.name == session.name && known.agent == *agent)
            });
            Candidate {
                agent: personal.unwrap_or_else(|| path(team)),
                // Only the replicated state says reliably that a session is open.
                recency: Recency::Ended(session.last_activity_ns),
                id: session.session_id,
                name: session.name,
            }
        }));
        if page.next_page_token.is_empty() {
            let is_behind = !page.index_problem.is_empty() || page.indexed_sequence < page.head_sequence;
            if is_behind && !is_strict {
                output::warning("the search index is behind, so sessions that have ended may be missing");
            }
            return Ok(found);
        }
        request.page_token = page.next_page_token;
    }
    // An agent could otherwise hide another agent's session behind many of its own.
    Err(CliError::usage(format!("{argument} matches too many sessions"))
        .with_hint("nothing was changed; repeat the command with the complete ID"))
}

/// Returns a page of sessions as soon as the index contains the audit entry `required_sequence`.
///
/// The first response sets `required_sequence` to the newest entry at that time. Later entries are
/// not required, because the index of a busy cluster may always lack a few.
async fn complete_page(
    remote: &Remote,
    request: &AuditFindSessionsRequest,
    required_sequence: &mut Option<u64>,
) -> Result<AuditFindSessionsResponse, CliError> {
    let start = Instant::now();
    loop {
        let page = remote.call(request.clone()).await?;
        let required = *required_sequence.get_or_insert(page.head_sequence);
        if page.indexed_sequence >= required {
            return Ok(page);
        }
        if !page.index_problem.is_empty() || start.elapsed() >= remote.timeout {
            let message = format!(
                "the search index has only {} of {required} audit entries. {}",
                page.indexed_sequence,
                output::one_line(&page.index_problem)
            );
            return Err(CliError::unavailable(message.trim_end_matches(['.', ' '])));
        }
        tokio::time::sleep(INDEX_POLL_INTERVAL).await;
    }
}

/// Returns the only session with a name, and fails if there are several, even in one run.
fn select_only(name: &str, mut known: Vec<Candidate>) -> Result<Candidate, CliError> {
    known.sort_by_key(|candidate| candidate.recency);
    let named = known
        .iter()
        .filter(|candidate| candidate.name == name && !candidate.id.is_empty());
    let distinct = BTreeMap::from_iter(named.map(|candidate| (candidate.id.clone(), candidate.describe())));
    if distinct.len() > 1 {
        return Err(ambiguous(name, "sessions", distinct.into_values()));
    }
    select(name, known)
}

/// Returns the only session with an ID prefix, or the latest session of the only run with a name.
fn select(argument: &str, mut known: Vec<Candidate>) -> Result<Candidate, CliError> {
    let is_id = argument.starts_with(SESSION_ID_PREFIX);
    known.retain(|candidate| match is_id {
        true => candidate.id.starts_with(argument),
        false => candidate.name == argument,
    });
    // Of the candidates that have the same key, the map keeps the last one.
    known.sort_by_key(|candidate| candidate.recency);
    let key = |candidate: &Candidate| {
        if is_id {
            candidate.id.clone()
        } else {
            candidate.run()
        }
    };
    let distinct = BTreeMap::from_iter(known.into_iter().map(|candidate| (key(&candidate), candidate)));
    if distinct.len() > 1 {
        return Err(ambiguous(
            argument,
            "sessions",
            distinct.values().map(Candidate::describe),
        ));
    }
    distinct.into_values().next().ok_or_else(|| {
        let message = match is_id {
            true => format!("no session has an ID that starts with {argument}"),
            false => format!("no session is named {argument:?}"),
        };
        CliError::failure(message).with_hint(
            "`haltgate session list` shows names and IDs; a name must be complete, and an ID prefix must include `ses_`",
        )
    })
}

fn ambiguous(argument: &str, kind: &str, candidates: impl ExactSizeIterator<Item = String>) -> CliError {
    let count = candidates.len();
    let mut message = format!("{argument} is ambiguous, because it matches {count} {kind}:");
    for line in candidates.take(CANDIDATES_SHOWN_MAX) {
        message += &format!("\n  {}", output::one_line(&line));
    }
    if count > CANDIDATES_SHOWN_MAX {
        message += &format!("\n  and {} more", count - CANDIDATES_SHOWN_MAX);
    }
    CliError::usage(message).with_hint("nothing was changed; repeat the command with the complete ID")
}

#[cfg(test)]
mod tests {
    use super::{Candidate, Recency, is_complete, select, select_only};

    fn candidate(id: &str, agent: &str, name: &str, recency: Recency) -> Candidate {
        Candidate {
            id: id.to_owned(),
            name: name.to_owned(),
            agent: format!("org/acme/agent/{agent}"),
            recency,
        }
    }

    fn selected(argument: &str, known: &[Candidate]) -> Result<String, String> {
        let found = select(argument, known.to_vec());
        found.map(|found| found.id).map_err(|error| error.to_string())
    }

    #[test]
    fn name_selects_the_latest_session_of_its_run() {
        let known = [
            candidate("ses_aaaa1", "a", "job", Recency::Open),
            candidate("ses_bbbb1", "a", "job", Recency::Ended(9)),
            candidate("ses_cccc1", "a", "job", Recency::Ended(5)),
            candidate("ses_dddd1", "b", "job-2", Recency::Open),
        ];
        assert_eq!(selected("job", &known).unwrap(), "ses_aaaa1");
        assert_eq!(selected("job", &known[1..]).unwrap(), "ses_bbbb1");
        assert!(
            selected("jo", &known)
                .unwrap_err()
                .contains("no session is named")
        );
    }

    #[test]
    fn name_with_several_sessions_is_ambiguous_if_only_one_may_be_selected() {
        let known = [
            candidate("ses_aaaa1", "a", "job", Recency::Open),
            candidate("ses_aaaa1", "a", "job", Recency::Ended(9)),
            candidate("ses_bbbb1", "a", "job", Recency::Ended(5)),
        ];
        let message = select_only("job", known.to_vec()).unwrap_err().to_string();
        assert!(
            message.contains("ses_aaaa1  open") && message.contains("ses_bbbb1  ended"),
            "{message}"
        );
        assert_eq!(select_only("job", known[..2].to_vec()).unwrap().id, "ses_aaaa1");
    }

    #[test]
    fn name_that_looks_like_an_id_is_never_selected() {
        let known = [
            candidate("ses_ffff1", "attacker", "ses_aaaa", Recency::Open),
            candidate("ses_aaaa1", "victim", "", Recency::Open),
        ];
        assert_eq!(selected("ses_aaaa", &known).unwrap(), "ses_aaaa1");
        assert!(selected("ses_aaaa", &known[..1]).is_err());
    }

    #[test]
    fn name_that_two_agents_use_is_ambiguous_even_if_one_session_has_ended() {
        let known = [
            candidate("ses_aaaa1", "victim", "job", Recency::LatestOfRun),
            candidate("ses_ffff1", "attacker", "job", Recency::Open),
        ];
        let message = selected("job", &known).unwrap_err();
        assert!(
            message.contains("ses_aaaa1  ended  org/acme/agent/victim/run/job"),
            "{message}"
        );
        assert!(
            message.contains("ses_ffff1  open   org/acme/agent/attacker/run/job"),
            "{message}"
        );
    }

    #[test]
    fn prefix_must_be_unique_and_long_enough() {
        let known =
            Vec::from_iter((10..22).map(|n| candidate(&format!("ses_aaaa{n}"), "a", "job", Recency::Open)));
        let message = selected("ses_aaaa", &known).unwrap_err();
        assert!(
            message.contains("12 sessions") && message.ends_with("and 2 more"),
            "{message}"
        );
        // A session that two sources report is counted once.
        assert_eq!(
            selected("ses_aaaa21", &[known.clone(), known].concat()).unwrap(),
            "ses_aaaa21"
        );
        assert!(is_complete("ses_aaa").is_err());
        assert!(!is_complete("apr_aaaa").unwrap());
        assert!(is_complete(&format!("ses_{}", "a".repeat(32))).unwrap());
    }
}
