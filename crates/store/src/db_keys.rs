//! The encoding of database keys.
//!
//! The first byte of a row's key identifies its table. Within a table, encoded keys sort in the
//! same order as their `Key` values:
//!
//! - Numbers are big-endian.
//! - Strings end with `00 00`, and a zero byte within a string is escaped as `00 FF`.
//! - An enum variant is one byte, and these bytes increase in declaration order.
//!
//! All of these bytes are part of the storage format. Never reuse one for another purpose.
//!
//! A row is one record of the replicated state, and each variant of `Key` is a table. The
//! `state-machine` crate, which defines `Key`, documents what each table contains.

use haltgate_decision::{
    AgentId, ApprovalId, AttributeValue, BudgetName, CredentialId, GuardId, IdError, Keyword, OrganizationId,
    RequestId, SessionId, SessionKey, Timestamp,
};
use haltgate_state_machine::row::usage::{Interval, Label, UsageId, UsageKey};
use haltgate_state_machine::row::{BalanceId, BalanceKey, BudgetId, Key, PendingAction, Requester, Timer};
use haltgate_state_machine::{GuardScope, Owner, RunId, Scope, ScopeId, SessionOwner};
use smallvec::SmallVec;

/// The table prefixes in `Keyspace::Rows`.
pub(crate) mod table {
    pub const CLUSTER: u8 = 1;
    pub const CHAIN: u8 = 2;
    pub const GUARD: u8 = 3;
    pub const HALT: u8 = 4;
    pub const BALANCE: u8 = 5;
    pub const SESSION: u8 = 6;
    pub const SESSION_INDEX: u8 = 7;
    pub const CALL: u8 = 8;
    pub const HOLD: u8 = 9;
    pub const NONCES: u8 = 10;
    pub const REQUEST: u8 = 11;
    pub const TIMER: u8 = 12;
    pub const KEYS: u8 = 13;
    pub const SEAL: u8 = 14;
    pub const APPROVAL: u8 = 15;
    pub const APPROVAL_INDEX: u8 = 16;
    pub const SCOPE_STATE: u8 = 17;
    pub const REVOKED: u8 = 18;
    pub const RUN: u8 = 19;
    pub const CREDENTIAL: u8 = 20;
    pub const KEY_INDEX: u8 = 21;
    pub const LOGIN_INDEX: u8 = 22;
    pub const CHANNEL: u8 = 23;
    pub const CURRENT_USAGE: u8 = 40;
    pub const USAGE: u8 = 41;
    pub const USAGE_QUOTA: u8 = 42;
    pub const RUN_INDEX: u8 = 60;
    pub const PENDING_ACTION: u8 = 61;
    pub const AUDIT_USAGE: u8 = 100;
    pub const REVOKED_CREDENTIAL: u8 = 101;
    pub const PENDING_ACTION_INDEX: u8 = 102;
    pub const ERASURE: u8 = 120;
    pub const TRACKED_CALLS: u8 = 150;
    pub const CHECK_IN: u8 = 160;
    pub const ALLOWED_CALL: u8 = 161;
    pub const SHADOW_GUARD: u8 = 169;
    pub const GUARD_DEPENDENT: u8 = 170;
    pub const DESCENDANT: u8 = 171;
    pub const UNFINISHED_REVOCATION: u8 = 172;
    pub const CONVERSATION: u8 = 173;
    pub const CONVERSATION_INDEX: u8 = 174;
    pub const EXPIRING_NONCE: u8 = 175;
    pub const PRUNED_CALL: u8 = 176;
    pub const PRICE_FILE: u8 = 180;
    pub const BUDGET: u8 = 181;
    pub const BUDGET_NUMBER: u8 = 182;
    pub const BUDGET_INDEX: u8 = 183;
    pub const OVERRIDE: u8 = 184;
    pub const EXHAUSTED_BALANCE: u8 = 185;
    pub const STORED_CHANNEL: u8 = 193;
    pub const ANSWER: u8 = 220;
    pub const ISSUER: u8 = 230;
    pub const ISSUER_STATE: u8 = 231;
    pub const ISSUER_PROPOSAL: u8 = 232;
    pub const USER: u8 = 233;
    pub const SUBJECT: u8 = 234;
    pub const USER_INDEX: u8 = 235;
    pub const LOGIN_REQUEST: u8 = 236;
}

// The keys in `Keyspace::LogMeta`.
pub(crate) const VOTE: &[u8] = &[1];
pub(crate) const PURGED: &[u8] = &[3];

