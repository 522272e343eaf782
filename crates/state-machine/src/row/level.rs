//! Approval levels, which determine the approvers and the evidence that a call needs (section 15.3
//! of the specification).
//!
//! A guard has a table of [`Level`]s. When a call requires approval, the applicable row of each
//! guard becomes a [`Requirement`] of the request, and a [`Ballot`] collects the votes.

use std::collections::BTreeSet;
use std::fmt;

use haltgate_decision::identity::{parse_user, user_name};
use haltgate_decision::tool_catalog::LEVEL_MAX;
use haltgate_decision::{Digest, DurationNs, Pattern};

/// The maximum number of approvers that a level can require. A request stores every vote.
pub const APPROVERS_MAX: u32 = 8;
/// The maximum number of user patterns in one list. A request stores those of its level.
pub const USER_PATTERNS_MAX: usize = 16;
/// The maximum number of pieces of evidence in a proposal. Each costs row reads or a signature check.
pub const EVIDENCE_MAX: usize = 8;

haltgate_decision::stored! {
    /// One row of a guard's table of levels. It also applies to higher levels, up to the next row.
    #[derive(Default)]
    pub struct Level {
        /// The number of the level, from 1 to 16.
        0 level: u32,
        /// The risk points at which a call reaches this level.
        1 points: Option<u32>,
        /// The number of different users who must approve.
        2 approvers: u32,
        /// The users who may decide. If the list is empty, every approver may.
        3 eligible: Vec<Pattern>,
        /// The number of verified sources of evidence that a call needs.
        4 evidence: u32,
        /// The time after which an approval request expires.
        5 ttl: Option<DurationNs>,
    }

    /// The approvers that one guard requires for a call.
    pub struct Requirement {
        /// The scope of the guard.
        0 guard: String,
        /// The digest of the guard. The approval is void if it changes.
        1 guard_digest: Digest,
        /// The level of the guard's row that applies.
        2 level: u32,
        /// The number of different users who must approve.
        3 approvers: u32,
        /// The users who may decide. If the list is empty, every approver may.
        4 eligible: Vec<Pattern>,
    }

    /// The risk of a pending call, the approvers that it needs, and their votes so far.
    pub struct Ballot {
        /// The level of the call, or the level to which the request was escalated.
        0 level: u32,
        /// The risk points of the call.
        1 points: u32,
        /// The requirements, all of which must be met. The list is empty if no guard requires
        /// approvers at this level, in which case any one approver decides.
        2 requirements: Vec<Requirement>,
        /// The identities that have approved. Each belongs to a different user.
        3 votes: Vec<String>,
    }
}

impl Ballot {
    /// Returns whether the user may decide on the request.
    pub fn is_eligible(&self, identity: &str) -> bool {
        self.requirements.is_empty()
            || self
                .requirements
                .iter()
                .any(|requirement| requirement.accepts(identity))
    }

    /// Returns whether the user has approved, with any certificate, token or console session.
    pub fn has_voted(&self, identity: &str) -> bool {
        self.votes
            .iter()
            .any(|vote| user_name(vote).eq_ignore_ascii_case(user_name(identity)))
    }

    /// Iterates over the requirements that need more votes.
    pub fn unmet(&self) -> impl Iterator<Item = &Requirement> {
        self.requirements
            .iter()
            .filter(|requirement| requirement.missing(&self.votes) > 0)
    }

    /// Returns the lowest number of further votes that can complete the approval.
    pub fn missing(&self) -> u32 {
        self.requirements
            .iter()
            .map(|requirement| requirement.missing(&self.votes))
            .max()
            .unwrap_or(0)
    }
}

/// Describes the users who must approve, such as `2 of approver/lead-* (guard org/acme)`.
pub fn required_role<'r>(requirements: impl IntoIterator<Item = &'r Requirement>) -> String {
    let parts = Vec::from_iter(requirements.into_iter().map(ToString::to_string));
    match parts.is_empty() {
        true => "approver".to_owned(),
        false => parts.join(" and "),
    }
}

impl Requirement {
    /// Returns whether a vote of the user counts toward this requirement.
    pub fn accepts(&self, identity: &str) -> bool {
        self.eligible.is_empty() || matches_user(&self.eligible, identity)
    }

