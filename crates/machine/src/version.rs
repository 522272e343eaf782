//! The versions of the rules, and what each brought. `apply` behaves as the version that the cluster's row says is
//! active at its place in the log, never as the newest that the binary has.

use crate::command::{
    Command, Init, OpenConsole, PostExec, PreExec, PutBundle, PutGuard, Register, SetRevocation,
};
use crate::row::reply::Refusal;
use crate::row::{Fault, Guard};
use crate::scope::GuardScope;

/// The newest version that this binary has. Raised by every change that changes an answer or an entry; the change
/// asks `Feature::is_in` whether it holds.
pub const VERSION: u32 = if cfg!(feature = "made-up-version") { 12 } else { 11 };
/// The oldest version that this binary still behaves as: that of the release before.
pub const OLDEST: u32 = 3;

/// From this version on nodes archive audit entries: a snapshot has the newest alone.
pub const ARCHIVED_SINCE: u32 = 7;

/// What not every version from `OLDEST` on has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Feature {
    /// Silence is read off the clock, by everyone who looks: no entry says that a session has gone stale, and an
    /// outage is not followed by a storm of them. A new leader grants every session a full period.
    SilenceIsRead,
    /// A denial that time, a person or a settlement undoes is no last word: the same request is decided anew
    /// (docs/internals/specification.md 10). What only waits for open holds trips nothing, nor does a full rate.
    PassingDenials,
    /// A second report that names other tokens is a conflict, not silence.
    TokensAreReported,
    /// A latch above a session outlives the session's rows.
    LatchesStay,
    /// What a cluster-wide role stopped, or paused, or gave, a tenant does not undo.
    ProviderAboveTenant,
    /// An agent takes the halt of its tree with it, whatever guard its next session names.
    HaltsFollow,
    /// A registration that is sent again after its session's rows went opens another session.
    RegistersAnew,
    /// The first word of a release that needs two people holds for an hour.
    FirstWordsExpire,
    /// A rule that denies without looking at arguments goes before the denial for want of them.
    RulesBeforeParams,
    /// Of another organization nobody learns what it has, and a refusal is filed under the organization of whom it met.
    OthersAreHidden,
    /// Circles are told by what comes back (docs/internals/loop-detection.md); a guard may bound a call's cost and demand a tree.
    LoopsAreFound,
    /// `Pay` does not escape what limits `pay`.
    CaseIsIgnored,
    /// A guard that does not bound sessions and overdrafts has the shipped bounds.
    BoundsAreShipped,
    /// A denial that is final names no time to come again, also where a full window tripped the circuit.
    FinalDenials,
    /// A seal's signatures are checked in one equation (docs/internals/specification.md 16.2).
    SealsTogether,
    /// A revoked certificate may need two people to count again.
    TwoRestore,
    /// What a batch changed is summed by a faster hash, for nodes to compare.
    ChangesAreSummed,
    /// Nor does `Pay` after `pay` end a streak.
    StreaksIgnoreCase,
    /// What a pause asked is taken back with it, however long it lasted, and whoever names the question is decided anew.
    PausesPass,
    /// An account trips once it is spent, not while open holds have what is left of it.
    HoldsTripNothing,
    /// A second report that names another model, or the tokens the other way round, is a conflict, too.
    ReportsAreCompared,
    /// A nonce that comes again counts in no breaker.
    RepeatsAreNoDenials,
    /// Nobody is asked whether a call may cost more than its guard says.
    DearIsFinal,
    /// Where an organization without an account has no limit, its first one takes nothing from anybody.
    FirstLimitsAreOwn,
    /// Of two revocations of nodes that were judged beside each other, one is refused.
    RevocationsInTurn,
    /// Who asks what a person has rejected is told so, under another number, too; a denial that people gave names its approval.
    ApprovalsAreFollowed,
    /// An agent that may open no more sessions loses a silent one to the next.
    SilentOnesMakeRoom,
    /// Where the ceiling charges each call its hold at least, no tenant's guard gives back what nobody reported on.
    CeilingsCharge,
    /// A call says which model it is for, and how many tokens it expects.
    CallsNameModels,
    /// Entries have what they were made from, guards stand in the chain, and so does each trip (docs/internals/specification.md 16.4).
    FactsAreRecorded,
    /// Accounts have meters and slices, and know what of their spending is estimated.
    Meters,
    /// People sign what lets something go on, and a cluster may take no node's word for it (docs/internals/specification.md 23).
    OrdersAreSigned,
    /// A cluster may come from a backup: its meters and slices take no id that one had before.
    Restores,
    /// Whoever revokes again can ask for two people to take it back, and cannot do away with that.
    TwoPeopleStay,
    /// Exists in builds for tests of mixed versions alone: a session's end is recorded in other words.
    MadeUp,
}