// The keys in `Keyspace::StateMeta`.
pub(crate) const APPLIED: &[u8] = &[1];
pub(crate) const MEMBERSHIP: &[u8] = &[2];
/// In the history, the list of ranges of missing audit entries.
pub(crate) const MISSING: &[u8] = &[4];
/// In the history, the total size of the blocks and seals.
pub(crate) const HISTORY_BYTES: &[u8] = &[5];

/// Returns the lower bound for the keys of timers that expire at `time`.
pub(crate) fn timer_bound(time: Timestamp) -> Vec<u8> {
    let mut key = Writer(InlineKey::new());
    key.byte(table::TIMER).number(time.nanos());
    key.0.into_vec()
}

/// Returns the expiry time in a timer's key, or in a scan bound for the timer table.
pub(crate) fn timer_expiry(key: &[u8]) -> Option<Timestamp> {
    let mut reader = Reader(key);
    let table = reader.byte().ok()?;
    let time = reader.number().ok()?;
    (table == table::TIMER).then_some(Timestamp::from_nanos(time))
}

/// Encodes a log index or an audit sequence number as a key.
pub(crate) fn number(number: u64) -> [u8; 8] {
    number.to_be_bytes()
}

/// Decodes the output of [`number`].
pub(crate) fn read_number(bytes: &[u8]) -> Result<u64, KeyError> {
    let bytes = bytes.try_into().map_err(|_| KeyError::Malformed)?;
    Ok(u64::from_be_bytes(bytes))
}

/// The reason why a key cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum KeyError {
    #[error("malformed database key")]
    Malformed,
    #[error("malformed database key: {0}")]
    Name(#[from] IdError),
}

/// Encodes a row's key.
pub(crate) fn encode(key: &Key) -> Vec<u8> {
    encode_inline(key).into_vec()
}

