//! Guard configuration: the limits a session runs under.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use decision::RuleSet;
use decision::breaker::limits::Rate;
use decision::catalog::{Catalog, DecisionType, TOOL_ROWS_MAX, ToolFact};
use decision::facts::Mode;
use decision::policy::{Rule, check_rules};
use decision::{
    AgentId, Breakers, Digest, DurationNs, GuardId, HitlRule, NanoUsd, PerBillion, ToolName,
    ToolPattern, Keyword,
};
use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};

use crate::encoding::Canonical;
use crate::principal::AgentPattern;
use crate::row::price::Prices;

/// Entries of one list of a guard: it is read with every call.
pub const LIST_MAX: usize = 64;

/// Keys that may sign below one guard: every node tries each.
pub const POLICY_KEYS_MAX: usize = 4;

/// Encoded bytes of one guard: some hundred ordinary rules.
pub const GUARD_BYTES_MAX: usize = 16 << 10;

/// What bounds a guard that does not say it, so that one agent or one wrong report has an end: sessions of one agent, of an
/// organization, and what a report may cost beyond its hold.
pub const AGENT_SESSIONS: u32 = 1_000;
pub const ORGANIZATION_SESSIONS: u32 = 100_000;
pub const OVERDRAFT: NanoUsd = NanoUsd::new(100_000_000_000);