impl Feature {
    /// The first version that has it.
    pub const fn since(self) -> u32 {
        match self {
            Self::SilenceIsRead
            | Self::PassingDenials
            | Self::TokensAreReported
            | Self::LatchesStay
            | Self::ProviderAboveTenant
            | Self::HaltsFollow
            | Self::RegistersAnew
            | Self::FirstWordsExpire
            | Self::RulesBeforeParams
            | Self::OthersAreHidden
            | Self::LoopsAreFound
            | Self::CaseIsIgnored
            | Self::BoundsAreShipped => 4,
            Self::FinalDenials | Self::SealsTogether | Self::TwoRestore => 5,
            Self::ChangesAreSummed | Self::StreaksIgnoreCase => 6,
            Self::PausesPass
            | Self::HoldsTripNothing
            | Self::ReportsAreCompared
            | Self::RepeatsAreNoDenials
            | Self::DearIsFinal
            | Self::FirstLimitsAreOwn
            | Self::RevocationsInTurn => 7,
            Self::ApprovalsAreFollowed => 8,
            Self::SilentOnesMakeRoom | Self::CeilingsCharge => 9,
            Self::CallsNameModels | Self::FactsAreRecorded | Self::Meters => 10,
            Self::OrdersAreSigned | Self::TwoPeopleStay | Self::Restores => 11,
            Self::MadeUp => 12,
        }
    }

    pub const fn is_in(self, version: u32) -> bool {
        version >= self.since()
    }
}

/// Refuses an order that came with a newer version than the active one.
///
/// # Errors
/// What to do about it.
pub fn is_known(command: &Command, active: u32) -> Result<(), Refusal> {
    match command {
        Command::ResetLatch(_) | Command::RetireKey(_) | Command::SetRevocation(_) if active < 4 => {
            Err(too_new("this order", active))
        }
        Command::IssueCredential(_) | Command::RevokeCredential(_) if active < 8 => {
            Err(too_new("this order", active))
        }
        Command::OpenConsole(_) | Command::ConsoleUsed(_) | Command::EndConsole(_) if active < 9 => {
            Err(too_new("the console", active))
        }
        Command::ClearLabels(_) | Command::PostExec(PostExec { labels: Some(_), .. }) if active < 10 => {
            Err(too_new("labels", active))
        }
        Command::PutBundle(_) if active < 10 => Err(too_new("a bundle", active)),
        Command::SetMeter(_) | Command::AllocateBudget(_) | Command::ReturnAllocation(_)
            if !Feature::Meters.is_in(active) =>
        {
            Err(too_new("meters and allocations", active))
        }
        Command::AdvanceChannelCursor(_) if active < 9 => Err(too_new("approval channels", active)),
        Command::SetAuthorities(_) if !Feature::OrdersAreSigned.is_in(active) => {
            Err(too_new("signed orders", active))
        }
        _ => Ok(()),
    }
}

