//! Sets or removes a meter of an account (section 11.1 of the specification).

use audit::{Entry, Kind};

use crate::command::{MeterChange, SetMeter};
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{AccessError, InvalidError, NotFoundError, PreconditionError, Refusal};
use crate::row::meter::{METERS_MAX, Meter, MeterState, PeriodUsage};
use crate::row::reply::Reply;
use crate::step::accounts::{Order, order};
use crate::step::meters;

pub(crate) fn apply(turn: &mut ApplyContext<'_>, it: &SetMeter) -> ApplyResult {
    let order = order!(it, Kind::BudgetSet);
    let by_provider = it.by.organization.is_none();
    order.once(turn, |turn, entry| {
        let mut account = order.find(turn)?;
        let (MeterChange::Put(Meter { name, .. }) | MeterChange::Remove(name)) = &it.change;
        let is_named = |state: &MeterState| state.meter.name == *name;
        let earlier = account.meters().iter().find(|state| is_named(state));
        if order.is_tenants_own() && earlier.is_some_and(|state| state.by_provider) {
            let error = AccessError::MeterSetByClusterOperator(it.account.clone(), name.clone());
            return Err(turn.permission_denied(&it.by, error));
        }
        let detail = match (&it.change, earlier) {
            (MeterChange::Put(meter), _) => {
                // The meters of tenants and cluster operators are limited separately, so that a
                // tenant cannot keep the cluster operator's meters out by filling the list.
                let alike = account
                    .meters()
                    .iter()
                    .filter(|state| state.by_provider == by_provider && !is_named(state));
                may_put(meter, earlier, alike.count())?;
                format!("{}#{name} {meter}", it.account)
            }
            (MeterChange::Remove(_), Some(state)) => {
                meters::words(&it.account, &state.meter, &state.at(turn.now())) + " removed"
            }
            (MeterChange::Remove(_), None) => {
                return Err(NotFoundError::Meter(it.account.clone(), name.clone()).into());
            }
        };
        meters::turn_over(turn, &mut account)?;
        let sequence = turn.record(Entry { detail, ..entry });
        let mut all = account.meters.take().unwrap_or_default();
        let earlier = all.iter().position(is_named).map(|place| all.remove(place));
        if let MeterChange::Put(meter) = &it.change {
            let mut state = MeterState {
                meter: meter.clone(),
                id: earlier
                    .as_ref()
                    .map_or(turn.cluster.lasting(sequence), |state| state.id),
                by_provider,
                figures: earlier.map(|state| kept(&state, meter)).unwrap_or_default(),
            };
            meters::alert(turn, &it.account, &mut state)?;
            all.push(state);
            all.sort_by_key(|state| state.id);
        }
        account.meters = (!all.is_empty()).then_some(all);
        turn.save(account.clone());
        Ok(Reply::Account(account.row, turn.place(sequence)))
    })
}

fn may_put(meter: &Meter, earlier: Option<&MeterState>, others: usize) -> Result<(), Refusal> {
    meter.check().map_err(InvalidError::Meter)?;
    let measure = |it: &Meter| (it.unit, it.period, it.offset_minutes);
    match earlier {
        _ if others >= METERS_MAX => Err(InvalidError::TooManyMeters(METERS_MAX).into()),
        Some(earlier) if measure(&earlier.meter) != measure(meter) => Err(PreconditionError::MeterChanged.into()),
        Some(_) | None => Ok(()),
    }
}

/// Carries a meter's usage over to its new settings. If the amount is raised, the alerts whose
/// thresholds are no longer reached can fire again.
fn kept(earlier: &MeterState, meter: &Meter) -> PeriodUsage {
    let mut figures = earlier.figures.clone();
    if meter.amount > earlier.meter.amount {
        figures
            .alerted
            .retain(|percent| earlier.figures.reach(meter, *percent));
    }
    figures
}
