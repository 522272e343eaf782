//! The tables of the replicated state.
//!
//! The state is an ordered map from [`Key`] to [`Row`]. The submodules define the row types and
//! contain no command logic. The [`Rows`] trait abstracts the storage, which is RocksDB in a node
//! and an in-memory map in tests and offline evaluation. The [`Table`] and [`Read`] traits add
//! typed access.

pub mod answer;
pub mod approval;
pub mod audit_usage;
pub mod balance;
pub mod budget;
pub mod budget_hold;
pub mod budget_id;
pub mod call;
mod call_history;
pub mod channel;
pub mod channel_cursor;
pub mod cluster;
pub mod conversation;
pub mod copy_on_write;
pub mod counters;
pub mod credential;
pub mod delegation;
pub mod detector;
pub mod erasure;
pub mod guard;
pub mod halt;
pub mod idempotency;
pub mod issuer;
pub mod key;
pub mod level;
pub mod login;
pub mod nonces;
pub mod outcome;
pub mod pending_action;
pub mod price;
pub mod proposal;
pub mod refusal;
pub mod reply;
pub mod revocation;
pub mod run;
pub mod scope_state;
pub mod session;
pub(crate) mod shared_guard;
pub(crate) mod steps;
pub mod ticket;
pub mod usage;
pub mod user;

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use answer::{Answer, AnswerId};
pub use approval::{Approval, ApprovalStatus, Decided, OPEN_APPROVALS_MAX, Successor};
pub use audit_usage::AuditUsage;
pub use balance::Balance;
pub use budget::{Budget, SharedBudget};
use budget::{BudgetNumber, Override, SharedBudgetIndex};
pub use budget_hold::Hold;
pub use budget_id::{BalanceId, BalanceKey, BudgetId, BudgetTarget};
pub use call::{CALL_JUMP_MAX, CALL_WINDOW, Call, CallOwner, LISTED_REPORTS_MAX, Phase};
pub use call_history::{
    CallHistories, CallHistory, DELIVERED_CALLS_MAX, DeliveredCall, LastCall, SUBAGENTS_MAX,
};
pub use channel::StoredChannel;
pub use channel_cursor::ChannelCursor;
pub use cluster::{Chain, Cluster, LeaderTerm, Retention};
use conversation::{Conversation, ConversationIndex};
pub use credential::{CREDENTIAL_TTL_MAX, CREDENTIAL_TTL_MIN, Credential, RevokedCredential};
pub use detector::{CheckInRequirement, DetectorId};
pub use erasure::Erasure;
pub use guard::{BudgetScope, Guard, LatchScope, PauseScope, RecordArguments, TripPolicy, Unsettled, Window};
pub use halt::{FirstRequest, HALT_HISTORY_MAX, Halt, HaltChange, Halts, SECOND_APPROVAL_TIMEOUT};
use haltgate_audit::{KeyRing, Seal};
use haltgate_decision::GuardId;
pub use haltgate_decision::HaltMode;
use haltgate_decision::{
    AgentId, ApprovalId, CredentialId, Keyword, OrganizationId, RequestId, SessionId, Timestamp,
};
pub use idempotency::{IdempotencyRecord, REQUEST_RETENTION, StoredReply};
pub use issuer::{Issuer, IssuerProposal, IssuerRef, IssuerState};
pub use key::{Key, Requester, Timer};
use login::LoginRequest;
pub use nonces::Nonces;
use outcome::TrackedCalls;
pub use pending_action::{Actor, PendingAction};
use price::PriceFile;
pub use revocation::{REVOCATION_KEY_BYTES_MAX, REVOKED_MAX, REVOKED_PER_ORGANIZATION_MAX, Revoked};
pub use run::{Run, RunHalt, RunPause};
pub use scope_state::{GuardMembership, Latch, ScopeState};
pub use session::{
    Pause, PendingCall, REJECTED_MAX, SESSION_RETENTION, SESSION_STALE_AFTER, SESSION_TTL, Session,
    SessionStatus, Trip, WINDOWS_MAX,
};
pub use shared_guard::SharedGuard;
pub use ticket::{Authorization, Ticket};
use usage::{Interval, UsageId, UsageKey};
pub use usage::{PeriodUsage, UsageQuota, UsageTotals};
pub use user::{Subject, User, UserCredential};

