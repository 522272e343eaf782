//! Budget checks, holds and settlement (section 11 of the specification).
//!
//! Allowing a call reserves its estimated cost, which is called a hold. Settlement later replaces
//! the hold with the actual cost. Both change all of the call's accounts or none: those of its
//! session, its named guards, its agent and its organization. The available amount is never stored;
//! it is always computed as limit − spent − held.
//!
//! One of these accounts is the session's *own* account. The guard's `budget_scope` selects whether
//! that is the account of the session, the agent or the organization.
//!
//! An account can also have meters, which are limits per calendar period, and allocations, which
//! are sub-budgets for named guards. A call under such a [guard](crate::Guard) is charged to the
//! allocation instead of the source account, because the source has already reserved the
//! allocation's whole amount.
//!
//! Each check has a mode. In enforce mode, a failed check denies the call. In observe mode, the
//! failure is only recorded.
//!
//! All sessions under a named guard share its account. `decide` is the function that computes a
//! call's verdict.

use haltgate_audit::detail::ExceededMeter;
use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::facts::{Mode, Shortfall};
use haltgate_decision::{Limit, NanoUsd, PerBillion, Reason, Timestamp};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{PreExec, Principal, Request};
use crate::guard::applicable_guards::GuardPath;
use crate::guard::argument_amounts::invalid_argument;
use crate::guard::charged_accounts::{charged_accounts, display_name, is_only_observed, latched_guards};
use crate::row::budget_hold::Metered;
use crate::row::guard::Setting;
use crate::row::meter::{CALL_TOKENS_MAX, Unit};
use crate::row::refusal::{AccessError, NotFoundError, PreconditionError, Refusal};
use crate::row::reply::Reply;
use crate::row::{
    Account, BudgetScope, Fault, Guard, Hold, Read as _, Record, Requester, Session, Timer, Unsettled,
};
use crate::scope::AccountId;
use crate::step::meters::MeterShortfall;
use crate::step::{reservations, usage};

/// The accounts that a call is charged to, innermost first, and the result of checking whether they
/// cover it.
pub(crate) struct Accounts {
    /// The accounts that exist, except those for which an allocation pays.
    accounts: Vec<Record<Account>>,
    /// The index in `accounts` of the session's own account (selected by the guard's budget scope),
    /// or of the allocation that pays for it.
    own_index: Option<usize>,
    /// The accounts whose limits are only observed.
    observed: Vec<AccountId>,
    /// The ID of the session's own account, which may not exist.
    own_id: AccountId,
    /// The first enforced guard or account below the organization that blocks the call.
    pub denied_ancestor: Option<String>,
    /// The first guard or account in observe mode that would block the call.
    pub observed_ancestor: Option<String>,
    /// Whether the organization's account is missing or does not cover the call.
    pub organization_exceeded: bool,
    /// The amount that the call holds if it is allowed, without its margin.
    pub hold: NanoUsd,
    /// The [margin](Hold::margin) that the call holds in addition. No check depends on it.
    pub margin: NanoUsd,
    /// The amounts that the call reserves on meters if it is allowed.
    metered: Metered,
    /// The meters that do not cover the call, each with the mode in which it applies.
    shortfalls: Vec<(MeterShortfall, Mode)>,
    /// The largest shortfall among the meters of the session's own account.
    pub own_meter: Option<Shortfall>,
    /// The first missing or invalid argument that an enforced meter adds up.
    pub invalid_amount: Option<String>,
    /// For a model call, what the enforced accounts and meters have left.
    pub balances: Vec<Balance>,
    ignores_holds: bool,
}

/// What a call would reserve.
#[derive(Clone, Copy, Default)]
pub(crate) struct Demand {
    pub cost: NanoUsd,
    /// The [margin](Hold::margin). Every enforced balance must cover it together with `cost`.
    pub margin: NanoUsd,
    pub tokens: u64,
    /// Whether to check the accounts as if no other call had a hold. Accounts that were loaded in
    /// this way must not be used to take a hold.
    pub ignores_holds: bool,
}

/// The remaining amount of an enforced limit, in its unit.
pub(crate) struct Balance {
    /// The name of the limit, without an article, such as "budget of org/acme".
    pub name: String,
    pub unit: Unit,
    pub amount: i64,
    /// The part of `amount` that has not been spent.
    pub unspent: i64,
    /// The part of `unspent` that open holds reserve.
    pub held: i64,
    /// The end of the period, for a meter that has one.
    pub resets_at: Option<Timestamp>,
    /// Whether `held` can include budgets that were delegated to other sessions.
    pub can_delegate: bool,
}

