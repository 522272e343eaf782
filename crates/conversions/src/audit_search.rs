//! Parsing of the requests that search the audit log.

use haltgate_audit::Kind;
use haltgate_decision::{
    AgentId, ApprovalId, Attribution, OrganizationId, SessionKey, Timestamp, ToolName, Verdict,
};
use haltgate_protocol::audit::parse_verdict;
use haltgate_protocol::proto::haltgate::audit::v1 as proto;
use haltgate_protocol::validate::{ValidationError, bounded, max_items, optional, reject};
use haltgate_state_machine::Scope;

use crate::pagination::{Page, page};
use crate::scope::owner_scope;

/// The maximum length in bytes of a model or a reason that can be searched for.
pub const VALUE_BYTES_MAX: usize = 256;
/// The number of denial reasons that are returned if a request specifies 0.
const REASONS_DEFAULT: u32 = 10;
/// The maximum number of denial reasons in a response.
const REASONS_MAX: u32 = 100;

/// The conditions that an audit entry must meet. A field that is `None` matches every entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filter {
    /// The earliest time, inclusive.
    pub since: Option<Timestamp>,
    /// The latest time, exclusive.
    pub until: Option<Timestamp>,
    /// The organization.
    pub organization: Option<OrganizationId>,
    /// The agent.
    pub agent: Option<AgentId>,
    /// The name or the ID of a session. Every session ID is also a valid session key.
    pub session: Option<SessionKey>,
    /// The tool.
    pub tool: Option<ToolName>,
    /// The model that a call requested or reported.
    pub model: Option<String>,
    /// The verdict.
    pub verdict: Option<Verdict>,
    /// The reason or, for a verdict, the part of it before the first colon.
    pub reason: Option<String>,
    /// The kind of entry.
    pub kind: Option<Kind>,
    /// The approval request.
    pub approval: Option<ApprovalId>,
    /// Attributes such as `team=data`, all of which an entry must have.
    pub attributes: Vec<String>,
    /// Whether only entries about a session match. The server sets this from the caller's role.
    pub sessions_only: bool,
}

/// A parsed `Audit.Search` request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Search {
    /// The entries to return.
    pub filter: Filter,
    /// Whether the entries are returned in ascending order.
    pub oldest_first: bool,
    /// The page. Its cursor is the sequence number of the last entry that was examined.
    pub page: Page<u64>,
}

/// A parsed `Audit.CountDenials` request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CountDenials {
    /// The denials to count.
    pub filter: Filter,
    /// Whether to count the calls that would have been blocked, instead of the denials.
    pub observed: bool,
    /// The maximum number of reasons to return.
    pub limit: usize,
}

/// A parsed `Audit.FindSessions` request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FindSessions {
    /// The start of a session's name or ID.
    pub query: Option<SessionKey>,
    /// Whether `query` must be the complete name or ID.
    pub exact: bool,
    /// Whether `query` can also be any part of the name of a recent session, ignoring case.
    pub anywhere: bool,
    /// The organization.
    pub organization: Option<OrganizationId>,
    /// The agent.
    pub agent: Option<AgentId>,
    /// The page. Its cursor is the sequence number of the first entry of the last session.
    pub page: Page<u64>,
}

/// Parses an `Audit.Search` request.
///
/// # Errors
/// Fails if a filter, the time range or the page is invalid.
pub fn search(message: &proto::AuditSearchRequest) -> Result<Search, ValidationError> {
    let filter = Filter {
        organization: optional("organization_id", &message.organization_id, OrganizationId::parse)?,
        agent: optional("agent_id", &message.agent_id, AgentId::parse)?,
        session: optional("session", &message.session, SessionKey::parse)?,
        tool: optional("tool", &message.tool, ToolName::parse)?,
        model: text("model", &message.model)?,
        verdict: parse_verdict(message.verdict)?,
        reason: text("reason", &message.reason)?,
        kind: kind(&message.kind)?,
        approval: optional("approval_id", &message.approval_id, ApprovalId::parse)?,
        attributes: attributes(&message.attributes)?,
        ..time_range(message.since_ns, message.until_ns)?
    };
    Ok(Search {
        filter,
        oldest_first: message.oldest_first,
        page: page(message.page_size, &message.page_token)?,
    })
}