pub use crate::encoding::{append, bytes};
use crate::owner::Owner;
use crate::principal::Principal;
use crate::scope::{GuardScope, RunId, Scope, ScopeId};

haltgate_decision::stored! {
    /// The value of one row, tagged with its table.
    pub enum Row {
        /// The cluster-wide settings and counters.
        0 Cluster(Cluster),
        /// The head of the audit chain.
        1 Chain(Chain),
        /// A guard.
        2 SharedGuard(SharedGuard),
        /// The engaged or released halts of a scope.
        3 Halts(Halts),
        /// A balance.
        4 Balance(Balance),
        /// A session.
        5 Session(Box<Session>),
        /// A call that has received a verdict.
        6 Call(Box<Call>),
        /// The budget that is reserved for a call.
        7 Hold(Hold),
        /// A block of a session's used nonces.
        8 Nonces(Nonces),
        /// The stored reply for a request ID.
        9 IdempotencyRecord(IdempotencyRecord),
        /// The public keys that sign the audit log.
        10 KeyRing(KeyRing),
        /// The signature over a range of audit entries.
        11 Seal(Seal),
        /// A row without a value, such as an index entry or a timer.
        12 Empty,
        /// An approval request.
        13 Approval(Box<Approval>),
        /// The state that an organization, agent or named guard shares across its sessions.
        14 ScopeState(ScopeState),
        /// A revocation.
        15 Revoked(Revoked),
        /// The stops and labels of a run.
        16 Run(Box<Run>),
        /// The calls of an agent whose outcome is not known.
        150 TrackedCalls(TrackedCalls),
        /// An API key or a login.
        17 Credential(Credential),
        /// The delivery progress of a notification channel.
        18 ChannelCursor(ChannelCursor),
        /// The requirement that a detector checks in.
        160 CheckInRequirement(CheckInRequirement),
        /// Usage that has not been moved to its hour and its day yet.
        50 UsageTotals(UsageTotals),
        /// Usage in an hour or a day.
        51 PeriodUsage(PeriodUsage),
        /// The number of an organization's new usage rows.
        52 UsageQuota(UsageQuota),
        /// The run that a session ID belongs to.
        21 RunId(RunId),
        /// The user who is responsible for a pending action.
        22 Actor(Actor),
        /// The bytes that an organization has added to the logs today.
        23 AuditUsage(AuditUsage),
        /// An API key that was revoked before it expired.
        24 RevokedCredential(RevokedCredential),
        /// The tombstone of erased arguments.
        40 Erasure(Erasure),
        /// A conversation of a session.
        170 Conversation(Box<Conversation>),
        /// The conversation that a marker belongs to.
        171 ConversationIndex(ConversationIndex),
        /// The price table that an admin has loaded.
        180 PriceFile(PriceFile),
        /// A budget.
        181 SharedBudget(SharedBudget),
        /// The number of a budget.
        182 BudgetNumber(BudgetNumber),
        /// The budgets for one attribute value.
        183 SharedBudgetIndex(SharedBudgetIndex),
        /// An override of a budget's amount.
        184 Override(Override),
        /// A notification channel that was added through the API.
        193 StoredChannel(Box<StoredChannel>),
        /// A remembered answer.
        220 Answer(Box<Answer>),
        /// The settings of an issuer.
        230 Issuer(Box<Issuer>),
        /// The revision of an issuer.
        231 IssuerState(IssuerState),
        /// A change to an issuer that waits for a second admin.
        232 IssuerProposal(Box<IssuerProposal>),
        /// A user of an issuer.
        233 User(Box<User>),
        /// The user that a subject is pinned to.
        234 Subject(Subject),
        /// A request to sign in or to confirm an action.
        236 LoginRequest(Box<LoginRequest>),
    }
}

