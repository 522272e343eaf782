//! Sets or removes a meter, which limits an account's cost, tokens or calls per calendar period
//! (section 11.1 of the specification).

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::Timestamp;

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{MeterChange, SetMeter};
use crate::guard::tree;
use crate::row::meter::{METERS_MAX, Meter, MeterState, PeriodUsage};
use crate::row::refusal::{AccessError, InvalidError, NotFoundError, PreconditionError, Refusal};
use crate::row::reply::Reply;
use crate::row::{Account, Key, Read as _, Row};
use crate::scope::{AccountId, GuardScope};
use crate::step::accounts::{AccountCommand, account_command};
use crate::step::meters;
use crate::work_limit::{self, BRANCH_STEPS_MAX, METER_STEPS_MAX};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, set: &SetMeter) -> ApplyResult {
    let command = account_command!(set, Kind::BudgetSet);
    let by_cluster_operator = set.by.organization.is_none();
    command.run_once(ctx, |ctx, entry| {
        let mut account = command.find(ctx)?;
        let (MeterChange::Put(Meter { name, .. }) | MeterChange::Remove(name)) = &set.change;
        let is_named = |state: &MeterState| state.meter.name == *name;
        let earlier = account.meters().iter().find(|state| is_named(state));
        if command.is_tenant_changing_own_organization()
            && earlier.is_some_and(|state| state.by_cluster_operator)
        {
            let error = AccessError::MeterSetByClusterOperator(set.account.clone(), name.clone());
            return Err(ctx.permission_denied(&set.by, error));
        }
        // Validate the change, and describe it for the audit entry.
        let detail = match (&set.change, earlier) {
            (MeterChange::Put(meter), _) => {
                // Tenants and cluster operators each have their own limit on the number of meters.
                // Otherwise a tenant could fill the list and leave no room for an operator's meter.
                let same_owner = account
                    .meters()
                    .iter()
                    .filter(|state| state.by_cluster_operator == by_cluster_operator && !is_named(state));
                check_meter(meter, earlier, same_owner.count(), ctx.now())?;
                if !by_cluster_operator {
                    let replaced = earlier
                        .filter(|state| !state.by_cluster_operator)
                        .map_or(0, |state| state.meter.steps());
                    check_steps(
                        ctx,
                        &set.account,
                        &account,
                        meter.steps().saturating_sub(replaced),
                    )?;
                }
                Detail::MeterSet {
                    account: set.account.to_string(),
                    meter: name.to_string(),
                    settings: Box::new(meter.settings()),
                }
            }
            (MeterChange::Remove(_), Some(state)) => Detail::MeterRemoved {
                account: set.account.to_string(),
                meter: name.to_string(),
                usage: meters::audited_usage(&state.meter, &state.at(ctx.now())),
            },
            (MeterChange::Remove(_), None) => {
                return Err(NotFoundError::Meter(set.account.clone(), name.clone()).into());
            }
        };
        // Record any period that has ended under the old settings, and then replace or remove the
        // meter.
        meters::close_ended_periods(ctx, &mut account)?;
        let sequence = ctx.record(Entry { detail, ..entry });
        let mut all = account.meters.take().unwrap_or_default();
        let earlier = all.iter().position(is_named).map(|index| all.remove(index));
        if let MeterChange::Put(meter) = &set.change {
            if meter.argument.is_some() {
                ctx.cluster.has_argument_meters = Some(true);
            }
            // An existing meter keeps its ID, because open holds refer to the meter by that ID.
            let (id, usage) = match earlier {
                Some(earlier) => (earlier.id, carry_over_usage(&earlier, meter)),
                None => (ctx.cluster.unique_id(sequence), PeriodUsage::default()),
            };
            let mut state = MeterState {
                meter: meter.clone(),
                id,
                by_cluster_operator,
                usage,
            };
            // The usage may already have reached an alert threshold of the new settings.
            meters::alert(ctx, &set.account, &mut state)?;
            all.push(state);
            all.sort_by_key(|state| state.id);
        }
        account.meters = (!all.is_empty()).then_some(all);
        match guard_of(&set.account) {
            Some(scope) => tree::update(
                ctx.rows,
                &scope,
                Key::Account(account.id),
                Row::Account(account.row.clone()),
            )?,
            None => ctx.save(account.clone()),
        }
        Ok(Reply::Account(account.row, ctx.position(sequence)))
    })
}

/// Checks that the account and its guard's branch have room for `added` more steps.
fn check_steps(ctx: &ApplyContext<'_>, id: &AccountId, account: &Account, added: usize) -> ApplyResult<()> {
    work_limit::check("meter", account.tenant_meter_steps() + added, METER_STEPS_MAX)?;
    if let Some(scope) = guard_of(id).filter(|_| added > 0)
        && let Some(guard) = ctx.rows.guard(&scope)?
    {
        work_limit::check(
            "meter",
            tree::branch_steps(&*ctx.rows, &scope, &guard)? + added,
            BRANCH_STEPS_MAX,
        )?;
    }
    Ok(())
}

fn guard_of(account: &AccountId) -> Option<GuardScope> {
    match account {
        AccountId::Guard(organization, id) => Some(GuardScope::Named(organization.clone(), id.clone())),
        _ => None,
    }
}

/// Validates a meter. `earlier` is the meter with the same name that it replaces, whose unit,
/// period and time zone must not change. `others` is the number of other meters that count toward
/// the same limit.
fn check_meter(
    meter: &Meter,
    earlier: Option<&MeterState>,
    others: usize,
    now: Timestamp,
) -> Result<(), Refusal> {
    meter.check().map_err(InvalidError::Meter)?;
    // A newer database can give a zone other transitions. They must not move the current period,
    // because that could reset its usage.
    let is_compatible = |earlier: &Meter| {
        earlier.fixed_settings() == meter.fixed_settings() && earlier.bounds(now) == meter.bounds(now)
    };
    match earlier {
        _ if others >= METERS_MAX => Err(InvalidError::TooManyMeters(METERS_MAX).into()),
        Some(earlier) if !is_compatible(&earlier.meter) => Err(PreconditionError::MeterChanged.into()),
        Some(_) | None => Ok(()),
    }
}

/// Carries a meter's usage over to its new settings. If the amount is raised, the alerts whose
/// thresholds are no longer reached can fire again.
fn carry_over_usage(earlier: &MeterState, meter: &Meter) -> PeriodUsage {
    let mut usage = earlier.usage.clone();
    if meter.amount > earlier.meter.amount {
        usage
            .alerted
            .retain(|percent| earlier.usage.reaches_percent(meter, *percent));
    }
    usage
}