impl Accounts {
    /// Loads the call's accounts and checks whether each one covers the demand. Nothing is
    /// written.
    pub fn load(
        ctx: &ApplyContext<'_>,
        call: &PreExec,
        session: &Record<Session>,
        path: &GuardPath,
        demand: Demand,
    ) -> Result<Self, Fault> {
        let mut accounts = Self::empty(session, path, demand);
        for (id, mode) in charged_accounts(session, path) {
            accounts.add_account(ctx, call, path, id, mode)?;
        }
        for (id, mode) in latched_guards(&*ctx.rows, session, path)? {
            accounts.block(display_name(&id), mode);
        }
        // A call can state which guard it expects to run under. If that guard does not apply to the
        // session, the call is blocked as if the guard had no budget.
        if let Some(claimed) = &call.parent_guard
            && !path.contains(claimed)
        {
            accounts.block(claimed.clone(), Mode::Enforce);
        }
        Ok(accounts)
    }

    /// Loads only the session's own account, for the reply to a call that is denied in any case.
    pub fn own_only(
        ctx: &ApplyContext<'_>,
        session: &Record<Session>,
        path: &GuardPath,
    ) -> Result<Self, Fault> {
        let mut accounts = Self::empty(session, path, Demand::default());
        if let Some(own) = path.payer(&*ctx.rows, &accounts.own_id)? {
            accounts.accounts.push(Record::new(accounts.own_id.clone(), own));
            accounts.own_index = Some(0);
        }
        Ok(accounts)
    }

    fn empty(session: &Record<Session>, path: &GuardPath, demand: Demand) -> Self {
        Self {
            accounts: Vec::with_capacity(3),
            own_index: None,
            observed: Vec::new(),
            own_id: own_account(path.effective(), session),
            denied_ancestor: None,
            observed_ancestor: None,
            organization_exceeded: false,
            hold: demand.cost,
            margin: demand.margin,
            metered: Metered {
                tokens_held: i64::try_from(demand.tokens)
                    .unwrap_or(i64::MAX)
                    .min(CALL_TOKENS_MAX),
                ..Metered::default()
            },
            shortfalls: Vec::new(),
            own_meter: None,
            invalid_amount: None,
            balances: Vec::new(),
            ignores_holds: demand.ignores_holds,
        }
    }