/// A fatal error while applying or querying. A node that hits one while applying must stop, because
/// continuing could make the replicas diverge.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The storage engine failed, or a row could not be decoded.
    #[error("failed to read the state: {0}")]
    Storage(String),
    /// The row under this key has the wrong type.
    #[error("the stored state is inconsistent: row {0:?} has the type of another table")]
    WrongRow(Box<Key>),
    /// A row that another row refers to does not exist.
    #[error("the stored state is inconsistent: row {0:?} is missing, although another row refers to it")]
    Missing(Box<Key>),
    /// This binary does not support the active state machine version. The data is intact.
    #[error(
        "the cluster uses state machine version {needs}, but this binary supports versions {oldest} to {newest}; \
         run a binary that supports version {needs}"
    )]
    Version {
        /// The active version.
        needs: u32,
        /// The oldest version that this binary supports.
        oldest: u32,
        /// The newest version that this binary supports.
        newest: u32,
    },
}

/// Read access to the stored rows.
pub trait Rows {
    /// Reads one row.
    fn read(&self, key: &Key) -> Result<Option<Row>, Fault>;
    /// Reads at most `limit` rows with `from <= key < until`, in key order. Both bounds must be in
    /// the same table.
    fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault>;
}

/// In-memory rows, for tests and offline evaluation.
impl Rows for BTreeMap<Key, Row> {
    fn read(&self, key: &Key) -> Result<Option<Row>, Fault> {
        Ok(self.get(key).cloned())
    }

    fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault> {
        Ok(self
            .range(from..until)
            .take(limit)
            .map(|(key, row)| (key.clone(), row.clone()))
            .collect())
    }
}

/// A row type, with the mapping between its ID and its [`Key`].
pub trait Table: Sized {
    /// The type that identifies a row in this table.
    type Id: Clone;

    /// Returns the key of the row with this ID.
    fn key(id: &Self::Id) -> Key;
    /// Wraps the value in a [`Row`].
    fn into_row(self) -> Row;
    /// Unwraps a [`Row`], or returns `None` if it belongs to another table.
    fn from_row(row: Row) -> Option<Self>;

    /// Returns the row as of the current log time. For example, an idle session becomes stale
    /// without being written.
    #[must_use]
    fn at(self, _cluster: &Cluster) -> Self {
        self
    }
}

/// A row together with its ID, so that it can be modified and saved again. The stored row does not
/// contain the ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record<T: Table> {
    /// The row's ID.
    pub id: T::Id,
    /// The row's value.
    pub row: T,
}

impl<T: Table> Record<T> {
    /// Creates a record.
    pub fn new(id: T::Id, row: T) -> Self {
        Self { id, row }
    }
}

impl<T: Table> Deref for Record<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.row
    }
}

impl<T: Table> DerefMut for Record<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.row
    }
}

/// Implements [`Table`] for each row type. Each line has the form
/// `Type(flags) by IdType: |id| key`. The flag `boxed` marks large types that [`Row`] stores in a
/// box, and `timed` marks types that override [`Table::at`].
macro_rules! tables {
    ($($row:ident($($kind:ident)*) by $id:ty: |$arg:pat_param| $key:expr;)*) => {$(
        impl Table for $row {
            type Id = $id;

            fn key(id: &$id) -> Key {
                let $arg = id;
                $key
            }

            fn into_row(self) -> Row {
                Row::$row(self.into())
            }

            fn from_row(row: Row) -> Option<Self> {
                match row {
                    Row::$row(row) => Some(tables!(@open row $($kind)*)),
                    _ => None,
                }
            }

            tables!(@at $row $($kind)*);
        }
    )*};
    // The `@open` rules take a row out of its box, and the `@at` rules generate `Table::at`.
    (@open $row:ident boxed $($timed:ident)?) => { *$row };
    (@open $row:ident) => { $row };
    (@at $row:ident boxed timed) => {
        fn at(self, cluster: &Cluster) -> Self {
            $row::at(self, cluster)
        }
    };
    (@at $row:ident $($boxed:ident)?) => {};
}

