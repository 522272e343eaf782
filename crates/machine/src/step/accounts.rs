//! Money: an account is granted, held, settled and released along the whole path at once, or not at all.
//! Available is granted − spent − held; nothing is derived twice.

use audit::{Detail, Entry, Kind};
use decision::facts::{Mode, Shortfall};
use decision::{GuardId, Limit, NanoUsd, Reason, Timestamp};

use crate::command::{PreExec, Principal, Request};
use crate::context::{ApplyContext, ApplyResult};
use crate::guard::path::GuardPath;
use crate::row::hold::Metered;
use crate::row::meter::CALL_TOKENS_MAX;
use crate::row::reply::{Refusal, Reply};
use crate::row::{Account, Fault, Guard, Hold, Read as _, Record, Requester, Session, Timer, Unsettled};
use crate::scope::AccountId;
use crate::step::meters::MeterShortfall;

/// The accounts a call draws on, innermost first, and which of them would not bear it.
pub(crate) struct Accounts {
    accounts: Vec<Record<Account>>,
    /// The place in `accounts` of the one that the guard's budget scope names, or of its slice.
    own: Option<usize>,
    own_id: AccountId,
    denied: Option<String>,
    observed: Option<String>,
    pub organization_exceeded: bool,
    /// What the call holds where it is allowed.
    pub hold: NanoUsd,
    metered: Metered,
    /// The meters that do not bear it, and whether that is enforced.
    short: Vec<(MeterShortfall, Mode)>,
    /// What the meters of the own account lack.
    pub own_meter: Option<Shortfall>,
}

impl Accounts {
    pub fn of(
        turn: &ApplyContext<'_>,
        call: &PreExec,
        session: &Record<Session>,
        path: &GuardPath,
        hold: NanoUsd,
    ) -> Result<Self, Fault> {
        let own_id = own_account(path.effective(), session);
        let tokens = call.tokens.or(path.effective().default_tokens).unwrap_or(0);
        let mut accounts = Self {
            accounts: Vec::with_capacity(3),
            own: None,
            own_id: own_id.clone(),
            denied: None,
            observed: None,
            organization_exceeded: false,
            hold,
            metered: Metered {
                tokens_held: i64::try_from(tokens).unwrap_or(i64::MAX).min(CALL_TOKENS_MAX),
                ..Metered::default()
            },
            short: Vec::new(),
            own_meter: None,
        };
        for (id, mode) in accounts_above(session, path, &own_id) {
            accounts.draw(turn, call, id, mode)?;
        }
        // A trip in a session stops what runs below its guard, and not what runs beside it.
        let own_guard = session.guard.as_ref();
        for (guard, by) in path.named().rev().filter(|(guard, _)| Some(*guard) != own_guard) {
            let of = AccountId::Guard(session.organization.clone(), guard.clone());
            if turn.rows.tally(&of)?.unwrap_or_default().is_latched() {
                accounts.stop(guard.as_str().to_owned(), by.mode);
            }
        }
        // A guard named by the caller that is not on the path is refused like one that is used up.
        if let Some(claimed) = call.parent_guard.as_ref().filter(|claimed| !path.has(claimed)) {
            accounts.stop(claimed.clone(), Mode::Enforce);
        }
        Ok(accounts)
    }

    /// Takes one account onto the path, where it is there.
    fn draw(
        &mut self,
        turn: &ApplyContext<'_>,
        call: &PreExec,
        id: AccountId,
        mode: Mode,
    ) -> Result<(), Fault> {
        let is_organization = matches!(id, AccountId::Organization(_));
        let Some(account) = turn.find::<Account>(&id)? else {
            self.organization_exceeded |= is_organization && !turn.cluster.allow_unbudgeted_organizations;
            return Ok(());
        };
        let is_own = id == self.own_id;
        // R5 and R5b ask whether the session's own account bears it, and a person may lift them; an account that
        // others share answers for itself, whosever own it is.
        let left_to_r5 = is_own && matches!(id, AccountId::Session(_));
        let payer = self.slice_that_pays(&account);
        let is_suspended = account.limit == Limit::Suspended;
        let is_short = match payer {
            // Naming a guard never loosens.
            Some(_) if account.allocation.is_some() => !bears(&account, self.hold),
            // What it gave its slices it no longer has: its limit was lowered, or a report went beyond it.
            Some(_) => is_suspended || account.overdraft() > NanoUsd::ZERO,
            None => !fits(&account, self.hold) || !(left_to_r5 || bears(&account, self.hold)),
        };
        if is_short {
            // Nothing behind a slice would stop the call.
            let is_firm = is_suspended || account.allocation.is_some();
            self.refuse(&id, shown(&id), if is_firm { Mode::Enforce } else { mode });
        }
        if account.meters.is_some() && !is_suspended {
            for short in self.metered.draw(&account, call, self.hold, turn.now()) {
                let mode = if short.fits { mode } else { Mode::Enforce };
                if !(left_to_r5 && short.fits) {
                    self.refuse(&id, shown_meter(&short), mode);
                }
                self.own_meter = self.own_meter.max(is_own.then_some(short.lack));
                self.short.push((short, mode));
            }
        }
        if is_own {
            self.own = payer.or(Some(self.accounts.len()));
        }
        if payer.is_none() {
            self.accounts.push(account);
        }
        Ok(())
    }