/// Declares the guard. A row reads: number, the version of the rules that brought it where that is not the first, setting,
/// type, what is shipped, how another guard on the same path tightens it, and its bound where it has one; the last two are
/// functions below.
///
/// The number is that of the stored bytes and of the digest: it is never given twice. A setting that is added is an
/// `Option`, unset as shipped: then rows and digests of guards that do not say it stay as they are. Nodes of the release
/// before would drop it: no guard has it before its version is active.
macro_rules! guard {
    ($($(#[$doc:meta])* $number:literal $setting:ident: $type:ty = $shipped:expr,
        $tighten:ident $(, $bound:ident)?;)*) => {
        /// The limits of SP/1.0 §5.2 and ours; `None` is "not limited". The wire's 0 became `None` at the edge.
        #[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
        pub struct Guard {
            $($(#[$doc])* #[n($number)] pub $setting: $type,)*
        }

        impl Default for Guard {
            /// The shipped default: stops an exact loop, prices what is unpriced, leaves the rest to budgets.
            fn default() -> Self {
                Self { $($setting: $shipped,)* }
            }
        }

        impl Guard {
            fn canonical(&self) -> Canonical {
                Canonical::of("haltgate guard v1")$(.put($number, &self.$setting))*
            }

            /// Reads a [`body`](Self::body) back; none where it is damaged, or says more than this release knows.
            pub fn from_body(body: &[u8]) -> Option<Self> {
                let guard = Self { $($setting: Canonical::field(body, $number)?,)* };
                (guard.body() == body).then_some(guard)
            }

            /// Takes over whatever another guard on the same path limits more.
            pub fn tighten(&mut self, other: &Guard) {
                $($tighten(&mut self.$setting, &other.$setting);)*
            }

            /// Takes over what a ceiling limits more. Where it says what the shipped guard says, it says nothing.
            pub fn stay_below(&mut self, ceiling: &Guard) {
                let shipped = Guard::default();
                $(if ceiling.$setting != shipped.$setting {
                    $tighten(&mut self.$setting, &ceiling.$setting);
                })*
            }

            /// Says what no guard may say, wherever it is put. The edge refuses it; so does this.
            pub(crate) fn check(&self) -> Result<(), String> {
                $($($bound(stringify!($setting), &self.$setting)?;)?)*
                Ok(())
            }
        }
    };
}

guard! {
    /// Counts the writes of this guard; stamped when it is written.
    0 version: u64 = 0, own;
    /// What a session's account (or the scope's) is opened with at registration.
    1 budget: Option<NanoUsd> = None, own, above_zero;
    2 budget_scope: BudgetScope = BudgetScope::Session, own;
    /// Identical consecutive calls that may run.
    3 max_repeat_calls: Option<u32> = Some(3), least;
    4 error_amplification: bool = true, either;
    /// Wall clock since the first call, by log time.
    5 timeout: Option<DurationNs> = None, least;
    6 window: Option<Window> = None, tighter;
    7 max_total_calls: Option<u32> = None, least;
    /// The jitter ratio of probabilistic denial.
    8 probabilistic: Option<PerBillion> = None, larger;
    9 hitl: HitlRule = HitlRule::Never, stricter;
    /// How long a hold waits for its settlement.
    10 hold_ttl: DurationNs = DurationNs::from_secs(600), smaller;
    11 unsettled: Unsettled = Unsettled::Charge, smaller;
    12 trip_policy: TripPolicy = TripPolicy::Behaviour, readier;
    /// The price of a call that names none. Never zero by default: an unpriced call is not free. One cent: of the
    /// order of one model call, so that forgetting prices shows within a hundred calls per dollar instead of never.
    13 default_cost: NanoUsd = NanoUsd::new(10_000_000), larger, not_negative;
    14 settle_at_least_hold: bool = false, either;
    /// Whether a call must bring its parameters, not only their digest.
    15 require_params: bool = false, either;
    /// How long an approval stays open.
    16 approval_ttl: DurationNs = DurationNs::from_secs(300), smaller;
    17 pause_scope: PauseScope = PauseScope::Session, smaller;
    /// The guard above it: of a named guard its place in the tree, of another the tree its sessions run in.
    18 parent: Option<GuardId> = None, own;
    /// Who may register under it, where it is a named one; nobody by default.
    19 agents: Vec<AgentPattern> = Vec::new(), own, short;
    20 mode: Mode = Mode::Enforce, own;
    /// Unset allows every tool; empty allows none.
    21 allowed_tools: Option<Vec<ToolPattern>> = None, own, short_or_unset;
    22 rate: Option<Rate> = None, slower, above_zero_rate;
    23 breakers: Breakers = Breakers::default(), tripping_at_either, sound_breakers;
    /// Tokens of the whole session, in and out.
    24 max_tokens: Option<u64> = None, least;
    /// What the whole session may have cost.
    25 max_cost: Option<NanoUsd> = None, least, above_zero;
    26 prices: Prices = Prices::default(), own, sound_prices;
    /// Limits of single tools; they only tighten the guard's own.
    27 tool_limits: Vec<ToolLimit> = Vec::new(), all, short;
    /// Rules whose DENY `HitlRule::OnDeny` turns into a question, besides R5b.
    28 on_deny_rules: RuleSet = RuleSet::EMPTY, in_both;
    29 latch_scope: LatchScope = LatchScope::Session, larger;
    /// Open sessions of one agent; unset is [`AGENT_SESSIONS`].
    30 max_agent_sessions: Option<u32> = None, least;
    /// Open sessions of the whole organization; unset is [`ORGANIZATION_SESSIONS`].
    31 max_organization_sessions: Option<u32> = None, least;
    /// How long a single-use authorization lives; unset hands out none.
    32 ticket_ttl: Option<DurationNs> = None, least;
    /// From this part of a limit upwards an ALLOW carries a warning.
    33 warn_at: Option<PerBillion> = None, least;
    /// What one call may be charged beyond its hold; unset is [`OVERDRAFT`].
    34 max_overdraft: Option<NanoUsd> = None, least, not_negative_or_unset;
    35 rules: Vec<Rule> = Vec::new(), own, sound_rules;
    /// What one call may be expected to cost: a dearer one holds what all others need.
    36 max_call: Option<NanoUsd> = None, least, above_zero;
    /// Sessions have to name this guard, or one below it.
    37 required_guard: Option<GuardId> = None, own;
    /// Whether an approval may release a call that has other numbers than the one that people saw; unset says yes.
    38 follow_approvals: Option<bool> = None, least;
    /// Whether a session may stand for many runs; unset says yes.
    39 shared_session: Option<bool> = None, least;
    /// What tools are.
    40 tools: Option<Catalog> = None, own, short_catalogue;
    /// What tools of each type may do; unset allows every operation.
    41 types: Option<Vec<DecisionType>> = None, own, short_or_unset;
    /// Unset allows every type.
    42 allowed_types: Option<Vec<Keyword>> = None, own, short_or_unset;
    /// How long an agent keeps the labels of its sessions.
    43 label_hold: Option<DurationNs> = None, larger;
    /// Ed25519 keys, of which one has to sign the guards below this one.
    44 policy_keys: Option<Vec<[u8; 32]>> = None, own, short_or_unset;
    /// What a call holds of meters in tokens where it names none.
    45 default_tokens: Option<u64> = None, larger;
}

/// A guard as a row: whoever reads it shares it, and its digest is made once.
#[derive(Debug, Clone)]
pub struct SharedGuard(Arc<(Guard, OnceLock<Digest>)>);

impl SharedGuard {
    pub fn digest(&self) -> Digest {
        *self.0.1.get_or_init(|| self.0.0.digest())
    }
}

impl From<Guard> for SharedGuard {
    fn from(guard: Guard) -> Self {
        Self(Arc::new((guard, OnceLock::new())))
    }
}

impl Deref for SharedGuard {
    type Target = Guard;

    fn deref(&self) -> &Guard {
        &self.0.0
    }
}

impl PartialEq for SharedGuard {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for SharedGuard {}

impl<C> Encode<C> for SharedGuard {
    fn encode<W: encode::Write>(
        &self,
        e: &mut Encoder<W>,
        ctx: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        (**self).encode(e, ctx)
    }
}

impl<'b, C> Decode<'b, C> for SharedGuard {
    fn decode(d: &mut Decoder<'b>, ctx: &mut C) -> Result<Self, decode::Error> {
        Guard::decode(d, ctx).map(Self::from)
    }
}

decision::stored! {
    /// What one kind of tool may do, beside what the guard says of all.
    pub struct ToolLimit {
        0 tool: ToolPattern,
        1 max_repeat_calls: Option<u32>,
        2 window: Option<Window>,
        /// Every call of it is asked for.
        3 ask: bool,
    }

    /// What a tripped circuit stops.
    #[derive(Copy, PartialOrd, Ord)]
    #[cbor(index_only)]
    pub enum LatchScope {
        0 Session,
        /// New sessions of its agent start tripped, too.
        1 Agent,
    }

    /// Calls of one tool in one window (SP/1.0 layer 5).
    #[derive(Copy)]
    pub struct Window {
        0 duration: DurationNs,
        1 max_calls: u32,
    }

    /// Whose account a session draws on first.
    #[derive(Copy)]
    pub enum BudgetScope {
        0 Session,
        1 Agent,
        2 Organization,
    }

    /// What waits while a person is asked; the session goes before the call.
    #[derive(Copy, PartialOrd, Ord)]
    #[cbor(index_only)]
    pub enum PauseScope {
        /// The whole session.
        0 Session,
        /// The one call.
        1 Call,
    }

    /// What becomes of a hold that nobody settled.
    #[derive(Copy, PartialOrd, Ord)]
    pub enum Unsettled {
        0 Charge,
        1 Release,
    }

    /// Which denials trip the session's circuit.
    #[derive(Copy)]
    pub enum TripPolicy {
        /// Those of behaviour: `Rule::trips_by_default`.
        0 Behaviour,
        /// Any denial, as SP/1.0 §5.3 has it (the kill switch and probabilistic denial excepted).
        1 EveryDenial,
        2 Never,
    }
}

impl Guard {
    /// SHA-256 over what the guard says; in the audit entry of every verdict it took part in.
    pub fn digest(&self) -> Digest {
        self.canonical().digest()
    }

    /// The bytes that its digest is of; they stand in the audit chain.
    pub fn body(&self) -> Vec<u8> {
        self.canonical().into_bytes()
    }

    /// The same guard over many runs that nobody tells apart: equal calls are no loop there, denials no misbehaviour of one, and a
    /// question to people stops its call alone.
    pub(crate) fn for_shared_session(&self) -> Self {
        let off = Self::unlimited();
        let once = |limit: &ToolLimit| ToolLimit {
            max_repeat_calls: None,
            ..limit.clone()
        };
        Self {
            max_repeat_calls: off.max_repeat_calls,
            error_amplification: off.error_amplification,
            breakers: off.breakers,
            trip_policy: off.trip_policy,
            tool_limits: self.tool_limits.iter().map(once).collect(),
            pause_scope: PauseScope::Call,
            ..self.clone()
        }
    }

    /// A guard that limits nothing.
    pub fn unlimited() -> Self {
        Self {
            max_repeat_calls: None,
            error_amplification: false,
            trip_policy: TripPolicy::Never,
            breakers: Breakers::off(),
            max_agent_sessions: Some(u32::MAX),
            max_organization_sessions: Some(u32::MAX),
            // Nine billion dollars, which the wire has exactly.
            max_overdraft: Some(NanoUsd::new(9_000_000_000_000_000_000)),
            ..Self::default()
        }
    }

    /// Refuses what would cost every call under it more than other tenants can spare: all guards of a path are read with
    /// each of their calls.
    pub(crate) fn is_small(&self) -> Result<(), String> {
        let bytes = minicbor::to_vec(self).map_or(usize::MAX, |bytes| bytes.len());
        if bytes > GUARD_BYTES_MAX {
            return Err(format!(
                "the guard has {bytes} bytes, more than {GUARD_BYTES_MAX}: share its rules out over a tree"
            ));
        }
        Ok(())
    }

    /// Says whether sessions of an agent may run under this guard by its name.
    pub fn is_for(&self, agent: &AgentId) -> bool {
        self.agents.iter().any(|pattern| pattern.matches(agent))
    }

    /// Says whether calls under it are inspected.
    pub fn reads_content(&self) -> bool {
        self.tools.is_some() || !self.rules.iter().all(Rule::is_plain)
    }

    pub fn catalogue(&self) -> &[ToolFact] {
        self.tools.as_ref().map_or(&[], |rows| &rows.0)
    }

    /// The labels that its tools and rules give.
    pub fn gives_labels(&self) -> impl Iterator<Item = &Keyword> {
        let of_rules = self.rules.iter().flat_map(|rule| rule.labels.iter().flatten());
        self.catalogue().iter().flat_map(|row| &row.adds_labels).chain(of_rules)
    }

    /// Those, and the ones that its rules ask for.
    pub fn names_labels(&self) -> impl Iterator<Item = &Keyword> {
        self.gives_labels()
            .chain(self.rules.iter().flat_map(Rule::required_labels))
    }

    /// P2, of this guard alone.
    pub fn allows(&self, tool: &ToolName) -> bool {
        self.allowed_tools
            .as_ref()
            .is_none_or(|allowed| allowed.iter().any(|pattern| pattern.matches(tool)))
    }

    /// This guard as it is for one tool: its own limits, tightened by those of the tool.
    pub fn max_repeats_of(&self, tool: &ToolName) -> Option<u32> {
        let mut most = self.max_repeat_calls;
        self.limits_of(tool)
            .for_each(|limit| least(&mut most, &limit.max_repeat_calls));
        most
    }

    /// Q4: the window that one tool is counted in.
    pub fn window_of(&self, tool: &ToolName) -> Option<Window> {
        let mut window = self.window;
        self.limits_of(tool)
            .for_each(|limit| tighter(&mut window, &limit.window));
        window
    }

    /// R7: when a person is asked for a call of this tool.
    pub fn hitl_of(&self, tool: &ToolName) -> HitlRule {
        if self.limits_of(tool).any(|limit| limit.ask) {
            HitlRule::Always
        } else {
            self.hitl
        }
    }

    fn limits_of<'g>(&'g self, tool: &'g ToolName) -> impl Iterator<Item = &'g ToolLimit> {
        self.tool_limits
            .iter()
            .filter(move |limit| limit.tool.matches_ignore_case(tool))
    }
}

// How a setting is tightened by another guard's.

/// Not at all: it is said of one guard alone, or each guard's own applies beside the others'.
fn own<T>(_: &mut T, _: &T) {}

/// The smaller of two limits; unset is none.
fn least<T: Ord + Copy>(own: &mut Option<T>, other: &Option<T>) {
    both(own, other, T::min);
}

fn both<T: Copy>(own: &mut Option<T>, other: &Option<T>, tighten: impl FnOnce(T, T) -> T) {
    *own = match (*own, *other) {
        (Some(own), Some(other)) => Some(tighten(own, other)),
        (own, other) => own.or(other),
    };
}

fn either(own: &mut bool, other: &bool) {
    *own |= other;
}

fn smaller<T: Ord + Copy>(own: &mut T, other: &T) {
    *own = (*own).min(*other);
}

fn larger<T: Ord + Copy>(own: &mut T, other: &T) {
    *own = (*own).max(*other);
}

/// At least as tight as both: fewer calls in a longer time.
fn tighter(own: &mut Option<Window>, other: &Option<Window>) {
    both(own, other, |own, other| Window {
        duration: own.duration.max(other.duration),
        max_calls: own.max_calls.min(other.max_calls),
    });
}

/// The same of rates.
fn slower(own: &mut Option<Rate>, other: &Option<Rate>) {
    both(own, other, |own, other| Rate {
        calls: own.calls.min(other.calls),
        span: own.span.max(other.span),
    });
}

/// Asking for everything goes before asking from a threshold, that before not asking; asking instead of denying
/// loosens, so all must want it.
fn stricter(own: &mut HitlRule, other: &HitlRule) {
    *own = match (*own, *other) {
        (HitlRule::Always, _) | (_, HitlRule::Always) => HitlRule::Always,
        (HitlRule::OnThreshold(one), HitlRule::OnThreshold(two)) => HitlRule::OnThreshold(one.max(two)),
        (HitlRule::OnThreshold(ratio), _) | (_, HitlRule::OnThreshold(ratio)) => HitlRule::OnThreshold(ratio),
        (HitlRule::OnDeny, HitlRule::OnDeny) => HitlRule::OnDeny,
        (HitlRule::Never | HitlRule::OnDeny, HitlRule::Never | HitlRule::OnDeny) => HitlRule::Never,
    };
}

/// The one that trips more.
fn readier(own: &mut TripPolicy, other: &TripPolicy) {
    *own = match (*own, *other) {
        (TripPolicy::EveryDenial, _) | (_, TripPolicy::EveryDenial) => TripPolicy::EveryDenial,
        (TripPolicy::Behaviour, _) | (_, TripPolicy::Behaviour) => TripPolicy::Behaviour,
        (TripPolicy::Never, TripPolicy::Never) => TripPolicy::Never,
    };
}

fn tripping_at_either(own: &mut Breakers, other: &Breakers) {
    *own = own.tightened(other);
}

fn all<T: Clone>(own: &mut Vec<T>, other: &[T]) {
    own.extend_from_slice(other);
}

fn in_both(own: &mut RuleSet, other: &RuleSet) {
    *own = own.intersection(*other);
}

// Bounds: what is wrong with a setting, in words.

fn above_zero(setting: &str, amount: &Option<NanoUsd>) -> Result<(), String> {
    match amount {
        Some(amount) if *amount <= NanoUsd::ZERO => Err(format!("{setting} is above zero, or unset")),
        _ => Ok(()),
    }
}

fn not_negative(setting: &str, amount: &NanoUsd) -> Result<(), String> {
    if amount.is_negative() {
        return Err(format!("{setting} must not be below zero"));
    }
    Ok(())
}

fn not_negative_or_unset(setting: &str, amount: &Option<NanoUsd>) -> Result<(), String> {
    amount.map_or(Ok(()), |amount| not_negative(setting, &amount))
}

fn short<T>(setting: &str, list: &[T]) -> Result<(), String> {
    if list.len() > LIST_MAX {
        return Err(format!("{setting} has more than {LIST_MAX} entries"));
    }
    Ok(())
}

fn short_or_unset<T>(setting: &str, list: &Option<Vec<T>>) -> Result<(), String> {
    short(setting, list.as_deref().unwrap_or_default())
}

fn short_catalogue(setting: &str, rows: &Option<Catalog>) -> Result<(), String> {
    if rows.as_ref().is_some_and(|rows| rows.0.len() > TOOL_ROWS_MAX) {
        return Err(format!("{setting} has more than {TOOL_ROWS_MAX} rows"));
    }
    Ok(())
}

fn above_zero_rate(setting: &str, rate: &Option<Rate>) -> Result<(), String> {
    if rate.is_some_and(|rate| rate.calls == 0 || rate.span.nanos() == 0) {
        return Err(format!(
            "{setting} needs calls and a span above zero, or is unset"
        ));
    }
    Ok(())
}

fn sound_breakers(_: &str, breakers: &Breakers) -> Result<(), String> {
    breakers.check().map_err(|error| error.to_string())
}

fn sound_rules(_: &str, rules: &[Rule]) -> Result<(), String> {
    check_rules(rules).map_err(|error| error.to_string())
}

fn sound_prices(_: &str, prices: &Prices) -> Result<(), String> {
    short("tool_prices", &prices.tools)?;
    short("model_prices", &prices.models)?;
    for price in &prices.tools {
        not_negative("tool_prices", &price.cost)?;
    }
    let models = prices.models.iter().map(|row| row.price);
    for price in models.chain([prices.other_models]) {
        not_negative("model_prices", &price.input)?;
        not_negative("model_prices", &price.output)?;
        not_negative_or_unset("model_prices", &price.cached_input)?;
    }
    Ok(())
}