tables! {
    Cluster() by (): |()| Key::Cluster;
    Chain() by (): |()| Key::Chain;
    KeyRing() by (): |()| Key::Keys;
    Seal() by u64: |to| Key::Seal(*to);
    SharedGuard() by GuardScope: |scope| Key::Guard(scope.clone());
    Halts() by Scope: |scope| Key::Halt(scope.clone());
    Balance() by BalanceId: |id| Key::Balance(id.clone());
    SharedBudget() by u64: |number| Key::Budget(*number);
    BudgetNumber() by BudgetId: |id| Key::BudgetNumber(id.clone());
    SharedBudgetIndex() by (Option<OrganizationId>, String): |(organization, term)| Key::BudgetIndex(organization.clone(), term.clone());
    Override() by BalanceKey: |key| Key::Override(key.clone());
    ScopeState() by ScopeId: |owner| Key::ScopeState(owner.clone());
    Session(boxed timed) by SessionId: |id| Key::Session(id.clone());
    Call(boxed) by (SessionId, u64): |(session, number)| Key::Call(session.clone(), *number);
    Hold() by (SessionId, u64): |(session, number)| Key::Hold(session.clone(), *number);
    Nonces() by (SessionId, u64): |(session, block)| Key::Nonces(session.clone(), *block);
    Conversation(boxed) by (SessionId, u64): |(session, slot)| Key::Conversation(session.clone(), *slot);
    ConversationIndex() by (SessionId, u64): |(session, marker)| Key::ConversationIndex(session.clone(), *marker);
    IdempotencyRecord() by (Requester, RequestId): |(requester, id)| Key::Request(requester.clone(), id.clone());
    Approval(boxed) by ApprovalId: |id| Key::Approval(id.clone());
    Answer(boxed) by AnswerId: |id| Key::Answer(id.clone());
    Revoked() by String: |key| Key::Revoked(key.clone());
    Run(boxed) by RunId: |id| Key::Run(id.clone());
    TrackedCalls() by (OrganizationId, AgentId): |(organization, agent)| Key::TrackedCalls(organization.clone(), agent.clone());
    RunId() by SessionId: |id| Key::RunIndex(id.clone());
    Actor() by PendingAction: |action| Key::PendingAction(action.clone());
    Credential() by CredentialId: |id| Key::Credential(id.clone());
    StoredChannel(boxed) by String: |id| Key::StoredChannel(id.clone());
    ChannelCursor() by String: |name| Key::Channel(name.clone());
    CheckInRequirement() by DetectorId: |id| Key::CheckIn(id.clone());
    UsageTotals() by (OrganizationId, UsageId): |(organization, id)| Key::CurrentUsage(organization.clone(), id.clone());
    PeriodUsage() by (OrganizationId, Interval, Timestamp, UsageKey): |(organization, interval, start, key)| Key::Usage(organization.clone(), *interval, *start, key.clone());
    UsageQuota() by OrganizationId: |id| Key::UsageQuota(id.clone());
    PriceFile() by (): |()| Key::PriceFile;
    AuditUsage() by OrganizationId: |id| Key::AuditUsage(id.clone());
    RevokedCredential() by CredentialId: |id| Key::RevokedCredential(id.clone());
    Erasure() by String: |scope| Key::Erasure(scope.clone());
    Issuer(boxed) by Keyword: |name| Key::Issuer(name.clone());
    IssuerState() by Keyword: |name| Key::IssuerState(name.clone());
    IssuerProposal(boxed) by Keyword: |name| Key::IssuerProposal(name.clone());
    User(boxed) by String: |member| Key::User(member.clone());
    Subject() by String: |id| Key::Subject(id.clone());
    LoginRequest(boxed) by String: |code| Key::LoginRequest(code.clone());
}

