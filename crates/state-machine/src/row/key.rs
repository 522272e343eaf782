//! Row keys, including timers.
//!
//! A drain is a [halt](crate::row::Halt) that only refuses new sessions.

use haltgate_decision::{
    AgentId, ApprovalId, Attribution, CredentialId, Keyword, OrganizationId, RequestId, SessionId, Timestamp,
};

use crate::principal::Principal;
use crate::row::answer::AnswerId;
use crate::row::budget_id::{BalanceId, BalanceKey, BudgetId};
use crate::row::detector::DetectorId;
use crate::row::pending_action::PendingAction;
use crate::row::usage::{Interval, UsageId, UsageKey};
use crate::scope::{GuardScope, RunId, Scope, ScopeId};

/// A 128-bit hash of a run and of the request ID, tool and parameters of a call.
pub type CallFingerprint = (u64, u64);

haltgate_decision::stored! {
    /// The key of one row.
    ///
    /// The derived ordering equals the byte ordering of the keys on disk (`store::db_keys`), so a
    /// scan returns the same rows from an in-memory map and from RocksDB. The CBOR encoding is used
    /// only for the digest of state changes, and is not stored.
    #[derive(PartialOrd, Ord, Hash)]
    pub enum Key {
        /// The cluster-wide settings and counters.
        0 Cluster,
        /// The head of the audit chain.
        1 Chain,
        /// The guard of a scope.
        2 Guard(GuardScope),
        /// The halt of a scope.
        3 Halt(Scope),
        /// A balance.
        4 Balance(BalanceId),
        /// A session.
        5 Session(SessionId),
        /// An index of sessions by organization and agent.
        6 SessionIndex(OrganizationId, AgentId, SessionId),
        /// A call, by its session and call number.
        7 Call(SessionId, u64),
        /// A hold, by its session and call number.
        8 Hold(SessionId, u64),
        /// A block of 256 nonces of a session. The number is `nonce >> 8`.
        9 Nonces(SessionId, u64),
        /// The idempotency record of a request.
        10 Request(Requester, RequestId),
        /// A timer, ordered by the log time at which it is due.
        11 Timer(Timestamp, Timer),
        /// The audit signing keys.
        12 Keys,
        /// The seal whose range ends at this sequence number.
        13 Seal(u64),
        /// An approval.
        14 Approval(ApprovalId),
        /// An index of approvals by organization.
        15 ApprovalIndex(OrganizationId, ApprovalId),
        /// The state that an organization, agent or named guard shares across its sessions.
        16 ScopeState(ScopeId),
        /// A revocation, by its revocation key.
        17 Revoked(String),
        /// A run, by its agent and session key.
        18 Run(RunId),
        /// An API key or a login.
        19 Credential(CredentialId),
        /// An index of API keys by organization, which is empty for cluster-wide keys, and by group.
        20 KeyIndex(String, String, CredentialId),
        /// An index of logins by the user's identity.
        21 LoginIndex(String, CredentialId),
        /// The cursor of a notification channel, by the channel's name.
        22 Channel(String),
        /// Usage that has not been moved to its hour and its day yet.
        50 CurrentUsage(OrganizationId, UsageId),
        /// Usage in the period that starts at this time.
        51 Usage(OrganizationId, Interval, Timestamp, UsageKey),
        /// The number of an organization's new usage rows.
        52 UsageQuota(OrganizationId),
        /// An index of runs by the IDs of their sessions.
        24 RunIndex(SessionId),
        /// An action of a user that has not taken effect yet.
        25 PendingAction(PendingAction),
        /// The bytes that an organization has added to the logs today.
        26 AuditUsage(OrganizationId),
        /// An API key that was revoked before it expired.
        27 RevokedCredential(CredentialId),
        /// An index of pending actions by each revocation key of the user who is responsible.
        28 PendingActionIndex(String, PendingAction),
        /// The tombstone of erased arguments, by the ID of its scope.
        40 Erasure(String),
        /// The calls of an agent whose outcome is not known.
        150 TrackedCalls(OrganizationId, AgentId),
        /// The check-in requirement of a detector.
        160 CheckIn(DetectorId),
        /// An index of the calls that the sessions of each run have allowed.
        161 AllowedCall(CallFingerprint),
        /// An index of the guards that set shadow mode.
        169 ShadowGuard(GuardScope),
        /// An index entry for a named guard and a guard that has it as its parent or requires it.
        /// The number is the complement of the steps of that guard's branch.
        170 GuardDependent(GuardScope, u64, Box<GuardScope>),
        /// An index entry for a session and one of its open descendants.
        171 Descendant(SessionId, SessionId),
        /// Marks a revocation key whose pending actions have not all been canceled yet.
        172 UnfinishedRevocation(String),
        /// A conversation, by its session and slot.
        173 Conversation(SessionId, u64),
        /// The slot of a conversation, by its session and one of its markers.
        174 ConversationIndex(SessionId, u64),
        /// The nonce of a deleted call, by its session and the time in its timed ID.
        175 ExpiringNonce(SessionId, Timestamp, u64),
        /// The fingerprint of a pruned call, by its session and call number.
        176 PrunedCall(SessionId, u64, CallFingerprint),
        /// The price table that an admin has loaded.
        180 PriceFile,
        /// A budget, by its number.
        181 Budget(u64),
        /// The number of a budget.
        182 BudgetNumber(BudgetId),
        /// The budgets of one or all organizations that are listed under a term.
        183 BudgetIndex(Option<OrganizationId>, String),
        /// An override. Its key has no period.
        184 Override(BalanceKey),
        /// An index of the balances that have run out.
        185 ExhaustedBalance(BalanceKey),
        /// A stored channel, by the text of its ID.
        193 StoredChannel(String),
        /// A remembered answer.
        220 Answer(AnswerId),
        /// The settings of an issuer.
        230 Issuer(Keyword),
        /// The revision of an issuer.
        231 IssuerState(Keyword),
        /// A change to an issuer that waits for a second admin.
        232 IssuerProposal(Keyword),
        /// A user, by the member identity.
        233 User(String),
        /// The user that a subject is pinned to.
        234 Subject(String),
        /// An index of users by each of their identities.
        235 UserIndex(String, String),
        /// A request to sign in or to confirm an action, by its code.
        236 LoginRequest(String),
    }

    /// The namespace of a request ID, which keeps the IDs of different callers from colliding.
    #[derive(PartialOrd, Ord, Hash)]
    pub enum Requester {
        /// The calls and reports of one session.
        0 Session(SessionId),
        /// All other commands of one identity.
        1 Identity(String),
    }

    /// Work that becomes due at a log time.
    #[derive(PartialOrd, Ord, Hash)]
    pub enum Timer {
        /// Settles the hold of a call that was not reported in time.
        0 HoldExpiry(SessionId, u64),
        /// Prunes the session's calls, and evicts or ends the session if it is idle. Every open session
        /// has exactly one such timer.
        1 SessionIdle(SessionId),
        /// Settles the remaining holds of an ended session.
        2 SessionEnd(SessionId),
        /// Deletes the rows of an ended session.
        3 SessionRemoval(SessionId),
        /// Deletes an idempotency record.
        4 RequestExpiry(Requester, RequestId),
        /// Expires an approval.
        5 ApprovalExpiry(ApprovalId),
        /// Deletes a finished approval.
        6 ApprovalRemoval(ApprovalId),
        /// Releases a drain that has a TTL.
        7 DrainEnd(Scope),
        /// Deletes an expired API key or login.
        8 CredentialExpiry(CredentialId),
        /// Deletes an agent's retained labels if all have expired, and otherwise schedules itself
        /// again.
        9 LabelsExpiry(OrganizationId, AgentId),
        /// Deletes a run that is idle and not stopped.
        10 RunExpiry(RunId),
        /// Writes more guard bodies to the new audit chain after a restore.
        13 RestoredGuards,
        /// Deletes the balances of an ended period or a deleted budget, from this key on.
        14 BalanceRemoval(BalanceKey),
        /// Deletes the overrides of a deleted budget, from this key on.
        15 OverrideRemoval(BalanceKey),
        /// Deletes an expired override.
        16 OverrideExpiry(BalanceKey),
        /// Ends a temporary override of a guard's `budget_usd`.
        17 GuardOverrideExpiry(ScopeId),
        /// Moves an organization's current usage to its hours and days, from this row on.
        20 UsageRollup(OrganizationId, UsageId),
        /// Deletes the usage rows of the period that starts at this time.
        21 UsageExpiry(OrganizationId, Interval, Timestamp),
        /// Aborts a call that has not been reported by its deadline.
        150 CallDeadline(SessionId, u64),
        /// Pauses the scope of a detector that has not checked in.
        160 CheckInDeadline(DetectorId),
        /// Continues to cancel the pending actions of a revocation key.
        170 Revocation(String),
        /// Deletes a call that was never reported.
        171 CallRemoval(SessionId, u64),
        /// Deletes an expired answer.
        220 AnswerExpiry(AnswerId),
        /// Deletes an expired login request.
        236 LoginRequestExpiry(String),
    }
}