    /// Adds an account to the path if it exists, and checks its limit and meters.
    fn add_account(
        &mut self,
        ctx: &ApplyContext<'_>,
        call: &PreExec,
        path: &GuardPath,
        id: AccountId,
        mode: Mode,
    ) -> Result<(), Fault> {
        let is_organization = matches!(id, AccountId::Organization(_));
        let Some(mut account) = ctx.find::<Account>(&id)? else {
            self.organization_exceeded |= is_organization && !ctx.cluster.allow_unbudgeted_organizations;
            return Ok(());
        };
        if self.ignores_holds {
            account.held = account.allocated.unwrap_or_default();
            for state in account.meters.iter_mut().flatten() {
                state.usage.held = 0;
            }
        }
        let mode = if is_only_observed(&account, path) {
            Mode::Observe
        } else {
            mode
        };
        if mode == Mode::Observe && account.limit != Limit::Suspended && account.allocation.is_none() {
            self.observed.push(id.clone());
        }
        let is_own = id == self.own_id;
        // If the session has a budget of its own, `decide` checks it, and an approver can override
        // the result. An account that is shared with other sessions is always checked here.
        // That includes the budget of a delegated session, which its parent relies on.
        let checked_by_decide = is_own && matches!(id, AccountId::Session(_)) && path.root().is_none();
        let is_reserved = self.reserved_on(&id).is_some();
        let payer = self.paying_allocation(&account);
        let is_suspended = account.limit == Limit::Suspended;
        let is_insufficient = match payer {
            // This account is a second allocation from the payer's source. It is not charged, but
            // it must cover the call, so that registering under a guard never loosens a limit.
            Some(_) if account.allocation.is_some() => !covers(&account, self.hold),
            // This account is the payer's source, so the money is already reserved here. The source
            // blocks the call only if it is suspended or overdrawn, for example because its limit
            // was lowered.
            Some(_) => is_suspended || account.overdraft() > NanoUsd::ZERO,
            // A descendant's budget, which has been checked, is already reserved on this account.
            None if is_reserved => {
                is_suspended || account.overdraft() > NanoUsd::ZERO || !fits(&account, self.hold)
            }
            // This account pays for the call itself.
            None => !fits(&account, self.hold) || !(checked_by_decide || covers(&account, self.hold)),
        };
        if is_insufficient {
            // An allocation is enforced even in observe mode, because no account behind it would
            // stop the call. So is a hold that would overflow the account.
            let always_enforced = is_suspended || account.allocation.is_some() || !fits(&account, self.hold);
            let mode = if always_enforced { Mode::Enforce } else { mode };
            self.refuse(&id, display_name(&id), mode);
        }
        if account.meters.is_some() && !is_suspended {
            match invalid_argument(&account, call) {
                Some(_) if mode == Mode::Observe => self.block(display_name(&id), mode),
                Some(argument) => _ = self.invalid_amount.get_or_insert_with(|| argument.clone()),
                None => {}
            }
            for meter in self
                .metered
                .plan(&account, call, self.hold, self.margin, ctx.now())
            {
                // If the meter's sums would overflow (`fits` is false), neither observe mode nor an
                // approver can allow the call.
                let mode = if meter.fits { mode } else { Mode::Enforce };
                if !(checked_by_decide && meter.fits) {
                    self.refuse(&id, meter_display_name(&meter), mode);
                }
                self.own_meter = self.own_meter.max(is_own.then_some(meter.shortfall));
                self.shortfalls.push((meter, mode));
            }
        }
        if call.model_call.is_some() {
            if account.allocation.is_some() || payer.is_none() && !is_reserved && mode == Mode::Enforce {
                self.balances.extend(account_balance(&account));
            }
            if mode == Mode::Enforce {
                self.balances.extend(meter_balances(&account, call, ctx.now()));
            }
        }
        if is_own {
            self.own_index = payer.or(Some(self.accounts.len()));
        }
        if payer.is_none() {
            let room = room(&account).saturating_sub(self.hold);
            self.margin = self.margin.min(room).max(NanoUsd::ZERO);
            self.accounts.push(account);
        }
        Ok(())
    }

    /// Returns the amount that an account holds for a delegated budget that is already loaded.
    fn reserved_on(&self, source: &AccountId) -> Option<NanoUsd> {
        self.accounts
            .iter()
            .find_map(|account| account.reserved_on(source))
    }

    /// Returns whether this call can use at most the given fraction of an enforced account.
    pub fn is_at_threshold(&self, id: &AccountId, ratio: PerBillion) -> bool {
        let account = self
            .accounts
            .iter()
            .find(|account| account.id == *id || account.source() == Some(id));
        let amounts = account.and_then(|account| account.available().zip(account.granted()));
        let reserved = self.reserved_on(id).unwrap_or_default();
        !self.observed.contains(id)
            && amounts.is_some_and(|(available, limit)| {
                available.saturating_add(reserved).ratio_at_most(limit, ratio)
            })
    }

    /// Returns the index of the already loaded allocation that pays in place of this account, or
    /// `None` if the account pays for itself.
    ///
    /// An allocation pays in place of its source. If the path has several allocations from the same
    /// source, the innermost one also pays in place of the others, so that nothing is charged
    /// twice.
    fn paying_allocation(&self, account: &Record<Account>) -> Option<usize> {
        let source = account.source().unwrap_or(&account.id);
        let has_same_source = |candidate: &Record<Account>| candidate.source() == Some(source);
        self.accounts.iter().position(has_same_source)
    }

    /// Records that an account does not cover the call.
    fn refuse(&mut self, id: &AccountId, name: String, mode: Mode) {
        match id {
            AccountId::Organization(_) => self.organization_exceeded = true,
            AccountId::Agent(..) | AccountId::Guard(..) | AccountId::Session(_) => self.block(name, mode),
        }
    }

    /// Returns the meter that caused a denial. Returns `None` if the account's overall limit is
    /// also too low for the call, because waiting for the meter's next period would not help.
    pub fn denying_meter(&self, reason: &Reason) -> Option<&MeterShortfall> {
        let meter = self.enforced_shortfalls().find(|meter| match reason {
            Reason::BudgetExhausted | Reason::BudgetOverrun => meter.account == self.own_id,
            Reason::ParentGuardDenied(name) => *name == meter_display_name(meter),
            Reason::OrganizationQuotaExceeded => matches!(meter.account, AccountId::Organization(_)),
            _ => false,
        })?;
        let account = self.accounts.iter().find(|account| account.id == meter.account);
        account
            .is_none_or(|account| covers(&without_holds(account), self.hold))
            .then_some(meter)
    }

