//! Every write there is. A command is plain data: whatever is not deterministic (time, ids, dice, the
//! verified identity, facts derived from parameters) was put into it, or into its stamp, before it
//! entered the log.

use std::collections::{BTreeMap, BTreeSet};

use audit::Seal;
use audit::bundle::Bundle;
use audit::facts::Software;
use audit::signed_command::TrustStore;
use decision::policy::{Hits, Matched};
use decision::{
    AgentId, ApprovalId, CredentialId, Digest, DurationNs, GuardId, MeterName, NanoUsd, Number,
    OrganizationId, RequestId, SessionId, SessionKey, Signals, Timestamp, ToolName, Keyword,
};
use minicbor::bytes::ByteArray;

use crate::row::Guard;
use crate::row::meter::Meter;
use crate::scope::{AccountId, GuardScope, Scope};

pub use crate::principal::{AgentPattern, PROBE_ORGANIZATION, Principal};
pub use crate::row::Successor;
pub use decision::{HaltMode, Limit};

decision::stored! {
    /// What one log entry carries: commands that waited together, stamped once by the leader.
    pub struct Batch {
        /// The leader's clock when it proposed; log time never runs backwards (design: `apply`).
        0 proposed: Timestamp,
        /// Random bytes of the leader: ids and dice are derived from it and the command's place.
        #[cbor(with = "minicbor::bytes")]
        1 seed: [u8; 16],
        /// The version of the rules that was active when it was proposed; under another nothing of it is decided.
        2 version: u32,
        /// The commands, in the order in which they are decided.
        3 commands: Vec<Command>,
        /// The node that vouches for each command, in their order: the leader takes the name from the certificate of
        /// the peer that sent it. Shorter where the rest have none.
        4 authenticated_by_node: Vec<Option<String>>,
        /// What the voters' clocks say, while log time is ahead of them: people sign by clocks.
        5 clock: Option<Timestamp>,
    }

    /// One write. The numbers rest on disk: a number once given is never reused.
    pub enum Command {
        /// Opens the cluster's state: chain id, default guard, defaults for accounts.
        0 Init(Init),
        /// Opens or resumes a session.
        1 Register(Register),
        /// Asks whether a call may run.
        2 PreExec(PreExec),
        /// Reports what a call cost and how it ended.
        3 PostExec(PostExec),
        /// Sessions heard from since the last such command of one node.
        4 RecordHeartbeats(RecordHeartbeats),
        /// Ends a session at its own agent's wish.
        5 EndSession(EndSession),
        /// Work that log time has made due; names nothing.
        6 Due,
        /// Sets an account's limit.
        7 SetBudget(SetBudget),
        /// Adds to an account's limit.
        8 GrantBudget(GrantBudget),
        /// Replaces the guard of a scope.
        9 PutGuard(PutGuard),
        /// Engages the kill switch.
        10 Engage(Engage),
        /// Releases the kill switch.
        11 Release(Release),
        /// An operator's act on one session.
        12 Session(SessionAct),
        /// Makes a node's public signing key known.
        13 RegisterKey(RegisterKey),
        /// Signatures over entries that were made unsigned.
        14 Seal(Seal),
        /// Records a change of membership that Raft has made.
        15 Members(Members),
        /// Records a call that the edge refused for its identity.
        16 Refused(RecordAuthFailure),
        /// A person's decision about a held call.
        19 Decide(Decide),
        /// Corrects what an account was charged, by an entry of its own.
        20 AdjustSpend(AdjustSpend),
        /// Uses a ticket up, before its call runs.
        21 Redeem(Redeem),
        /// Goes on with a newer version of the rules, once every member has said that it can.
        22 ActivateVersion(ActivateVersion),
        /// Lets an agent, or what runs below a guard, go on after a trip.
        23 ResetLatch(ResetLatch),
        /// Ends a signing key.
        24 RetireKey(RetireKey),
        /// Cuts a certificate off, or takes it back in.
        25 SetRevocation(SetRevocation),
        /// Makes a key known that callers show who have no certificate.
        26 IssueCredential(IssueCredential),
        /// Ends one before its time.
        27 RevokeCredential(RevokeCredential),
        /// Makes a link to the console, or opens it in a browser.
        28 OpenConsole(OpenConsole),
        /// A browser session is in use; as one node saw it.
        29 ConsoleUsed(ConsoleUsed),
        /// Ends a person's browser sessions.
        30 EndConsole(EndConsole),
        /// An approval channel has been told; as the leader saw it.
        31 AdvanceChannelCursor(AdvanceChannelCursor),
        /// Takes labels off a session and its agent.
        32 ClearLabels(ClearLabels),
        /// Replaces several guards, or none.
        33 PutBundle(PutBundle),
        /// Sets a meter of an account, or removes it.
        36 SetMeter(SetMeter),
        /// Carves a slice from an account for a guard below it.
        37 AllocateBudget(AllocateBudget),
        /// Ends a slice.
        38 ReturnAllocation(ReturnAllocation),
        /// Replaces the authorities whose people sign orders.
        42 SetAuthorities(SetAuthorities),
    }
}