    /// The place of the slice that stands in for an account, and for that account's other slices: each nano is counted once.
    fn slice_that_pays(&self, account: &Record<Account>) -> Option<usize> {
        let source = account.allocation.as_ref().map_or(&account.id, |allocation| &allocation.of);
        let pays = |drawn: &Record<Account>| drawn.allocation.as_ref().is_some_and(|allocation| allocation.of == *source);
        self.accounts.iter().position(pays)
    }

    /// Q1, Q2: an account does not bear the call.
    fn refuse(&mut self, id: &AccountId, name: String, mode: Mode) {
        match id {
            AccountId::Organization(_) => self.organization_exceeded = true,
            AccountId::Agent(..) | AccountId::Guard(..) | AccountId::Session(_) => self.stop(name, mode),
        }
    }

    /// The meter that a reason is about; none where its account's own limit would deny the call in any period.
    pub fn meter_behind(&self, reason: &Reason) -> Option<&MeterShortfall> {
        let short = self.enforced_short().find(|short| match reason {
            Reason::BudgetExhausted | Reason::BudgetOverrun => short.account == self.own_id,
            Reason::ParentGuardDenied(name) => *name == shown_meter(short),
            Reason::OrganizationQuotaExceeded => matches!(short.account, AccountId::Organization(_)),
            _ => false,
        })?;
        let account = self.accounts.iter().find(|account| account.id == short.account);
        account
            .is_none_or(|account| bears(&without_holds(account), self.hold))
            .then_some(short)
    }

    /// The tokens that the call holds where it is allowed.
    pub fn tokens(&self) -> u64 {
        self.metered.tokens_held.unsigned_abs()
    }

    /// When every meter will bear the call; none where one never does.
    pub fn meters_bear_at(&self) -> Option<Timestamp> {
        self.enforced_short()
            .try_fold(Timestamp::ZERO, |latest, short| Some(latest.max(short.until?)))
    }

    /// The first meter that does not bear the call, in words; one that is enforced goes first.
    pub fn exceeded_meter(&self) -> Option<&str> {
        let (short, _) = self.short.iter().min_by_key(|(_, mode)| *mode)?;
        Some(&short.words)
    }

    fn enforced_short(&self) -> impl Iterator<Item = &MeterShortfall> {
        self.short
            .iter()
            .filter_map(|(short, mode)| (*mode == Mode::Enforce).then_some(short))
    }

    /// Q1: the first that stops the call, of those that enforce and of those that observe.
    fn stop(&mut self, name: String, mode: Mode) {
        match mode {
            Mode::Enforce => self.denied.get_or_insert(name),
            Mode::Observe => self.observed.get_or_insert(name),
        };
    }

    /// Says whether open holds are all that the own account lacks.
    pub fn own_waits_for_holds(&self) -> bool {
        self.own()
            .is_some_and(|own| is_borne_without_holds(own, self.hold))
    }

    /// Says whether nothing would be left of the own account where every open hold came back.
    pub fn own_is_spent(&self) -> bool {
        let left = self.own().map(without_holds).and_then(|own| own.available());
        left.is_some_and(|left| left <= NanoUsd::ZERO)
    }

    /// The same of every account on the path, where none is suspended or missing.
    pub fn shared_wait_for_holds(&self) -> bool {
        let short = |account: &&Record<Account>| !bears(account, self.hold);
        let mut short = self.accounts.iter().filter(short).peekable();
        short.peek().is_some() && short.all(|account| is_borne_without_holds(account, self.hold))
    }