/// Encodes a row's key, usually without allocating.
pub(crate) fn encode_inline(key: &Key) -> InlineKey {
    let mut writer = Writer(InlineKey::new());
    match key {
        Key::Cluster => writer.byte(table::CLUSTER),
        Key::Chain => writer.byte(table::CHAIN),
        Key::Guard(scope) => writer.byte(table::GUARD).guard_scope(scope),
        Key::Halt(scope) => writer.byte(table::HALT).scope(scope),
        Key::Balance(BalanceId::Scope(id)) => writer.byte(table::BALANCE).byte(0).scope_id(id),
        Key::Balance(BalanceId::Budget(key)) => writer.byte(table::BALANCE).byte(1).balance(key),
        Key::Budget(number) => writer.byte(table::BUDGET).number(*number),
        Key::BudgetNumber(id) => writer
            .byte(table::BUDGET_NUMBER)
            .optional_organization(id.organization.as_ref())
            .owner(id.owner)
            .text(id.name.as_str()),
        Key::BudgetIndex(organization, term) => writer
            .byte(table::BUDGET_INDEX)
            .optional_organization(organization.as_ref())
            .text(term),
        Key::Override(key) => writer.byte(table::OVERRIDE).balance(key),
        Key::ExhaustedBalance(key) => writer.byte(table::EXHAUSTED_BALANCE).balance(key),
        Key::Session(id) => writer.byte(table::SESSION).text(id.as_str()),
        Key::SessionIndex(organization, agent, id) => writer
            .byte(table::SESSION_INDEX)
            .text(organization.as_str())
            .text(agent.as_str())
            .text(id.as_str()),
        Key::Call(id, number) => writer.byte(table::CALL).text(id.as_str()).number(*number),
        Key::Hold(id, number) => writer.byte(table::HOLD).text(id.as_str()).number(*number),
        Key::Conversation(id, slot) => writer.byte(table::CONVERSATION).text(id.as_str()).number(*slot),
        Key::ConversationIndex(id, marker) => writer
            .byte(table::CONVERSATION_INDEX)
            .text(id.as_str())
            .number(*marker),
        Key::ExpiringNonce(id, time, nonce) => writer
            .byte(table::EXPIRING_NONCE)
            .text(id.as_str())
            .number(time.nanos())
            .number(*nonce),
        Key::PrunedCall(id, number, (high, low)) => writer
            .byte(table::PRUNED_CALL)
            .text(id.as_str())
            .number(*number)
            .number(*high)
            .number(*low),
        Key::Nonces(id, block) => writer.byte(table::NONCES).text(id.as_str()).number(*block),
        Key::Request(requester, id) => writer.byte(table::REQUEST).requester(requester).text(id.as_str()),
        Key::Timer(time, timer) => writer.byte(table::TIMER).number(time.nanos()).timer(timer),
        Key::Keys => writer.byte(table::KEYS),
        Key::Seal(last_sequence) => writer.byte(table::SEAL).number(*last_sequence),
        Key::Approval(id) => writer.byte(table::APPROVAL).text(id.as_str()),
        Key::ApprovalIndex(organization, id) => writer
            .byte(table::APPROVAL_INDEX)
            .text(organization.as_str())
            .text(id.as_str()),
        Key::ScopeState(scope) => writer.byte(table::SCOPE_STATE).scope_id(scope),
        Key::Revoked(revocation_key) => writer.byte(table::REVOKED).text(revocation_key),
        Key::Run(id) => writer.byte(table::RUN).run(id),
        Key::TrackedCalls(organization, agent) => writer
            .byte(table::TRACKED_CALLS)
            .text(organization.as_str())
            .text(agent.as_str()),
        Key::AllowedCall((high, low)) => writer.byte(table::ALLOWED_CALL).number(*high).number(*low),
        Key::RunIndex(id) => writer.byte(table::RUN_INDEX).text(id.as_str()),
        Key::PendingAction(action) => writer.byte(table::PENDING_ACTION).pending_action(action),
        Key::PendingActionIndex(user, action) => writer
            .byte(table::PENDING_ACTION_INDEX)
            .text(user)
            .pending_action(action),
        Key::Credential(id) => writer.byte(table::CREDENTIAL).text(id.as_str()),
        Key::KeyIndex(organization, group, id) => writer
            .byte(table::KEY_INDEX)
            .text(organization)
            .text(group)
            .text(id.as_str()),
        Key::LoginIndex(name, id) => writer.byte(table::LOGIN_INDEX).text(name).text(id.as_str()),
        Key::StoredChannel(id) => writer.byte(table::STORED_CHANNEL).text(id),
        Key::Channel(name) => writer.byte(table::CHANNEL).text(name),
        Key::CheckIn((organization, name)) => writer
            .byte(table::CHECK_IN)
            .text(organization.as_str())
            .text(name.as_str()),
        Key::CurrentUsage(organization, id) => writer
            .byte(table::CURRENT_USAGE)
            .text(organization.as_str())
            .usage_id(id),
        Key::Usage(organization, interval, start, key) => writer
            .byte(table::USAGE)
            .text(organization.as_str())
            .interval(*interval)
            .number(start.nanos())
            .usage_key(key),
        Key::UsageQuota(organization) => writer.byte(table::USAGE_QUOTA).text(organization.as_str()),
        Key::Answer((organization, id)) => writer.byte(table::ANSWER).text(organization.as_str()).text(id),
        Key::Issuer(name) => writer.byte(table::ISSUER).text(name.as_str()),
        Key::IssuerState(name) => writer.byte(table::ISSUER_STATE).text(name.as_str()),
        Key::IssuerProposal(name) => writer.byte(table::ISSUER_PROPOSAL).text(name.as_str()),
        Key::User(member) => writer.byte(table::USER).text(member),
        Key::Subject(id) => writer.byte(table::SUBJECT).text(id),
        Key::UserIndex(identity, member) => writer.byte(table::USER_INDEX).text(identity).text(member),
        Key::LoginRequest(code) => writer.byte(table::LOGIN_REQUEST).text(code),
        Key::PriceFile => writer.byte(table::PRICE_FILE),
        Key::AuditUsage(organization) => writer.byte(table::AUDIT_USAGE).text(organization.as_str()),
        Key::RevokedCredential(id) => writer.byte(table::REVOKED_CREDENTIAL).text(id.as_str()),
        Key::Erasure(scope) => writer.byte(table::ERASURE).text(scope),
        Key::ShadowGuard(guard) => writer.byte(table::SHADOW_GUARD).guard_scope(guard),
        Key::GuardDependent(guard, rank, dependent) => writer
            .byte(table::GUARD_DEPENDENT)
            .guard_scope(guard)
            .number(*rank)
            .guard_scope(dependent),
        Key::Descendant(ancestor, id) => writer
            .byte(table::DESCENDANT)
            .text(ancestor.as_str())
            .text(id.as_str()),
        Key::UnfinishedRevocation(key) => writer.byte(table::UNFINISHED_REVOCATION).text(key),
    };
    writer.0
}