/// Says whose commands are: the first ones have a `by`, the rest are nobody's.
macro_rules! whose {
    ($($ordered:ident)*; $nobodys:pat) => {
        impl Command {
            /// Whoever orders it; nobody of what nodes see to, and of what records a refusal.
            pub fn by(&self) -> Option<&Principal> {
                match self {
                    $(Self::$ordered(it) => Some(&it.by),)*
                    $nobodys => None,
                }
            }

            pub fn by_mut(&mut self) -> Option<&mut Principal> {
                match self {
                    $(Self::$ordered(it) => Some(&mut it.by),)*
                    $nobodys => None,
                }
            }
        }
    };
}

whose! {
    Register PreExec PostExec EndSession SetBudget GrantBudget SetMeter AllocateBudget ReturnAllocation AdjustSpend PutGuard
    PutBundle ClearLabels Engage Release Session Decide Redeem Members ActivateVersion ResetLatch
    RetireKey SetRevocation IssueCredential RevokeCredential OpenConsole EndConsole SetAuthorities;
    Self::Init(_) | Self::RecordHeartbeats(_) | Self::ConsoleUsed(_) | Self::AdvanceChannelCursor(_) | Self::Due | Self::RegisterKey(_)
        | Self::Seal(_) | Self::Refused(_)
}

decision::stored! {
    pub struct Init {
        /// Names the chain and the cluster; in every audit entry.
        0 chain_id: String,
        1 by: Principal,
        2 default_guard: Guard,
        /// Whether an organization without an account may spend without limit.
        3 allow_unbudgeted_organizations: bool,
        5 authorities: Option<TrustStore>,
    }

    pub struct Register {
        0 by: Principal,
        1 organization: OrganizationId,
        2 agent: AgentId,
        /// A session to resume instead of opening one.
        3 resume: Option<SessionId>,
        4 request: Option<Request>,
        /// What the agent says of itself; at most 32 pairs, checked at the edge.
        5 metadata: BTreeMap<String, String>,
        /// The named guard to run under.
        6 guard: Option<GuardId>,
        /// The agent's own name of the run: whoever names it again finds its session.
        7 session_key: Option<SessionKey>,
        /// It stands for many runs that nobody tells apart.
        8 shared_session: Option<bool>,
        9 software: Option<Software>,
    }

    /// The retry key of a write and what it must agree with when it comes again.
    pub struct Request {
        0 id: RequestId,
        /// SHA-256 over the request's payload as the edge read it.
        1 payload: Digest,
    }

    pub struct PreExec {
        0 by: Principal,
        1 session: SessionId,
        /// 0, with a request: the next free one.
        2 call_number: u64,
        3 tool: ToolName,
        /// Digest of the canonical parameters; none when they are malformed.
        4 digest: Option<Digest>,
        /// Whether the node saw the parameters themselves, or only their digest.
        5 params: Params,
        /// None when the caller named no cost: the guard's default prices it.
        6 estimate: Option<NanoUsd>,
        /// 0, with a request: drawn by the cluster.
        7 nonce: u64,
        8 request: Option<Request>,
        /// A guard the caller claims to run under; refused unless it lies on the session's path.
        9 parent_guard: Option<String>,
        /// The approval that this call follows.
        10 approval: Option<ApprovalId>,
        /// The parameters' own numbers, for the breakers.
        11 numbers: Vec<Number>,
        /// What the rules of its guards say, where any has rules.
        12 rules: Option<RuleFacts>,
        /// It cannot name an approval: one of this session for the same tool and arguments releases it.
        15 follows: Option<bool>,
        /// The model that the call is for, as its caller says.
        16 model: Option<String>,
        /// How many tokens it is expected to use.
        17 tokens: Option<u64>,
    }
}