    /// The account R5 is about.
    pub fn own(&self) -> Option<&Account> {
        self.own
            .and_then(|place| self.accounts.get(place))
            .map(|account| &account.row)
    }

    pub fn own_available(&self) -> Option<NanoUsd> {
        self.own().and_then(Account::available)
    }

    /// Q1: the first account above the session and below the organization that would not bear the hold.
    pub fn denied_ancestor(&self) -> Option<&str> {
        self.denied.as_deref()
    }

    /// Q1: the same among those whose guard only observes.
    pub fn observed_ancestor(&self) -> Option<&str> {
        self.observed.as_deref()
    }

    /// Takes an allowed call's hold from every account on its path.
    pub fn hold(
        &mut self,
        turn: &mut ApplyContext<'_>,
        call: &PreExec,
        path: &GuardPath,
    ) -> Result<(), Fault> {
        let guard = path.effective();
        let insists = |ceiling: &&Guard| ceiling.settle_at_least_hold;
        let unsettled = guard
            .unsettled
            .min(path.ceiling().filter(insists).unwrap_or(guard).unsettled);
        for account in &mut self.accounts {
            account.held = account.held.saturating_add(self.hold);
            turn.save(account.clone());
        }
        self.metered.hold(turn)?;
        let allocation = |account: &Record<Account>| {
            account
                .allocation
                .as_deref()
                .map(|allocation| (account.id.clone(), allocation.clone()))
        };
        let allocations: Vec<_> = self.accounts.iter().filter_map(allocation).collect();
        let hold = Hold {
            amount: self.hold,
            open: self.hold,
            charged: NanoUsd::ZERO,
            accounts: self.accounts.iter().map(|account| account.id.clone()).collect(),
            expires_at: turn.now().plus(guard.hold_ttl),
            unsettled,
            at_least: guard.settle_at_least_hold,
            metered: (!self.metered.draws.is_empty()).then(|| Box::new(std::mem::take(&mut self.metered))),
            allocations: (!allocations.is_empty()).then_some(allocations),
        };
        let id = (call.session.clone(), call.call_number);
        turn.schedule(hold.expires_at, Timer::HoldExpiry(id.0.clone(), id.1));
        turn.save(Record::new(id, hold));
        Ok(())
    }
}

/// Whose accounts a session draws on, innermost first, and whether what they say is enforced.
fn accounts_above<'p>(
    session: &'p Record<Session>,
    path: &'p GuardPath,
    own: &'p AccountId,
) -> impl Iterator<Item = (AccountId, Mode)> + 'p {
    let organization = &session.organization;
    let of_guard =
        |(guard, by): (&GuardId, &Guard)| (AccountId::Guard(organization.clone(), guard.clone()), by.mode);
    // A guard that only observes does so with the account it has; an organization's is nobody's own.
    let whole = |id: AccountId| match &id {
        AccountId::Organization(_) => (id, Mode::Enforce),
        _ if id == *own && !path.enforces_own_account() => (id, Mode::Observe),
        _ => (id, Mode::Enforce),
    };
    let agent = AccountId::Agent(organization.clone(), session.agent.clone());
    std::iter::once(whole(AccountId::Session(session.id.clone())))
        .chain(path.named().rev().map(of_guard))
        .chain([whole(agent), whole(AccountId::Organization(organization.clone()))])
}

/// Guards go by their id, other accounts by their scope.
fn shown(id: &AccountId) -> String {
    match id {
        AccountId::Guard(_, guard) => guard.as_str().to_owned(),
        id => id.to_string(),
    }
}

fn shown_meter(short: &MeterShortfall) -> String {
    format!("{}#{}", shown(&short.account), short.name)
}

/// The account that the guard's budget scope names.
pub(crate) fn own_account(guard: &Guard, session: &Record<Session>) -> AccountId {
    session.account(&session.id, guard.budget_scope)
}

/// What is left in a session's own account; none where it has no limit.
pub(crate) fn own_available(
    turn: &ApplyContext<'_>,
    path: &GuardPath,
    session: &Record<Session>,
) -> Result<Option<NanoUsd>, Fault> {
    let account = path.payer(&*turn.rows, &own_account(path.effective(), session))?;
    Ok(account.as_ref().and_then(Account::available))
}