/// Decodes a row's key, which must occupy all of `bytes`.
pub(crate) fn decode(bytes: &[u8]) -> Result<Key, KeyError> {
    let mut reader = Reader(bytes);
    let key = match reader.byte()? {
        table::CLUSTER => Key::Cluster,
        table::CHAIN => Key::Chain,
        table::GUARD => Key::Guard(reader.guard_scope()?),
        table::HALT => Key::Halt(reader.scope()?),
        table::BALANCE => Key::Balance(match reader.byte()? {
            0 => BalanceId::Scope(reader.scope_id()?),
            1 => BalanceId::Budget(reader.balance()?),
            _ => return Err(KeyError::Malformed),
        }),
        table::BUDGET => Key::Budget(reader.number()?),
        table::BUDGET_NUMBER => Key::BudgetNumber(BudgetId {
            organization: reader.optional_organization()?,
            owner: reader.owner()?,
            name: BudgetName::parse(&reader.text()?)?,
        }),
        table::BUDGET_INDEX => Key::BudgetIndex(reader.optional_organization()?, reader.text()?),
        table::OVERRIDE => Key::Override(reader.balance()?),
        table::EXHAUSTED_BALANCE => Key::ExhaustedBalance(reader.balance()?),
        table::SESSION => Key::Session(reader.session()?),
        table::SESSION_INDEX => Key::SessionIndex(reader.organization()?, reader.agent()?, reader.session()?),
        table::CALL => Key::Call(reader.session()?, reader.number()?),
        table::HOLD => Key::Hold(reader.session()?, reader.number()?),
        table::CONVERSATION => Key::Conversation(reader.session()?, reader.number()?),
        table::CONVERSATION_INDEX => Key::ConversationIndex(reader.session()?, reader.number()?),
        table::EXPIRING_NONCE => Key::ExpiringNonce(reader.session()?, reader.time()?, reader.number()?),
        table::PRUNED_CALL => Key::PrunedCall(reader.session()?, reader.number()?, reader.fingerprint()?),
        table::NONCES => Key::Nonces(reader.session()?, reader.number()?),
        table::REQUEST => Key::Request(reader.requester()?, reader.request()?),
        table::TIMER => Key::Timer(reader.time()?, reader.timer()?),
        table::KEYS => Key::Keys,
        table::SEAL => Key::Seal(reader.number()?),
        table::APPROVAL => Key::Approval(reader.approval()?),
        table::APPROVAL_INDEX => Key::ApprovalIndex(reader.organization()?, reader.approval()?),
        table::SCOPE_STATE => Key::ScopeState(reader.scope_id()?),
        table::REVOKED => Key::Revoked(reader.text()?),
        table::RUN => Key::Run(reader.run()?),
        table::TRACKED_CALLS => Key::TrackedCalls(reader.organization()?, reader.agent()?),
        table::ALLOWED_CALL => Key::AllowedCall(reader.fingerprint()?),
        table::RUN_INDEX => Key::RunIndex(reader.session()?),
        table::PENDING_ACTION => Key::PendingAction(reader.pending_action()?),
        table::PENDING_ACTION_INDEX => Key::PendingActionIndex(reader.text()?, reader.pending_action()?),
        table::CREDENTIAL => Key::Credential(reader.credential()?),
        table::KEY_INDEX => Key::KeyIndex(reader.text()?, reader.text()?, reader.credential()?),
        table::LOGIN_INDEX => Key::LoginIndex(reader.text()?, reader.credential()?),
        table::STORED_CHANNEL => Key::StoredChannel(reader.text()?),
        table::CHANNEL => Key::Channel(reader.text()?),
        table::CHECK_IN => Key::CheckIn((reader.organization()?, reader.agent()?)),
        table::CURRENT_USAGE => Key::CurrentUsage(reader.organization()?, reader.usage_id()?),
        table::USAGE => Key::Usage(
            reader.organization()?,
            reader.interval()?,
            reader.time()?,
            reader.usage_key()?,
        ),
        table::USAGE_QUOTA => Key::UsageQuota(reader.organization()?),
        table::ISSUER => Key::Issuer(reader.keyword()?),
        table::ISSUER_STATE => Key::IssuerState(reader.keyword()?),
        table::ISSUER_PROPOSAL => Key::IssuerProposal(reader.keyword()?),
        table::USER => Key::User(reader.text()?),
        table::SUBJECT => Key::Subject(reader.text()?),
        table::USER_INDEX => Key::UserIndex(reader.text()?, reader.text()?),
        table::LOGIN_REQUEST => Key::LoginRequest(reader.text()?),
        table::ANSWER => Key::Answer((reader.organization()?, reader.text()?)),
        table::PRICE_FILE => Key::PriceFile,
        table::AUDIT_USAGE => Key::AuditUsage(reader.organization()?),
        table::REVOKED_CREDENTIAL => Key::RevokedCredential(reader.credential()?),
        table::ERASURE => Key::Erasure(reader.text()?),
        table::SHADOW_GUARD => Key::ShadowGuard(reader.guard_scope()?),
        table::GUARD_DEPENDENT => Key::GuardDependent(
            reader.guard_scope()?,
            reader.number()?,
            reader.guard_scope()?.into(),
        ),
        table::DESCENDANT => Key::Descendant(reader.session()?, reader.session()?),
        table::UNFINISHED_REVOCATION => Key::UnfinishedRevocation(reader.text()?),
        _ => return Err(KeyError::Malformed),
    };
    if reader.0.is_empty() {
        Ok(key)
    } else {
        Err(KeyError::Malformed)
    }
}