impl PreExec {
    /// Returns the tool name in lowercase, under which windows and loops are counted.
    pub fn lowercase_tool(&self) -> ToolName {
        ToolName::parse(&self.tool.as_str().to_ascii_lowercase()).unwrap_or_else(|_| self.tool.clone())
    }
}

decision::stored! {
    /// What the proposing node found with the rules that it knew.
    pub struct RuleFacts {
        /// Of the guards that they are of ([`GuardPath::digest`](crate::GuardPath::digest)). Under others they do not
        /// hold.
        0 policy_digest: Digest,
        /// What each guard's rules say, outermost first.
        1 matched: Vec<Matched>,
        /// In the place of that, where a guard looks at content.
        2 inspected: Option<Inspected>,
    }

    /// What the arguments do, and the first halves of the rules.
    pub struct Inspected {
        /// Of the node's inspectors: others may have found other signals, so nobody looks for them again.
        0 version: u32,
        1 signals: Signals,
        /// Of each guard, outermost first.
        2 hits: Vec<Hits>,
    }

    /// What the proposing node found in the parameters. They never enter the log themselves.
    #[derive(Copy)]
    pub enum Params {
        /// Only the digest came.
        0 HashOnly,
        /// They came, are canonical, and can be inspected.
        1 Clear,
        /// They came and hold a context that cannot be evaluated (SP/1.0.1 rule 9).
        2 Opaque,
        /// They came and cannot be canonicalized, or are not what the digest says (rule 1).
        3 Malformed,
    }

    pub struct PostExec {
        0 by: Principal,
        1 session: SessionId,
        2 call_number: u64,
        /// None when the caller does not know: the hold is charged.
        3 actual: Option<NanoUsd>,
        4 success: bool,
        /// Whether the error text holds a known signal (SP/1.0 §3.6); the text itself stays outside.
        5 error_signal: bool,
        /// A part of the cost; the hold stays open. Needs a request.
        6 partial: bool,
        7 request: Option<Request>,
        8 tokens_in: u64,
        9 tokens_out: u64,
        /// Prices the tokens where no cost is named, empty where nobody said which it was; none where the cost is not
        /// known at all.
        10 model: Option<String>,
        11 result: Option<Digest>,
        /// Names the call, in the place of its number.
        12 call: Option<RequestId>,
        /// What the caller saw in the result.
        13 labels: Option<BTreeSet<Keyword>>,
        14 usage: Option<Usage>,
    }

    /// What a report says besides its cost.
    #[derive(Default)]
    pub struct Usage {
        /// Also where it prices nothing.
        0 model: String,
        1 duration_ms: u64,
        /// Those of `tokens_in` that came from a cache.
        2 tokens_cached: u64,
    }

    pub struct RecordHeartbeats {
        0 sessions: Vec<SessionId>,
    }

    pub struct EndSession {
        0 by: Principal,
        1 session: SessionId,
    }

    pub struct SetBudget {
        0 by: Principal,
        1 account: AccountId,
        2 limit: Limit,
        3 request: Request,
        4 justification: String,
    }

    pub struct GrantBudget {
        0 by: Principal,
        1 account: AccountId,
        /// Above zero.
        2 amount: NanoUsd,
        3 request: Request,
        4 justification: String,
    }

    pub struct AdjustSpend {
        0 by: Principal,
        1 account: AccountId,
        /// Added to what is spent; below zero gives back.
        2 amount: NanoUsd,
        3 request: Request,
        4 justification: String,
    }

    pub struct SetMeter {
        0 by: Principal,
        1 account: AccountId,
        2 change: MeterChange,
        3 request: Request,
        4 justification: String,
    }

    pub enum MeterChange {
        0 Put(Meter),
        1 Remove(MeterName),
    }

    pub struct AllocateBudget {
        0 by: Principal,
        /// The source.
        1 account: AccountId,
        2 guard: GuardId,
        3 amount: NanoUsd,
        4 request: Request,
        5 justification: String,
    }

    pub struct ReturnAllocation {
        0 by: Principal,
        /// The slice.
        1 account: AccountId,
        2 request: Request,
        3 justification: String,
    }

    pub struct Redeem {
        /// Any agent or sidecar of the session's organization: whoever runs the tool.
        0 by: Principal,
        1 session: SessionId,
        2 call_number: u64,
        3 ticket: String,
        4 request: Request,
    }

    pub struct PutGuard {
        0 by: Principal,
        1 scope: GuardScope,
        /// Its version is 0, or that of the guard it replaces.
        2 guard: Guard,
        3 request: Request,
        4 justification: String,
    }

    pub struct PutBundle {
        0 by: Principal,
        /// Parents before their children.
        1 guards: Vec<(GuardScope, Guard)>,
        2 request: Request,
        3 justification: String,
        /// Empty where it has none.
        #[cbor(with = "minicbor::bytes")]
        4 signature: Vec<u8>,
    }

    pub struct ClearLabels {
        0 by: Principal,
        1 session: SessionId,
        /// Empty for all.
        2 labels: BTreeSet<Keyword>,
        3 justification: String,
        4 request: Request,
    }

    pub struct Engage {
        0 by: Principal,
        1 scope: Scope,
        2 reason: String,
        3 incident_id: String,
        4 request: Request,
        5 mode: HaltMode,
        /// How long a drain lasts; only a drain may end by itself.
        6 ttl: Option<DurationNs>,
        /// Its release shall need two people.
        7 two_person: bool,
    }

    pub struct Release {
        0 by: Principal,
        1 scope: Scope,
        2 justification: String,
        3 request: Request,
        4 incident_id: String,
    }

    pub struct SessionAct {
        0 by: Principal,
        1 session: SessionId,
        2 act: SessionAction,
        3 justification: String,
        4 request: Request,
    }

    #[derive(Copy)]
    pub enum SessionAction {
        0 ResetCircuit,
        1 Pause,
        /// Lifts a pause; a call that waited for a human is cancelled.
        2 Resume,
        3 Terminate,
    }

    pub struct Decide {
        0 by: Principal,
        1 approval: ApprovalId,
        2 decision: ApprovalDecision,
        /// Of what the approver was shown.
        3 info_digest: Digest,
        4 note: String,
        5 request: Request,
    }

    /// What a person decides about a held call.
    pub enum ApprovalDecision {
        0 Approve,
        1 Reject,
        /// Another call may run in its place.
        2 Modify(Successor),
        3 Defer,
        4 Escalate,
    }
}