    /// Returns the amount that the call holds if it is allowed, including its margin.
    pub fn reserved(&self) -> NanoUsd {
        self.hold.saturating_add(self.margin)
    }

    /// Returns the tokens that the call holds if it is allowed.
    pub fn tokens(&self) -> u64 {
        self.metered.tokens_held.unsigned_abs()
    }

    /// Returns the time from which all meters will cover the call, or `None` if one never will.
    pub fn meters_cover_at(&self) -> Option<Timestamp> {
        self.enforced_shortfalls()
            .try_fold(Timestamp::ZERO, |latest, meter| Some(latest.max(meter.until?)))
    }

    /// Returns the first meter that does not cover the call, preferring enforced ones.
    pub fn exceeded_meter(&self) -> Option<Box<ExceededMeter>> {
        let (meter, _) = self.shortfalls.iter().min_by_key(|(_, mode)| *mode)?;
        Some(meter.recorded.clone())
    }

    fn enforced_shortfalls(&self) -> impl Iterator<Item = &MeterShortfall> {
        self.shortfalls
            .iter()
            .filter_map(|(meter, mode)| (*mode == Mode::Enforce).then_some(meter))
    }

    /// Records the first guard or account that blocks the call, separately for each mode.
    fn block(&mut self, name: String, mode: Mode) {
        match mode {
            Mode::Enforce => self.denied_ancestor.get_or_insert(name),
            Mode::Observe => self.observed_ancestor.get_or_insert(name),
        };
    }

    /// Returns whether the session's own account would cover the call if all open holds were
    /// released.
    pub fn own_is_blocked_by_holds(&self) -> bool {
        self.own().is_some_and(|own| covers_without_holds(own, self.hold))
    }

    /// Returns whether the session's own account would be empty even if all open holds were
    /// released.
    pub fn own_is_spent(&self) -> bool {
        let available = self.own().map(without_holds).and_then(|own| own.available());
        available.is_some_and(|available| available <= NanoUsd::ZERO)
    }

    /// Returns whether the call lacks budget only because other calls have open holds. That is the
    /// case if at least one account is insufficient, and releasing the holds would fix every such
    /// account.
    pub fn is_blocked_only_by_holds(&self) -> bool {
        let is_insufficient =
            |account: &&Record<Account>| !covers(account, self.hold) && !self.observed.contains(&account.id);
        let mut insufficient = self.accounts.iter().filter(is_insufficient).peekable();
        insufficient.peek().is_some() && insufficient.all(|account| covers_without_holds(account, self.hold))
    }

    /// Returns the session's own account, which the guard's budget scope selects.
    pub fn own(&self) -> Option<&Account> {
        Some(&self.accounts.get(self.own_index?)?.row)
    }

    /// Returns whether the limit of the session's own account is only observed.
    pub fn own_is_observed(&self) -> bool {
        self.observed.contains(&self.own_id)
    }

    /// Returns the available amount of the session's own account, or `None` if there is no limit.
    pub fn own_available(&self) -> Option<NanoUsd> {
        self.own().and_then(Account::available)
    }