/// Parses an `Audit.CountDenials` request.
///
/// # Errors
/// Fails if the scope, the time range or the limit is invalid.
pub fn count_denials(message: &proto::AuditCountDenialsRequest) -> Result<CountDenials, ValidationError> {
    let scope = owner_scope(&message.scope)?;
    let filter = Filter {
        organization: scope.as_ref().and_then(Scope::organization).cloned(),
        agent: match scope {
            Some(Scope::Agent(_, agent)) => Some(agent),
            _ => None,
        },
        ..time_range(message.since_ns, message.until_ns)?
    };
    let limit = match message.limit {
        0 => REASONS_DEFAULT,
        limit @ 1..=REASONS_MAX => limit,
        _ => return reject("limit", format!("must be at most {REASONS_MAX}")),
    };
    Ok(CountDenials {
        observed: message.observed,
        filter,
        limit: usize::try_from(limit).unwrap_or(usize::MAX),
    })
}

/// Parses an `Audit.FindSessions` request.
///
/// # Errors
/// Fails if a filter or the page is invalid.
pub fn find_sessions(message: &proto::AuditFindSessionsRequest) -> Result<FindSessions, ValidationError> {
    if message.exact && message.query.is_empty() {
        return reject("query", "is required if exact is set");
    }
    Ok(FindSessions {
        query: optional("query", &message.query, SessionKey::parse)?,
        exact: message.exact,
        anywhere: message.anywhere && !message.exact,
        organization: optional("organization_id", &message.organization_id, OrganizationId::parse)?,
        agent: optional("agent_id", &message.agent_id, AgentId::parse)?,
        page: page(message.page_size, &message.page_token)?,
    })
}

/// Returns a filter that has only a time range.
pub(crate) fn time_range(since_ns: i64, until_ns: i64) -> Result<Filter, ValidationError> {
    let time = |field, nanos| match u64::try_from(nanos) {
        Ok(nanos) => Ok((nanos > 0).then_some(Timestamp::from_nanos(nanos))),
        Err(_) => reject(field, "must be 0 or more"),
    };
    let (since, until) = (time("since_ns", since_ns)?, time("until_ns", until_ns)?);
    if until.is_some() && until <= since {
        return reject("until_ns", "must be later than since_ns");
    }
    Ok(Filter {
        since,
        until,
        ..Filter::default()
    })
}

fn text(field: &'static str, value: &str) -> Result<Option<String>, ValidationError> {
    bounded(field, value, 0, VALUE_BYTES_MAX)?;
    Ok((!value.is_empty()).then(|| value.to_owned()))
}

fn attributes(pairs: &[String]) -> Result<Vec<String>, ValidationError> {
    max_items(
        "attributes",
        pairs.len(),
        haltgate_protocol::attribution::TAGS_MAX,
    )?;
    let is_valid =
        |pair: &String| !pair.is_empty() && !pair.contains(',') && pair.parse::<Attribution>().is_ok();
    match pairs.iter().all(is_valid) {
        true => Ok(pairs.to_vec()),
        false => reject("attributes", "must be team=VALUE, user=VALUE or tag:NAME=VALUE"),
    }
}

fn kind(name: &str) -> Result<Option<Kind>, ValidationError> {
    let kind = Kind::from_name(name);
    if kind.is_none() && !name.is_empty() {
        let names = Vec::from_iter(Kind::ALL.iter().map(|kind| kind.as_str()));
        return reject("kind", format!("must be one of {}", names.join(", ")));
    }
    Ok(kind)
}