/// An amount below zero would lift every limit it meets. The edge refuses it; so does this.
pub(crate) fn not_negative(field: &str, amount: Option<NanoUsd>) -> Result<(), Refusal> {
    match amount {
        Some(amount) if amount.is_negative() => {
            Err(Refusal::Invalid(format!("{field} must not be below zero")))
        }
        Some(_) | None => Ok(()),
    }
}

/// An exact fit passes; an account with nothing left bears nothing, not even a free call.
pub(crate) fn bears(account: &Account, hold: NanoUsd) -> bool {
    account
        .available()
        .is_none_or(|left| Shortfall::check(left.nanos(), hold.nanos()).is_none())
}

/// The same where every open hold came back.
fn is_borne_without_holds(account: &Account, hold: NanoUsd) -> bool {
    account.granted().is_some() && bears(&without_holds(account), hold)
}

/// What its slices have, no settlement brings back.
fn without_holds(account: &Account) -> Account {
    Account {
        spent: account.spent,
        held: account.allocated.unwrap_or_default(),
        ..Account::opened(account.limit)
    }
}

/// What would not fit into the account's sums is denied, whatever its limit.
pub(crate) fn fits(account: &Account, hold: NanoUsd) -> bool {
    let used = account.spent.checked_add(account.held);
    used.and_then(|used| used.checked_add(hold)).is_some()
}

/// What closing or part-settling a hold does to it.
#[derive(Clone, Copy)]
pub(crate) enum Settle {
    /// Charges a part; the rest stays held.
    Part(NanoUsd),
    /// Charges this much on top of what was charged, and frees the rest.
    Close(NanoUsd),
}

/// Moves a settlement along the hold's whole path; false where a sum would not fit, and nothing is moved.
/// `estimated` is what it adds to the part that no agent reported.
pub(crate) fn settle(
    turn: &mut ApplyContext<'_>,
    hold: &mut Hold,
    settle: Settle,
    estimated: NanoUsd,
) -> Result<bool, Fault> {
    let (charge, freed) = match settle {
        Settle::Part(charge) => (charge, charge.min(hold.open)),
        Settle::Close(charge) => (charge, hold.open),
    };
    let mut moved = Vec::with_capacity(hold.accounts.len());
    for id in &hold.accounts {
        let mut account = turn.require::<Account>(id)?;
        if let Some(source) = hold.returned_to(id, &account) {
            account = turn.require(source)?;
        }
        // It became a slice while the call held nothing of it: its source is charged, and must not be again at the return.
        if account.allocation.as_deref().is_some_and(|allocation| !hold.is_of(allocation)) {
            continue;
        }
        let overdraft = account.overdraft();
        // A late report may give back what time has charged, but not what a correction gave back already.
        let spent = account.spent.checked_add(charge);
        let Some(spent) = spent.filter(|spent| !spent.is_negative()) else {
            return Ok(false);
        };
        account.spent = spent;
        account.add_estimated(estimated);
        account.held = account.held.saturating_sub(freed);
        if let Some(allocation) = account
            .allocation
            .as_ref()
            .filter(|_| account.overdraft() != overdraft)
        {
            // Nobody has to return a slice: its source holds its overdraft from now on.
            let mut source = turn.require::<Account>(&allocation.of)?;
            let more = account.overdraft().saturating_sub(overdraft);
            if source.held.checked_add(more).is_none() {
                return Ok(false);
            }
            source.add_allocated(more);
            moved.push(source);
        }
        moved.push(account);
    }
    let Some(charged) = hold.charged.checked_add(charge) else {
        return Ok(false);
    };
    hold.charged = charged;
    hold.open = hold.open.saturating_sub(freed);
    moved.into_iter().for_each(|account| turn.save(account));
    Ok(true)
}

/// What the unsettled policy charges for a hold that nobody closed.
pub(crate) fn unsettled_charge(hold: &Hold) -> NanoUsd {
    match hold.unsettled {
        Unsettled::Charge => hold.open,
        Unsettled::Release => NanoUsd::ZERO,
    }
}

/// Opens an account with a guard's budget, where there is a budget and no account yet.
pub(crate) fn open(turn: &mut ApplyContext<'_>, id: AccountId, budget: Option<NanoUsd>) -> Result<(), Fault> {
    if let Some(budget) = budget
        && turn.rows.account(&id)?.is_none()
    {
        turn.save(Record::new(id, Account::opened(Limit::Amount(budget))));
    }
    Ok(())
}