    /// Reserves an allowed call's hold on every account and meter that it is charged to. This also
    /// stores the hold and schedules its expiry.
    pub fn hold(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        call: &PreExec,
        path: &GuardPath,
    ) -> Result<(), Fault> {
        let guard = path.effective();
        let model_tokens = call.model_call.is_some().then(|| self.tokens());
        // `unsettled` determines whether an expired hold is charged or released. If calls must cost
        // at least their hold, an agent must not avoid that by letting holds expire.
        let ids = self.accounts.iter().map(|account| &account.id);
        let must_charge = call.is_exclusive()
            || guard.settle_at_least_hold
            || !path.may_reduce_charges(&Setting::unsettled, ids);
        let unsettled = match must_charge {
            true => Unsettled::Charge,
            false => guard.unsettled,
        };
        let amount = self.reserved();
        for account in &mut self.accounts {
            account.held = account.held.saturating_add(amount);
            ctx.save(account.clone());
        }
        for account in self
            .accounts
            .iter()
            .filter(|account| account.reservation.is_some())
        {
            reservations::consume(ctx, &account.id, amount)?;
        }
        self.metered.hold(ctx)?;
        let allocation = |account: &Record<Account>| Some((account.id.clone(), *account.allocation.clone()?));
        let allocations: Vec<_> = self.accounts.iter().filter_map(allocation).collect();
        let hold = Hold {
            model: call.model.clone(),
            amount,
            open: amount,
            margin: Some(self.margin).filter(|margin| *margin > NanoUsd::ZERO),
            charged: NanoUsd::ZERO,
            accounts: self.accounts.iter().map(|account| account.id.clone()).collect(),
            expires_at: ctx.now().plus(guard.hold_ttl),
            unsettled,
            at_least: guard.settle_at_least_hold,
            metered: (!self.metered.charges.is_empty()).then(|| Box::new(std::mem::take(&mut self.metered))),
            allocations: (!allocations.is_empty()).then_some(allocations),
            taken: audit_position(ctx),
            model_tokens,
        };
        let id = (call.session.clone(), call.call_number);
        ctx.schedule(hold.expires_at, Timer::HoldExpiry(id.0.clone(), id.1));
        ctx.save(Record::new(id, hold));
        Ok(())
    }
}

/// Returns what is left of an account's limit, or `None` if it has no limit.
fn account_balance(account: &Record<Account>) -> Option<Balance> {
    let unspent = without_holds(account).available()?;
    Some(Balance {
        name: match &account.id {
            AccountId::Session(_) => "budget of this run".to_owned(),
            id => format!("budget of {id}"),
        },
        unit: Unit::Usd,
        amount: account.granted()?.nanos(),
        unspent: unspent.nanos(),
        held: unspent.saturating_sub(account.available()?).nanos(),
        resets_at: None,
        can_delegate: matches!(account.id, AccountId::Session(_)),
    })
}

/// Returns what is left of the meters of an account that count the call.
fn meter_balances(account: &Record<Account>, call: &PreExec, now: Timestamp) -> Vec<Balance> {
    let model = &call.model_names();
    let states = account.meters().iter();
    states
        .filter(|state| state.meter.counts_tool(&call.tool) && state.meter.counts_model(model))
        .map(|state| {
            let (meter, usage) = (&state.meter, state.at(now));
            Balance {
                name: format!("meter {}#{}", account.id, meter.name),
                unit: meter.unit,
                amount: meter.amount,
                unspent: meter.amount.saturating_sub(usage.spent),
                held: usage.held,
                resets_at: usage.end(meter),
                can_delegate: false,
            }
        })
        .collect()
}

/// Returns the most that a report of a delegated session can charge without overdrawing an enforced
/// account by more than `max_overdraft`. A limit for each call would not bound a worker, which can
/// open any number of free calls before it reports the first.
pub(crate) fn max_delegated_charge(
    ctx: &ApplyContext<'_>,
    session: &Record<Session>,
    path: &GuardPath,
    hold: &Hold,
    max_overdraft: NanoUsd,
) -> Result<NanoUsd, Fault> {
    let accounts = settled_accounts(ctx, hold)?;
    let is_enforced = |account: &&Record<Account>| {
        let is_observed = |(id, mode)| id == account.id && mode == Mode::Observe;
        account.limit != Limit::Suspended
            && !is_only_observed(account, path)
            && !charged_accounts(session, path).any(is_observed)
    };
    let limits = accounts.iter().filter(is_enforced).filter_map(|account| {
        let reserved = accounts.iter().find_map(|inner| inner.reserved_on(&account.id));
        let available = account.available()?.saturating_add(reserved.unwrap_or_default());
        Some(available.saturating_add(max_overdraft).max(NanoUsd::ZERO))
    });
    Ok(limits.min().unwrap_or(NanoUsd::MAX).saturating_add(hold.open))
}

/// The limit of [`exclusive_allowance`], $1,000. It keeps a false report from filling an unlimited account.
const EXCLUSIVE_ALLOWANCE_MAX: NanoUsd = NanoUsd::new(1_000_000_000_000);