/// A command as the active version has it: its members may be of the release before, and could not even read more.
///
/// # Errors
/// It came with a newer version; what to do about it.
pub fn suited(mut command: Command, active: u32) -> Result<Command, Refusal> {
    let signs = Feature::OrdersAreSigned.is_in(active);
    if let Some(by) = command.by_mut().filter(|_| !signs) {
        by.signature = None;
    }
    let has_loops = Feature::LoopsAreFound.is_in(active);
    let has_facts = Feature::FactsAreRecorded.is_in(active);
    let guard = |guard: Guard| match guard.newer_than(active) {
        Some(setting) => Err(too_new(&format!("a guard's {setting}"), active)),
        None if guard.prices.know_caches() && !Feature::Meters.is_in(active) => {
            Err(too_new("a price of cached input", active))
        }
        None if has_loops => Ok(guard),
        None => guard
            .before_loops()
            .ok_or_else(|| too_new("a guard's breakers", active)),
    };
    is_known(&command, active)?;
    if let Some(new) = of_stateless_callers(&command).filter(|_| active < 8) {
        return Err(too_new(new, active));
    }
    match command {
        Command::PutGuard(PutGuard {
            scope: GuardScope::Ceiling,
            ..
        }) if !has_loops => Err(too_new("a ceiling", active)),
        Command::PreExec(call) => Ok(Command::PreExec(in_case(call, active))),
        Command::Register(it) if !has_facts => Ok(Command::Register(Register { software: None, ..it })),
        Command::PostExec(it) if !has_facts => Ok(Command::PostExec(PostExec { usage: None, ..it })),
        Command::PutGuard(put) => Ok(Command::PutGuard(PutGuard {
            guard: guard(put.guard)?,
            ..put
        })),
        Command::PutBundle(bundle) => {
            let guards = bundle
                .guards
                .into_iter()
                .map(|(scope, put)| Ok((scope, guard(put)?)));
            Ok(Command::PutBundle(PutBundle {
                guards: guards.collect::<Result<_, Refusal>>()?,
                ..bundle
            }))
        }
        Command::Init(init) => Ok(Command::Init(Init {
            default_guard: guard(init.default_guard)?,
            authorities: init.authorities.filter(|_| signs),
            ..init
        })),
        Command::OpenConsole(it) if !signs => Ok(Command::OpenConsole(OpenConsole { key: None, ..it })),
        Command::SetRevocation(SetRevocation {
            two_person: Some(true),
            ..
        }) if !Feature::TwoRestore.is_in(active) => Err(too_new("a revocation for two people", active)),
        Command::SetRevocation(order) => Ok(Command::SetRevocation(SetRevocation {
            judged_at: order
                .judged_at
                .filter(|_| Feature::RevocationsInTurn.is_in(active)),
            ..order
        })),
        other => Ok(other),
    }
}

/// What version 8 brought for callers that keep nothing: neither numbers nor the ids of sessions and approvals.
fn of_stateless_callers(command: &Command) -> Option<&'static str> {
    match command {
        Command::Register(it) if it.session_key.is_some() => Some("a session_key"),
        Command::Register(it) if it.shared_session.is_some() => Some("shared_session"),
        Command::PreExec(it) if it.call_number == 0 || it.nonce == 0 => Some("a call without a number"),
        Command::PreExec(it) if it.follows.is_some() => Some("follow_approval"),
        Command::PostExec(it) if it.call.is_some() => Some("call_request_id"),
        _ => None,
    }
}

/// A call that says of whose names the case is ignored, and nothing that the active version does not look at.
pub fn in_case(call: PreExec, active: u32) -> PreExec {
    let names_models = Feature::CallsNameModels.is_in(active);
    PreExec {
        model: call.model.filter(|_| names_models),
        tokens: call.tokens.filter(|_| names_models),
        any_case: Feature::CaseIsIgnored.is_in(active),
        streaks_any_case: Feature::StreaksIgnoreCase.is_in(active).then_some(true),
        ..call
    }
}

fn too_new(what: &str, active: u32) -> Refusal {
    Refusal::Precondition(format!(
        "{what} came with a newer version of the rules than {active}, the active one: once every node runs a release \
         that has it, `haltgate activate-version`"
    ))
}

/// Says whether this binary can behave as a version.
///
/// # Errors
/// It cannot: the node must not run, and its data is whole.
pub fn check(version: u32) -> Result<(), Fault> {
    if (OLDEST..=VERSION).contains(&version) {
        return Ok(());
    }
    Err(Fault::Version {
        needs: version,
        oldest: OLDEST,
        newest: VERSION,
    })
}