/// Guards of one bundle.
pub const BUNDLE_GUARDS_MAX: usize = 16;

impl PutBundle {
    /// What the signature of these guards is over.
    pub fn signed(guards: &[(GuardScope, Guard)]) -> Bundle {
        Bundle::of(
            guards
                .iter()
                .map(|(scope, guard)| (scope.to_string(), guard.digest())),
        )
    }
}

/// The changes that people order, in the words that they sign.
impl Members {
    pub fn adding(node: impl std::fmt::Display, raft_id: u64) -> String {
        format!("add learner {node} as {raft_id}")
    }

    pub fn promoting(raft_id: u64) -> String {
        format!("promote {raft_id}")
    }

    pub fn removing(raft_id: u64, forced: bool, why: &str) -> String {
        format!("remove {raft_id}{}: {why}", if forced { ", forced" } else { "" })
    }
}

impl ApprovalDecision {
    pub const fn word(&self) -> &'static str {
        match self {
            Self::Approve => "approve",
            Self::Reject => "reject",
            Self::Modify(_) => "modify",
            Self::Defer => "defer",
            Self::Escalate => "escalate",
        }
    }
}

decision::stored! {
    pub struct RegisterKey {
        /// The name of the node that holds the private half.
        0 node: String,
        #[cbor(with = "minicbor::bytes")]
        1 public: [u8; 32],
    }

    pub struct Members {
        /// The operator's identity, or the node itself where it joined on its own.
        0 by: Principal,
        /// What was done, such as `add-learner 5` or `promote 5`.
        1 change: String,
    }

    pub struct ActivateVersion {
        0 by: Principal,
        1 version: u32,
        /// The Raft ids that answered that they can, in ascending order.
        2 members: Vec<u64>,
    }

    pub struct ResetLatch {
        0 by: Principal,
        /// An agent or a guard.
        1 scope: AccountId,
        2 justification: String,
        3 request: Request,
    }

    pub struct RetireKey {
        0 by: Principal,
        1 key_id: String,
        2 justification: String,
        3 request: Request,
    }

    pub struct SetRevocation {
        0 by: Principal,
        /// What names the certificate ([`Revoked`](crate::row::Revoked)).
        1 mark: String,
        /// Else it is restored.
        2 revoke: bool,
        3 reason: String,
        4 request: Request,
        /// By what else the certificate of whoever asks can be revoked.
        5 own: Vec<String>,
        /// Taking it back shall need two people.
        6 two_person: Option<bool>,
        /// It names a node, and at this halt epoch enough others were left.
        7 judged_at: Option<u64>,
    }

    pub struct SetAuthorities {
        0 by: Principal,
        1 authorities: TrustStore,
        2 justification: String,
        3 request: Request,
    }

    pub struct IssueCredential {
        0 by: Principal,
        1 id: CredentialId,
        /// An agent, or a sidecar with its agents.
        2 holder: Principal,
        /// SHA-256 of what the holder shows beside the id. The secret itself is never here.
        3 secret: Digest,
        4 valid_for: DurationNs,
        5 request: Request,
    }

    pub struct RevokeCredential {
        0 by: Principal,
        1 id: CredentialId,
        2 reason: String,
        3 request: Request,
    }

    pub struct OpenConsole {
        /// By a certificate: it gets a link. By a link: it gets the session, and the link is used up.
        0 by: Principal,
        1 id: CredentialId,
        /// SHA-256 of what opens it.
        2 secret: Digest,
        /// By what else the certificate can be revoked.
        3 marks: Vec<String>,
        /// When the certificate ends.
        4 until: Option<Timestamp>,
        /// The public key that follows from what opens it: it signs orders, where this one is signed.
        5 key: Option<ByteArray<32>>,
    }

    pub struct ConsoleUsed {
        0 id: CredentialId,
    }

    pub struct AdvanceChannelCursor {
        0 channel: String,
        /// Of the entries up to this sequence.
        1 to: u64,
    }

    pub struct EndConsole {
        0 by: Principal,
        /// Whose.
        1 person: Principal,
        /// One alone; else all.
        2 only: Option<CredentialId>,
        3 reason: String,
    }

    pub struct RecordAuthFailure {
        0 by: Principal,
        /// The RPC that was refused.
        1 rpc: String,
        2 why: String,
    }
}