    fn missing(&self, votes: &[String]) -> u32 {
        self.approvers
            .saturating_sub(count(votes.iter().filter(|vote| self.accepts(vote))))
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let patterns = Vec::from_iter(self.eligible.iter().map(Pattern::as_str)).join(", ");
        let patterns = if patterns.is_empty() {
            "approver/*"
        } else {
            &patterns
        };
        write!(f, "{} of {patterns} (guard {})", self.approvers, self.guard)
    }
}

/// Returns whether an identity matches a pattern of the form `ROLE/NAME` or `cluster/ROLE/NAME`.
/// A service key matches as its issuer, because the issuer chooses the name of the key.
pub fn matches_user(patterns: &[Pattern], identity: &str) -> bool {
    let Some((organization, role)) = parse_user(identity) else {
        return false;
    };
    let user = format!("{role}/{}", user_name(identity));
    patterns.iter().any(|pattern| {
        // An email address in an identity is lowercase.
        let matches = |text: &str| match text.contains('@') {
            true => pattern.matches_lowercase(text),
            false => pattern.matches(text),
        };
        matches(&user) || organization.is_none() && matches(&format!("cluster/{user}"))
    })
}

/// Returns whether the user's role permits writing only the guards that the user owns.
pub fn needs_ownership(identity: &str) -> bool {
    parse_user(identity).is_some_and(|(_, role)| !matches!(role, "operator" | "admin"))
}

/// Returns whether a pattern can match a user who has one of `roles`.
pub fn is_user_pattern(pattern: &Pattern, roles: &[&str]) -> bool {
    let text = pattern.as_str();
    let user = text.trim_prefix("cluster/").split_once('/');
    user.is_some_and(|(role, name)| {
        roles.contains(&role) && !name.is_empty() && !name.contains(['/', ':', ' '])
    })
}

/// Validates a table of levels.
///
/// A higher level must not require less than a lower one, because a proposal can raise the level.
///
/// # Errors
/// Returns the path of the invalid field and the requirement that it violates.
pub fn check_levels(levels: &[Level]) -> Result<(), (String, &'static str)> {
    let (mut lower, mut lower_points) = (&Level::default(), 0);
    for (index, row) in levels.iter().enumerate() {
        let names: BTreeSet<String> = row
            .eligible
            .iter()
            .map(|pattern| user_name(pattern.as_str()).to_ascii_lowercase())
            .collect();
        let is_open_ended = names.is_empty() || names.iter().any(|name| name.contains('*'));
        let checks = [
            (
                "level",
                row.level > lower.level && row.level <= LEVEL_MAX,
                "must be 1 to 16, and higher than the level before it",
            ),
            (
                "points",
                row.points.is_none_or(|points| points > lower_points),
                "must be higher than the points of the lower levels",
            ),
            (
                "approvers",
                (lower.approvers..=APPROVERS_MAX).contains(&row.approvers),
                "must be at most 8, and at least as many as the level before it requires",
            ),
            (
                "evidence",
                row.evidence >= lower.evidence && row.evidence <= count(0..EVIDENCE_MAX),
                "must be at most 8, and at least as much as the level before it requires",
            ),
            (
                "approvers",
                row.approvers > 0 || row.eligible.is_empty() && row.ttl.is_none(),
                "must be at least 1 if `eligible` or `ttl_seconds` is set",
            ),
            (
                "eligible",
                row.eligible.len() <= USER_PATTERNS_MAX,
                "must have at most 16 patterns",
            ),
            (
                "eligible",
                row.eligible
                    .iter()
                    .all(|pattern| is_user_pattern(pattern, &["approver"])),
                "must contain patterns such as `approver/lead-*`, because only approvers can decide",
            ),
            (
                "eligible",
                lower.eligible.is_empty() || !row.eligible.is_empty(),
                "must be set because the level before it sets it; otherwise an agent could raise the level of a call so that any approver can approve it",
            ),
            (
                "eligible",
                is_open_ended || count(&names) >= row.approvers,
                "names fewer users than `approvers` requires; add users or lower `approvers`",
            ),
        ];
        if let Some((field, _, requirement)) = checks.into_iter().find(|(_, is_valid, _)| !is_valid) {
            return Err((format!("levels[{index}].{field}"), requirement));
        }
        (lower, lower_points) = (row, row.points.unwrap_or(lower_points));
    }
    Ok(())
}

/// Returns the number of items.
pub(crate) fn count(items: impl IntoIterator) -> u32 {
    u32::try_from(items.into_iter().count()).unwrap_or(u32::MAX)
}