/// Returns what an exclusive call may be charged beyond the default overdraft, so that a proxy
/// without a certificate can record a large bill. Any agent can claim to be such a proxy, so the
/// amount yields to every cost limit except a run's budget, which the agent chooses.
pub(crate) fn exclusive_allowance(
    ctx: &ApplyContext<'_>,
    path: &GuardPath,
    hold: &Hold,
) -> Result<NanoUsd, Fault> {
    if path.has_explicit_overdraft() || hold.metered.is_some() || path.effective().max_cost.is_some() {
        return Ok(NanoUsd::ZERO);
    }
    let accounts = settled_accounts(ctx, hold)?;
    let balances = accounts
        .iter()
        .filter(|account| {
            account
                .run_budget
                .is_none_or(|budget| budget.session_limit.is_some())
        })
        .filter_map(|account| account.available());
    Ok(balances
        .fold(EXCLUSIVE_ALLOWANCE_MAX, Ord::min)
        .max(NanoUsd::ZERO))
}

fn meter_display_name(shortfall: &MeterShortfall) -> String {
    format!("{}#{}", display_name(&shortfall.account), shortfall.name)
}

/// Returns the session's own account, which the guard's budget scope selects.
pub(crate) fn own_account(guard: &Guard, session: &Record<Session>) -> AccountId {
    session.account(&session.id, guard.budget_scope)
}

/// Returns the available amount of the session's own account, or `None` if there is no limit.
pub(crate) fn own_available(
    ctx: &ApplyContext<'_>,
    path: &GuardPath,
    session: &Record<Session>,
) -> Result<Option<NanoUsd>, Fault> {
    let account = path.payer(&*ctx.rows, &own_account(path.effective(), session))?;
    Ok(account.as_ref().and_then(Account::available))
}

/// Returns whether the account covers a hold. An exact fit is enough, but an empty account does not
/// cover even a free call.
pub(crate) fn covers(account: &Account, hold: NanoUsd) -> bool {
    account
        .available()
        .is_none_or(|available| Shortfall::check(available.nanos(), hold.nanos()).is_none())
}

/// Returns whether a limited account would cover a hold if all open holds were released.
fn covers_without_holds(account: &Account, hold: NanoUsd) -> bool {
    account.granted().is_some() && covers(&without_holds(account), hold)
}

/// Returns the account as it would be without open holds. Allocations stay reserved, because no
/// settlement releases them.
fn without_holds(account: &Account) -> Account {
    Account {
        spent: account.spent,
        held: account.allocated.unwrap_or_default(),
        ..Account::new(account.limit)
    }
}

/// Returns whether the hold can be added to the account without an overflow. If not, the call is
/// denied regardless of the limit.
pub(crate) fn fits(account: &Account, hold: NanoUsd) -> bool {
    hold <= room(account)
}

/// Returns how much the sum of an account's spend and holds can still grow.
///
/// INVARIANT: that sum never exceeds [`NanoUsd::MAX`], so the available amount is always exact.
/// Audit verification depends on this, because it recomputes balances.
fn room(account: &Account) -> NanoUsd {
    NanoUsd::MAX
        .saturating_sub(account.spent)
        .saturating_sub(account.held)
}

/// A charge against a hold.
#[derive(Clone, Copy)]
pub(crate) enum Settle {
    /// Charges part of the cost. The rest stays held.
    Part(NanoUsd),
    /// Charges this amount in addition to earlier charges, and releases the rest.
    Close(NanoUsd),
}