/// An encoded key. Keys of up to 64 bytes, such as the key of a call's timer, need no allocation.
pub(crate) type InlineKey = SmallVec<u8, 64>;

/// Appends the parts of a key to a buffer.
struct Writer(InlineKey);

impl Writer {
    fn byte(&mut self, byte: u8) -> &mut Self {
        self.0.push(byte);
        self
    }

    fn number(&mut self, number: u64) -> &mut Self {
        self.0.extend_from_slice_copy(&number.to_be_bytes());
        self
    }

    fn text(&mut self, text: &str) -> &mut Self {
        if text.as_bytes().contains(&0) {
            for byte in text.bytes() {
                self.0.push(byte);
                self.0.extend((byte == 0).then_some(0xff));
            }
        } else {
            self.0.extend_from_slice_copy(text.as_bytes());
        }
        self.0.extend_from_slice_copy(&[0, 0]);
        self
    }

    fn guard_scope(&mut self, scope: &GuardScope) -> &mut Self {
        match scope {
            GuardScope::Default => self.byte(0),
            GuardScope::Organization(id, owner) => self.byte(1).text(id.as_str()).owner(*owner),
            GuardScope::Team(id, team, owner) => {
                self.byte(2).text(id.as_str()).text(team.as_str()).owner(*owner)
            }
            GuardScope::Agent(id, agent, owner) => {
                self.byte(3).text(id.as_str()).text(agent.as_str()).owner(*owner)
            }
            GuardScope::Named(id, guard, owner) => {
                self.byte(4).text(id.as_str()).text(guard.as_str()).owner(*owner)
            }
            GuardScope::Run(id, layer) => self.byte(5).run(id).byte(*layer),
            GuardScope::Delegation(id, session) => self.byte(6).text(id.as_str()).text(session.as_str()),
            GuardScope::Ceiling => self.byte(7),
        }
    }

    fn scope(&mut self, scope: &Scope) -> &mut Self {
        match scope {
            Scope::Global => self.byte(0),
            Scope::Organization(id) => self.byte(1).text(id.as_str()),
            Scope::Agent(id, agent) => self.byte(2).text(id.as_str()).text(agent.as_str()),
            Scope::Session(id) => self.byte(3).text(id.as_str()),
            Scope::Guard(id, guard) => self.byte(4).text(id.as_str()).text(guard.as_str()),
            Scope::Run(id) => self.byte(5).run(id),
            Scope::Team(id, team) => self.byte(6).text(id.as_str()).text(team.as_str()),
            Scope::User(id, user) => self.byte(7).text(id.as_str()).text(user.as_str()),
        }
    }

    fn run(&mut self, id: &RunId) -> &mut Self {
        let SessionOwner { team, user } = id.owner.as_deref().cloned().unwrap_or_default();
        self.text(id.organization.as_str())
            .text(id.agent.as_str())
            .text(id.key.as_str())
            .text(team.as_ref().map_or("", AttributeValue::as_str))
            .text(user.as_ref().map_or("", AttributeValue::as_str))
    }

    fn pending_action(&mut self, action: &PendingAction) -> &mut Self {
        match action {
            PendingAction::Approval(id) => self.byte(0).text(id.as_str()),
            PendingAction::Release(scope, owner) => self.byte(1).scope(scope).owner(*owner),
            PendingAction::Reinstatement(key) => self.byte(2).text(key),
            PendingAction::ConsoleSession(id) => self.byte(3).text(id.as_str()),
            PendingAction::Issuer(name) => self.byte(6).text(name.as_str()),
            PendingAction::Answer((organization, id)) => self.byte(5).text(organization.as_str()).text(id),
        }
    }