/// Returns the bounds for scanning the session index of one agent, or of the whole organization if
/// `agent` is `None`.
pub(crate) fn session_index_range(organization: &OrganizationId, agent: Option<&AgentId>) -> (Key, Key) {
    let first_agent = agent.cloned().unwrap_or_else(AgentId::below_all);
    let last_agent = agent.cloned().unwrap_or_else(AgentId::above_all);
    let first = Key::SessionIndex(organization.clone(), first_agent, SessionId::below_all());
    let last = Key::SessionIndex(organization.clone(), last_agent, SessionId::above_all());
    (first, last)
}

/// Returns the bounds for scanning an organization's current usage.
pub(crate) fn current_usage_range(organization: &OrganizationId) -> (Key, Key) {
    let key = |id| Key::CurrentUsage(organization.clone(), id);
    (key(UsageId::default()), key(UsageId::above_all()))
}

/// Returns the bounds for scanning an organization's usage in the periods that start in `range`.
pub(crate) fn usage_range(
    organization: &OrganizationId,
    interval: Interval,
    range: std::ops::Range<Timestamp>,
) -> (Key, Key) {
    let key = |start| Key::Usage(organization.clone(), interval, start, UsageKey::default());
    (key(range.start), key(range.end))
}

/// Returns the bounds for scanning the check-in requirements of one or all organizations.
pub(crate) fn check_in_range(organization: Option<&OrganizationId>) -> (Key, Key) {
    let first = organization.cloned().unwrap_or_else(OrganizationId::below_all);
    let last = organization.cloned().unwrap_or_else(OrganizationId::above_all);
    (
        Key::CheckIn((first, AgentId::below_all())),
        Key::CheckIn((last, AgentId::above_all())),
    )
}