/// Applies a settlement to all accounts of a hold, and returns the amount that was charged.
/// `estimated` is added to the part of their spend that is only an estimate.
///
/// A settlement never fails, because the report would be lost. Instead, a charge is limited to what
/// every account can store, and a refund to the estimated spend of every account. The second limit
/// matters if a late report refunds the charge made at expiry after an adjustment has removed that
/// charge.
pub(crate) fn settle(
    ctx: &mut ApplyContext<'_>,
    hold: &mut Hold,
    settle: Settle,
    estimated: NanoUsd,
) -> Result<NanoUsd, Fault> {
    let (requested, released) = match settle {
        Settle::Part(charge) => (charge, charge.min(hold.open).max(NanoUsd::ZERO)),
        Settle::Close(charge) => (charge, hold.open),
    };
    let accounts = settled_accounts(ctx, hold)?;
    let mut charge = requested;
    for account in &accounts {
        let source = account.source().map(|source| ctx.require::<Account>(source));
        let source_room = source.transpose()?.map_or(NanoUsd::MAX, |source| room(&source));
        let max = room(account).min(source_room).saturating_add(released);
        let refundable = account.estimated.unwrap_or_default().min(account.spent);
        charge = charge.min(max).max(NanoUsd::ZERO.saturating_sub(refundable));
    }
    let mut delegated = Vec::new();
    for mut account in accounts {
        if account.reservation.is_some() {
            delegated.push(account.id.clone());
        }
        let overdraft = account.overdraft();
        account.spent = account.spent.saturating_add(charge);
        account.add_estimated(estimated);
        account.held = account.held.saturating_sub(released);
        if let Some(source) = account.source().filter(|_| account.overdraft() != overdraft) {
            // The allocation's overdraft has changed. Reserve the difference on the source now,
            // because the source is otherwise charged only when the allocation is returned, which
            // may never happen.
            let mut source = ctx.require::<Account>(source)?;
            source.add_allocated(account.overdraft().saturating_sub(overdraft));
            ctx.save(source);
        }
        ctx.save(account);
    }
    for id in &delegated {
        reservations::consume(ctx, id, charge.saturating_sub(released))?;
    }
    hold.charged = hold.charged.saturating_add(charge);
    hold.open = hold.open.saturating_sub(released);
    Ok(charge)
}

/// Loads the accounts that the settlement of a hold changes.
fn settled_accounts(ctx: &ApplyContext<'_>, hold: &Hold) -> Result<Vec<Record<Account>>, Fault> {
    let mut accounts = Vec::with_capacity(hold.accounts.len());
    for id in &hold.accounts {
        let mut account = ctx.find::<Account>(id)?;
        // If the account was an allocation that has since been returned, its source has taken over
        // the hold.
        if let Some(source) = hold.returned_to(id, account.as_deref()) {
            account = ctx.find(source)?;
        }
        // The account has been deleted, which is possible only while nothing is held on it. A new
        // account with the same ID never paid for this call, so it must not get a refund.
        let Some(account) = account.filter(|account| account.opened <= hold.taken) else {
            continue;
        };
        // If the account became an allocation after this hold was taken, its source is charged
        // directly, and would be charged again when the allocation is returned.
        let allocation = account.allocation.as_ref();
        if allocation.is_none_or(|allocation| hold.has_allocation(allocation)) {
            accounts.push(account);
        }
    }
    Ok(accounts)
}

/// Creates the accounts for which the guards of a new session set a budget.
pub(crate) fn open_for_session(
    ctx: &mut ApplyContext<'_>,
    session: &Record<Session>,
    path: &GuardPath,
) -> Result<(), Fault> {
    for kind in [
        BudgetScope::Session,
        BudgetScope::Agent,
        BudgetScope::Organization,
    ] {
        open(ctx, session.account(&session.id, kind), path.budget(kind))?;
    }
    Ok(())
}

/// Creates an account with a guard's budget, unless there is no budget or the account exists. An
/// enforced budget also replaces the limit of an account that a guard in observe mode opened.
pub(crate) fn open(
    ctx: &mut ApplyContext<'_>,
    id: AccountId,
    budget: Option<(NanoUsd, Mode)>,
) -> Result<(), Fault> {
    let Some((budget, mode)) = budget else {
        return Ok(());
    };
    let limit = Limit::Amount(budget);
    let account = match ctx.rows.account(&id)? {
        None => new_account(ctx, limit),
        Some(account) if account.observed.is_some() && mode == Mode::Enforce => account,
        Some(_) => return Ok(()),
    };
    let observed = (mode == Mode::Observe).then_some(true);
    ctx.save(Record::new(
        id,
        Account {
            limit,
            observed,
            ..account
        },
    ));
    Ok(())
}

/// Returns an account that is opened by the current command.
pub(crate) fn new_account(ctx: &ApplyContext<'_>, limit: Limit) -> Account {
    Account {
        opened: audit_position(ctx),
        ..Account::new(limit)
    }
}

/// Returns the position of the next audit entry, which keeps increasing after a restore.
fn audit_position(ctx: &ApplyContext<'_>) -> u64 {
    ctx.cluster.unique_id(ctx.next_sequence())
}

/// Returns whether a change makes more money available. A missing account counts as empty, or as
/// unlimited if `was_unlimited` is set.
fn is_raised(before: Option<&Account>, after: &Account, was_unlimited: bool) -> bool {
    // The outer `Option` is whether the account exists. The inner one is `None` if it is unlimited.
    let before = before.map(|before| before.available());
    match (before.or(was_unlimited.then_some(None)), after.available()) {
        (Some(None), _) => false,
        (_, None) => true,
        (Some(Some(before)), Some(after)) => after > before,
        (None, Some(after)) => after > NanoUsd::ZERO,
    }
}