    fn scope_id(&mut self, scope: &ScopeId) -> &mut Self {
        match scope {
            ScopeId::Organization(id) => self.byte(0).text(id.as_str()),
            ScopeId::Agent(id, agent) => self.byte(1).text(id.as_str()).text(agent.as_str()),
            ScopeId::Session(id) => self.byte(2).text(id.as_str()),
            ScopeId::Guard(id, guard) => self.byte(3).text(id.as_str()).text(guard.as_str()),
            ScopeId::User(id, user) => self.byte(4).text(id.as_str()).text(user.as_str()),
        }
    }

    fn balance(&mut self, key: &BalanceKey) -> &mut Self {
        self.number(key.budget)
            .number(key.start.nanos())
            .text(key.organization.as_str())
            .text(key.value.as_str())
    }

    fn optional_organization(&mut self, organization: Option<&OrganizationId>) -> &mut Self {
        match organization {
            None => self.byte(0),
            Some(id) => self.byte(1).text(id.as_str()),
        }
    }

    fn owner(&mut self, owner: Owner) -> &mut Self {
        self.byte((owner == Owner::Cluster).into())
    }

    fn usage_id(&mut self, id: &UsageId) -> &mut Self {
        self.usage_key(&id.key)
            .number(id.hour.nanos())
            .number(id.day.nanos())
    }

    fn usage_key(&mut self, key: &UsageKey) -> &mut Self {
        self.text(key.agent.as_str())
            .text(&key.attribution)
            .text(key.guard.as_str())
            .text(key.model.as_str())
            .text(key.tool.as_str())
    }

    fn interval(&mut self, interval: Interval) -> &mut Self {
        match interval {
            Interval::Hour => self.byte(0),
            Interval::Day => self.byte(1),
        }
    }

    fn requester(&mut self, requester: &Requester) -> &mut Self {
        match requester {
            Requester::Session(id) => self.byte(0).text(id.as_str()),
            Requester::Identity(name) => self.byte(1).text(name),
        }
    }

    fn timer(&mut self, timer: &Timer) -> &mut Self {
        match timer {
            Timer::HoldExpiry(id, number) => self.byte(0).text(id.as_str()).number(*number),
            Timer::CallDeadline(id, number) => self.byte(150).text(id.as_str()).number(*number),
            Timer::SessionIdle(id) => self.byte(1).text(id.as_str()),
            Timer::SessionEnd(id) => self.byte(2).text(id.as_str()),
            Timer::SessionRemoval(id) => self.byte(3).text(id.as_str()),
            Timer::RequestExpiry(requester, id) => self.byte(4).requester(requester).text(id.as_str()),
            Timer::ApprovalExpiry(id) => self.byte(5).text(id.as_str()),
            Timer::ApprovalRemoval(id) => self.byte(6).text(id.as_str()),
            Timer::DrainEnd(scope) => self.byte(7).scope(scope),
            Timer::CredentialExpiry(id) => self.byte(8).text(id.as_str()),
            Timer::LabelsExpiry(organization, agent) => {
                self.byte(9).text(organization.as_str()).text(agent.as_str())
            }
            Timer::RunExpiry(id) => self.byte(10).run(id),
            Timer::RestoredGuards => self.byte(13),
            Timer::BalanceRemoval(key) => self.byte(14).balance(key),
            Timer::OverrideRemoval(key) => self.byte(15).balance(key),
            Timer::OverrideExpiry(key) => self.byte(16).balance(key),
            Timer::GuardOverrideExpiry(scope) => self.byte(17).scope_id(scope),
            Timer::UsageRollup(organization, from) => {
                self.byte(20).text(organization.as_str()).usage_id(from)
            }
            Timer::UsageExpiry(organization, interval, start) => self
                .byte(21)
                .text(organization.as_str())
                .interval(*interval)
                .number(start.nanos()),
            Timer::CallRemoval(id, number) => self.byte(171).text(id.as_str()).number(*number),
            Timer::AnswerExpiry((organization, id)) => self.byte(220).text(organization.as_str()).text(id),
            Timer::LoginRequestExpiry(code) => self.byte(236).text(code),
            Timer::Revocation(key) => self.byte(170).text(key),
            Timer::CheckInDeadline((organization, name)) => {
                self.byte(160).text(organization.as_str()).text(name.as_str())
            }
        }
    }
}