/// Says whether an account has more to give than before; one that was not there had nothing, or no limit.
fn is_raised(before: Option<&Account>, after: &Account, was_unlimited: bool) -> bool {
    let before = before.map(|before| before.available());
    match (before.or(was_unlimited.then_some(None)), after.available()) {
        (Some(None), _) => false,
        (_, None) => true,
        (Some(Some(before)), Some(after)) => after > before,
        (None, Some(after)) => after > NanoUsd::ZERO,
    }
}

/// What an entry says is left of an account.
pub(crate) fn left(account: &Account) -> NanoUsd {
    account.available().unwrap_or(NanoUsd::ZERO)
}

/// An operator's word about an account.
pub(crate) struct Order<'o> {
    pub by: &'o Principal,
    pub account: &'o AccountId,
    pub request: &'o Request,
    pub justification: &'o str,
    pub kind: Kind,
}

/// The order of a command about money: they all have these fields.
macro_rules! order {
    ($command:ident, $kind:expr) => {
        Order {
            by: &$command.by,
            account: &$command.account,
            request: &$command.request,
            justification: &$command.justification,
            kind: $kind,
        }
    };
}
pub(crate) use order;

impl Order<'_> {
    /// What every order about money is: in reach, and carried out once. `act` gets its entry, to fill in and record.
    pub fn once(
        &self,
        turn: &mut ApplyContext<'_>,
        act: impl FnOnce(&mut ApplyContext<'_>, Entry) -> ApplyResult,
    ) -> ApplyResult {
        let organization = match self.account {
            AccountId::Session(session) => turn.session_in_reach(self.by, session)?.organization.clone(),
            AccountId::Organization(of) | AccountId::Agent(of, _) | AccountId::Guard(of, _) => of.clone(),
        };
        turn.reaches(self.by, Some(&organization), || self.account.to_string())?;
        let entry = Entry {
            organization_id: organization.as_str().to_owned(),
            ..turn.order(self.kind, self.by, self.request, self.justification)
        };
        turn.idempotent(Requester::identity(self.by), self.request, |turn| {
            act(turn, entry)
        })
    }

    /// The account, where the order needs one.
    pub fn find(&self, turn: &ApplyContext<'_>) -> ApplyResult<Record<Account>> {
        let none = || {
            format!(
                "{} has no account: set its budget first, to an amount or to unlimited",
                self.account
            )
        };
        Ok(turn
            .find(self.account)?
            .ok_or_else(|| Refusal::NotFound(none()))?)
    }

    /// Says whether a tenant speaks of its organization's own account.
    pub fn is_tenants_own(&self) -> bool {
        matches!(self.account, AccountId::Organization(_)) && self.by.organization.is_some()
    }

    /// The one way for an operator to change an account's limit, or what it has spent.
    pub fn carry_out(
        self,
        turn: &mut ApplyContext<'_>,
        change: impl FnOnce(Option<Account>) -> Result<Account, Refusal>,
    ) -> ApplyResult {
        self.once(turn, |turn, entry| {
            let before = turn.rows.account(self.account)?;
            // It would be money that its source never gave, or never gets back.
            if before.as_ref().is_some_and(|account| account.allocation.is_some()) {
                return Err(
                    Refusal::Precondition(format!("{} is an allocation: return it first", self.account)).into(),
                );
            }
            let mut after = change(before.clone())?;
            after.add_estimated(NanoUsd::ZERO);
            let own = self.is_tenants_own();
            let was_unlimited = turn.cluster.allow_unbudgeted_organizations;
            if own && is_raised(before.as_ref(), &after, was_unlimited) {
                let what = format!("{}: only the cluster's operators raise it", self.account);
                return Err(turn.permission_denied(self.by, what));
            }
            let entry = Entry {
                budget_before: before.as_ref().map_or(NanoUsd::ZERO, left),
                budget_after: left(&after),
                detail: Detail::Limited {
                    account: self.account.to_string(),
                    limit: after.limit,
                }
                .to_string(),
                ..entry
            };
            let sequence = turn.record(entry);
            turn.save(Record::new(self.account.clone(), after.clone()));
            Ok(Reply::Account(after, turn.place(sequence)))
        })
    }
}