/// Returns the bounds for scanning the answers whose IDs start with `prefix` in one
/// organization, or all answers.
pub(crate) fn answer_range(organization: Option<&OrganizationId>, prefix: &str) -> (Key, Key) {
    let first = organization.cloned().unwrap_or_else(OrganizationId::below_all);
    let last = organization.cloned().unwrap_or_else(OrganizationId::above_all);
    (
        Key::Answer((first, prefix.to_owned())),
        Key::Answer((last, format!("{prefix}{}", char::MAX))),
    )
}

/// Returns the bounds for scanning the stored channels whose IDs start with `prefix`.
pub(crate) fn channel_range(prefix: &str) -> (Key, Key) {
    let until = format!("{prefix}{}", char::MAX);
    (Key::StoredChannel(prefix.to_owned()), Key::StoredChannel(until))
}

/// Returns the bounds for scanning a table whose keys are the names of issuers.
pub(crate) fn issuer_range(table: fn(Keyword) -> Key) -> (Key, Key) {
    (table(Keyword::below_all()), table(Keyword::above_all()))
}

/// Returns the bounds for scanning the API keys of one or all organizations and groups.
pub(crate) fn key_index_range(organization: Option<&str>, group: Option<&str>) -> (Key, Key) {
    let key = |any: &str, id| {
        let [organization, group] = [organization, group].map(|name| name.unwrap_or(any).to_owned());
        Key::KeyIndex(organization, group, id)
    };
    (
        key("", CredentialId::below_all()),
        key(&char::MAX.to_string(), CredentialId::above_all()),
    )
}

/// Returns the bounds for scanning the logins of one or all users.
pub fn login_index_range(user: Option<&str>) -> (Key, Key) {
    let key = |any: &str, id| Key::LoginIndex(user.unwrap_or(any).to_owned(), id);
    (
        key("", CredentialId::below_all()),
        key(&char::MAX.to_string(), CredentialId::above_all()),
    )
}

/// Returns the bounds for scanning all pending actions.
#[cfg(feature = "invariants")]
pub(crate) fn pending_action_range() -> (Key, Key) {
    let (first, last) = PendingAction::bounds();
    (Key::PendingAction(first), Key::PendingAction(last))
}

/// Returns the bounds for scanning the whole index of pending actions.
#[cfg(feature = "invariants")]
pub(crate) fn pending_action_index_range() -> (Key, Key) {
    let (first, last) = PendingAction::bounds();
    (
        Key::PendingActionIndex(String::new(), first),
        Key::PendingActionIndex(char::MAX.to_string(), last),
    )
}

/// Returns the bounds for scanning the revocations of one organization, or all revocations if
/// `organization` is `None`.
pub(crate) fn revocation_range(organization: Option<&OrganizationId>) -> (Key, Key) {
    let (first, last) = match organization {
        // `0` is the character after `/`, so this range covers the prefix.
        Some(id) => (format!("org/{id}/"), format!("org/{id}0")),
        None => (String::new(), char::MAX.to_string()),
    };
    (Key::Revoked(first), Key::Revoked(last))
}

impl Requester {
    /// Returns the namespace for the commands of an identity.
    pub fn identity(by: &Principal) -> Self {
        Self::acting_for(by, by.attribution())
    }

    /// Returns the namespace for the commands that an identity sends for a team and a user.
    pub(crate) fn acting_for(by: &Principal, attribution: &Attribution) -> Self {
        Self::Identity(by.name_for(attribution))
    }
}

impl Timer {
    /// Returns the smallest timer, for use as a scan bound.
    pub fn first() -> Self {
        Self::HoldExpiry(SessionId::below_all(), 0)
    }
}