/// Consumes the parts of an encoded key from front to back.
struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn byte(&mut self) -> Result<u8, KeyError> {
        let (byte, rest) = self.0.split_first().ok_or(KeyError::Malformed)?;
        self.0 = rest;
        Ok(*byte)
    }

    fn number(&mut self) -> Result<u64, KeyError> {
        let (bytes, rest) = self.0.split_first_chunk::<8>().ok_or(KeyError::Malformed)?;
        self.0 = rest;
        Ok(u64::from_be_bytes(*bytes))
    }

    fn time(&mut self) -> Result<Timestamp, KeyError> {
        self.number().map(Timestamp::from_nanos)
    }

    fn fingerprint(&mut self) -> Result<(u64, u64), KeyError> {
        Ok((self.number()?, self.number()?))
    }

    fn text(&mut self) -> Result<String, KeyError> {
        let mut text = Vec::new();
        loop {
            match self.byte()? {
                0 => match self.byte()? {
                    0 => return String::from_utf8(text).map_err(|_| KeyError::Malformed),
                    0xff => text.push(0),
                    _ => return Err(KeyError::Malformed),
                },
                byte => text.push(byte),
            }
        }
    }

    fn session(&mut self) -> Result<SessionId, KeyError> {
        Ok(SessionId::parse(&self.text()?)?)
    }

    fn organization(&mut self) -> Result<OrganizationId, KeyError> {
        Ok(OrganizationId::parse(&self.text()?)?)
    }

    fn agent(&mut self) -> Result<AgentId, KeyError> {
        Ok(AgentId::parse(&self.text()?)?)
    }

    fn request(&mut self) -> Result<RequestId, KeyError> {
        Ok(RequestId::parse(&self.text()?)?)
    }

    fn guard(&mut self) -> Result<GuardId, KeyError> {
        Ok(GuardId::parse(&self.text()?)?)
    }

    fn credential(&mut self) -> Result<CredentialId, KeyError> {
        Ok(CredentialId::parse(&self.text()?)?)
    }

    fn keyword(&mut self) -> Result<Keyword, KeyError> {
        Ok(Keyword::parse(&self.text()?)?)
    }

    fn approval(&mut self) -> Result<ApprovalId, KeyError> {
        Ok(ApprovalId::parse(&self.text()?)?)
    }

    fn guard_scope(&mut self) -> Result<GuardScope, KeyError> {
        match self.byte()? {
            0 => Ok(GuardScope::Default),
            1 => Ok(GuardScope::Organization(self.organization()?, self.owner()?)),
            2 => Ok(GuardScope::Team(
                self.organization()?,
                AttributeValue::parse(&self.text()?)?,
                self.owner()?,
            )),
            3 => Ok(GuardScope::Agent(
                self.organization()?,
                self.agent()?,
                self.owner()?,
            )),
            4 => Ok(GuardScope::Named(
                self.organization()?,
                self.guard()?,
                self.owner()?,
            )),
            5 => Ok(GuardScope::Run(self.run()?, self.byte()?)),
            6 => Ok(GuardScope::Delegation(self.organization()?, self.session()?)),
            7 => Ok(GuardScope::Ceiling),
            _ => Err(KeyError::Malformed),
        }
    }

    fn scope(&mut self) -> Result<Scope, KeyError> {
        match self.byte()? {
            0 => Ok(Scope::Global),
            1 => Ok(Scope::Organization(self.organization()?)),
            2 => Ok(Scope::Agent(self.organization()?, self.agent()?)),
            3 => Ok(Scope::Session(self.session()?)),
            4 => Ok(Scope::Guard(self.organization()?, self.guard()?)),
            5 => Ok(Scope::Run(self.run()?)),
            6 => Ok(Scope::Team(
                self.organization()?,
                AttributeValue::parse(&self.text()?)?,
            )),
            7 => Ok(Scope::User(
                self.organization()?,
                AttributeValue::parse(&self.text()?)?,
            )),
            _ => Err(KeyError::Malformed),
        }
    }

    fn run(&mut self) -> Result<RunId, KeyError> {
        Ok(RunId {
            organization: self.organization()?,
            agent: self.agent()?,
            key: SessionKey::parse(&self.text()?)?,
            owner: SessionOwner::new(self.optional_value()?, self.optional_value()?),
        })
    }

    fn optional_value(&mut self) -> Result<Option<AttributeValue>, KeyError> {
        let text = self.text()?;
        Ok((!text.is_empty())
            .then(|| AttributeValue::parse(&text))
            .transpose()?)
    }

    fn pending_action(&mut self) -> Result<PendingAction, KeyError> {
        match self.byte()? {
            0 => Ok(PendingAction::Approval(self.approval()?)),
            1 => Ok(PendingAction::Release(self.scope()?, self.owner()?)),
            2 => Ok(PendingAction::Reinstatement(self.text()?)),
            3 => Ok(PendingAction::ConsoleSession(self.credential()?)),
            5 => Ok(PendingAction::Answer((self.organization()?, self.text()?))),
            6 => Ok(PendingAction::Issuer(self.keyword()?)),
            _ => Err(KeyError::Malformed),
        }
    }

    fn scope_id(&mut self) -> Result<ScopeId, KeyError> {
        match self.byte()? {
            0 => Ok(ScopeId::Organization(self.organization()?)),
            1 => Ok(ScopeId::Agent(self.organization()?, self.agent()?)),
            2 => Ok(ScopeId::Session(self.session()?)),
            3 => Ok(ScopeId::Guard(self.organization()?, self.guard()?)),
            4 => Ok(ScopeId::User(
                self.organization()?,
                AttributeValue::parse(&self.text()?)?,
            )),
            _ => Err(KeyError::Malformed),
        }
    }

    fn balance(&mut self) -> Result<BalanceKey, KeyError> {
        Ok(BalanceKey {
            budget: self.number()?,
            start: self.time()?,
            organization: Label::new(&self.text()?),
            value: Label::new(&self.text()?),
        })
    }

    fn optional_organization(&mut self) -> Result<Option<OrganizationId>, KeyError> {
        match self.byte()? {
            0 => Ok(None),
            1 => self.organization().map(Some),
            _ => Err(KeyError::Malformed),
        }
    }

    fn owner(&mut self) -> Result<Owner, KeyError> {
        Owner::ALL
            .get(usize::from(self.byte()?))
            .copied()
            .ok_or(KeyError::Malformed)
    }

    fn usage_id(&mut self) -> Result<UsageId, KeyError> {
        Ok(UsageId {
            key: self.usage_key()?,
            hour: self.time()?,
            day: self.time()?,
        })
    }

    fn usage_key(&mut self) -> Result<UsageKey, KeyError> {
        Ok(UsageKey {
            agent: Label::new(&self.text()?),
            attribution: self.text()?.into(),
            guard: Label::new(&self.text()?),
            model: Label::new(&self.text()?),
            tool: Label::new(&self.text()?),
        })
    }

    fn interval(&mut self) -> Result<Interval, KeyError> {
        match self.byte()? {
            0 => Ok(Interval::Hour),
            1 => Ok(Interval::Day),
            _ => Err(KeyError::Malformed),
        }
    }

    fn requester(&mut self) -> Result<Requester, KeyError> {
        match self.byte()? {
            0 => Ok(Requester::Session(self.session()?)),
            1 => Ok(Requester::Identity(self.text()?)),
            _ => Err(KeyError::Malformed),
        }
    }

    fn timer(&mut self) -> Result<Timer, KeyError> {
        match self.byte()? {
            0 => Ok(Timer::HoldExpiry(self.session()?, self.number()?)),
            150 => Ok(Timer::CallDeadline(self.session()?, self.number()?)),
            1 => Ok(Timer::SessionIdle(self.session()?)),
            2 => Ok(Timer::SessionEnd(self.session()?)),
            3 => Ok(Timer::SessionRemoval(self.session()?)),
            4 => Ok(Timer::RequestExpiry(self.requester()?, self.request()?)),
            5 => Ok(Timer::ApprovalExpiry(self.approval()?)),
            6 => Ok(Timer::ApprovalRemoval(self.approval()?)),
            7 => Ok(Timer::DrainEnd(self.scope()?)),
            8 => Ok(Timer::CredentialExpiry(self.credential()?)),
            9 => Ok(Timer::LabelsExpiry(self.organization()?, self.agent()?)),
            10 => Ok(Timer::RunExpiry(self.run()?)),
            13 => Ok(Timer::RestoredGuards),
            14 => Ok(Timer::BalanceRemoval(self.balance()?)),
            15 => Ok(Timer::OverrideRemoval(self.balance()?)),
            16 => Ok(Timer::OverrideExpiry(self.balance()?)),
            17 => Ok(Timer::GuardOverrideExpiry(self.scope_id()?)),
            20 => Ok(Timer::UsageRollup(self.organization()?, self.usage_id()?)),
            21 => Ok(Timer::UsageExpiry(
                self.organization()?,
                self.interval()?,
                self.time()?,
            )),
            160 => Ok(Timer::CheckInDeadline((self.organization()?, self.agent()?))),
            170 => Ok(Timer::Revocation(self.text()?)),
            171 => Ok(Timer::CallRemoval(self.session()?, self.number()?)),
            236 => Ok(Timer::LoginRequestExpiry(self.text()?)),
            220 => Ok(Timer::AnswerExpiry((self.organization()?, self.text()?))),
            _ => Err(KeyError::Malformed),
        }
    }
}

#[cfg(test)]
mod tests;