/// Returns the balance to record in an audit entry, which is zero for an unlimited account.
pub(crate) fn audited_balance(account: &Account) -> NanoUsd {
    account.available().unwrap_or(NanoUsd::ZERO)
}

/// The fields that all admin commands on an account have in common.
pub(crate) struct AccountCommand<'o> {
    pub by: &'o Principal,
    pub account: &'o AccountId,
    pub request: &'o Request,
    pub justification: &'o str,
    pub kind: Kind,
}

/// Builds an [`AccountCommand`] from a command that has these fields.
macro_rules! account_command {
    ($command:ident, $kind:expr) => {
        AccountCommand {
            by: &$command.by,
            account: &$command.account,
            request: &$command.request,
            justification: &$command.justification,
            kind: $kind,
        }
    };
}
pub(crate) use account_command;

impl AccountCommand<'_> {
    /// Checks that the caller may access the account, and then runs `action` at most once per
    /// request ID. `action` receives the audit entry to complete and record.
    pub fn run_once(
        &self,
        ctx: &mut ApplyContext<'_>,
        action: impl FnOnce(&mut ApplyContext<'_>, Entry) -> ApplyResult,
    ) -> ApplyResult {
        let entry = Entry {
            organization_id: ctx.check_scope_access(self.by, &self.account.clone().into())?,
            ..ctx.admin_entry(self.kind, self.by, self.request, self.justification)
        };
        ctx.idempotent(Requester::identity(self.by), self.request, |ctx| {
            action(ctx, entry)
        })
    }

    /// Loads the account, which must exist.
    pub fn find(&self, ctx: &ApplyContext<'_>) -> ApplyResult<Record<Account>> {
        let account = ctx.find(self.account)?;
        Ok(account.ok_or_else(|| NotFoundError::Account(self.account.clone()))?)
    }

    /// Returns whether a tenant is changing its own organization's account.
    pub fn is_tenant_changing_own_organization(&self) -> bool {
        matches!(self.account, AccountId::Organization(_)) && self.by.organization.is_some()
    }

    /// Changes an account's limit or spend. All admin commands that do so go through this function.
    pub fn update(
        self,
        ctx: &mut ApplyContext<'_>,
        change: impl FnOnce(Option<Account>) -> Result<Account, Refusal>,
    ) -> ApplyResult {
        self.run_once(ctx, |ctx, mut entry| {
            let before = ctx.rows.account(self.account)?;
            // Changing an allocation would create money that its source never gave, or destroy
            // money that it should get back.
            if before.as_ref().and_then(Account::source).is_some() {
                return Err(PreconditionError::IsAllocation(self.account.clone()).into());
            }
            if before
                .as_ref()
                .is_some_and(|account| account.reservation.is_some())
            {
                return Err(PreconditionError::IsDelegatedBudget(self.account.clone()).into());
            }
            let mut after = change(before.clone())?;
            // Cap the estimated spend, because the total spend may have been lowered.
            after.add_estimated(NanoUsd::ZERO);
            if self.kind != Kind::Adjustment {
                after.observed = None;
            }
            let is_tenant = self.is_tenant_changing_own_organization();
            let was_unlimited = ctx.cluster.allow_unbudgeted_organizations;
            if is_tenant && is_raised(before.as_ref(), &after, was_unlimited) {
                return Err(ctx.permission_denied(self.by, AccessError::RaisesBudget(self.account.clone())));
            }
            if let (Kind::Adjustment, Some(before)) = (self.kind, &before) {
                let amount = after.spent.saturating_sub(before.spent);
                usage::count_adjustment(ctx, self.account, amount, &mut entry)?;
            }
            let detail = Detail::AccountLimit {
                account: self.account.to_string(),
                limit: after.limit,
            };
            let sequence = ctx.record(Entry {
                budget_before: before.as_ref().map_or(NanoUsd::ZERO, audited_balance),
                budget_after: audited_balance(&after),
                detail,
                ..entry
            });
            ctx.save(Record::new(self.account.clone(), after.clone()));
            Ok(Reply::Account(after, ctx.position(sequence)))
        })
    }
}