/// Typed accessors for [`Rows`]. Each returns `None` if the row does not exist, and a [`Fault`] if
/// it has the wrong type.
pub trait Read: Rows {
    /// Reads a row of any table by its ID.
    fn get<T: Table>(&self, id: &T::Id) -> Result<Option<T>, Fault> {
        let key = T::key(id);
        match self.read(&key)? {
            None => Ok(None),
            Some(row) => T::from_row(row)
                .map(Some)
                .ok_or_else(|| Fault::WrongRow(Box::new(key))),
        }
    }

    /// Reads the cluster row.
    fn cluster(&self) -> Result<Option<Cluster>, Fault> {
        self.get(&())
    }

    /// Reads the head of the audit chain.
    fn chain(&self) -> Result<Option<Chain>, Fault> {
        self.get(&())
    }

    /// Reads the audit signing keys.
    fn keys(&self) -> Result<Option<KeyRing>, Fault> {
        self.get(&())
    }

    /// Reads the guard of a scope. The default guard always exists; deleting it only empties it.
    fn guard(&self, scope: &GuardScope) -> Result<Option<SharedGuard>, Fault> {
        let guard = self.guard_or_deletion(scope)?;
        Ok(guard.filter(|guard| !guard.deleted || *scope == GuardScope::Default))
    }

    /// Reads the highest named guard with this ID: the cluster's, or else the organization's own.
    fn named_guard(
        &self,
        organization: &OrganizationId,
        id: &GuardId,
    ) -> Result<Option<(GuardScope, SharedGuard)>, Fault> {
        for owner in Owner::HIGHEST_FIRST {
            let scope = GuardScope::Named(organization.clone(), id.clone(), owner);
            if let Some(guard) = self.guard(&scope)? {
                return Ok(Some((scope, guard)));
            }
        }
        Ok(None)
    }

    /// Reads the guard of a scope, or the row that records its deletion.
    fn guard_or_deletion(&self, scope: &GuardScope) -> Result<Option<SharedGuard>, Fault> {
        self.get(scope)
    }

    /// Reads the halts of a scope, whether engaged or released.
    fn halts(&self, scope: &Scope) -> Result<Halts, Fault> {
        Ok(self.get(scope)?.unwrap_or_default())
    }

    /// Reads a budget.
    fn budget(&self, id: &BudgetId) -> Result<Option<SharedBudget>, Fault> {
        self.get::<BudgetNumber>(id)?
            .map_or(Ok(None), |found| self.get(&found.number))
    }

    /// Reads the state of an organization, agent or named guard.
    fn scope_state(&self, owner: &ScopeId) -> Result<Option<ScopeState>, Fault> {
        self.get(owner)
    }

    /// Reads a session, with its status as of the current log time.
    fn session(&self, id: &SessionId) -> Result<Option<Session>, Fault> {
        let Some(session) = self.get::<Session>(id)? else {
            return Ok(None);
        };
        // Only an active session can become stale, so the others do not need the cluster's time.
        let cluster = match session.status {
            SessionStatus::Active => self.cluster()?,
            SessionStatus::Paused | SessionStatus::Terminated | SessionStatus::Stale => None,
        };
        Ok(Some(match cluster {
            Some(cluster) => session.at(&cluster),
            None => session,
        }))
    }

    /// Reads a call.
    fn call(&self, session: &SessionId, number: u64) -> Result<Option<Call>, Fault> {
        self.get(&(session.clone(), number))
    }

    /// Reads the hold of a call.
    fn hold(&self, session: &SessionId, number: u64) -> Result<Option<Hold>, Fault> {
        self.get(&(session.clone(), number))
    }

    /// Reads the user and the issuer of the login that a caller presented.
    fn sign_in_of(&self, by: &Principal) -> Result<Option<Box<UserCredential>>, Fault> {
        let Some(id) = &by.credential else { return Ok(None) };
        let login = self.get::<Credential>(id)?.filter(|found| !found.is_api_key());
        Ok(login.and_then(|login| login.user))
    }

    /// Reads an approval.
    fn approval(&self, id: &ApprovalId) -> Result<Option<Approval>, Fault> {
        self.get(id)
    }
}

impl<R: Rows + ?Sized> Read for R {}
