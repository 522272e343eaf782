//! Reads the arguments that meters add up (section 11.1 of the specification).
//!
//! Only the node that receives a call has its arguments, so that node copies these values into the
//! command. The state machine checks that the command has a value for every current meter.

use haltgate_decision::params::json::Value;
use haltgate_decision::policy::amount;

use crate::command::{PreExec, RuleFacts};
use crate::guard::applicable_guards::GuardPath;
use crate::guard::charged_accounts::charged_accounts;
use crate::row::meter::Meter;
use crate::row::{Account, Fault, Read as _, Record, Rows, Session};

/// Adds the values that the session's meters need to the results of the policy rules.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn add_amounts(
    rows: &impl Rows,
    session: &Record<Session>,
    path: &GuardPath,
    call: &PreExec,
    params: Option<&Value<'_>>,
    facts: &mut Option<RuleFacts>,
) -> Result<(), Fault> {
    if rows
        .cluster()?
        .is_none_or(|cluster| cluster.has_argument_meters.is_none())
    {
        return Ok(());
    }
    for argument in metered_arguments(rows, session, path, call)? {
        let facts = facts.get_or_insert_with(|| RuleFacts {
            policy_digest: path.digest(),
            matched: Vec::new(),
            inspected: None,
            amounts: None,
        });
        let value = params.and_then(|params| amount::from_argument(params, &argument));
        facts.amounts.get_or_insert_default().insert(argument, value);
    }
    Ok(())
}

/// Returns whether the receiving node has read every argument that the session's meters add up.
pub(crate) fn has_amounts(
    rows: &(impl Rows + ?Sized),
    session: &Record<Session>,
    path: &GuardPath,
    call: &PreExec,
) -> Result<bool, Fault> {
    let amounts = call.rules.as_ref().and_then(|facts| facts.amounts.as_ref());
    let is_present = |argument: &String| amounts.is_some_and(|amounts| amounts.contains_key(argument));
    Ok(metered_arguments(rows, session, path, call)?
        .iter()
        .all(is_present))
}

/// Returns the call's value for a meter that adds up an argument, if the value is valid.
pub(crate) fn amount_for(meter: &Meter, call: &PreExec) -> Option<i64> {
    let amounts = call.rules.as_ref()?.amounts.as_ref()?;
    amounts
        .get(meter.argument.as_ref()?)?
        .filter(|amount| *amount >= 0)
}

/// Returns the first argument that a meter of the account adds up and that has no valid value.
pub(crate) fn invalid_argument<'a>(account: &'a Account, call: &'a PreExec) -> Option<&'a String> {
    argument_meters(account, call)
        .find(|meter| amount_for(meter, call).is_none())?
        .argument
        .as_ref()
}

fn metered_arguments(
    rows: &(impl Rows + ?Sized),
    session: &Record<Session>,
    path: &GuardPath,
    call: &PreExec,
) -> Result<Vec<String>, Fault> {
    let mut arguments = Vec::new();
    for (id, _) in charged_accounts(session, path) {
        if let Some(account) = rows.account(&id)? {
            arguments.extend(argument_meters(&account, call).filter_map(|meter| meter.argument.clone()));
        }
    }
    Ok(arguments)
}

fn argument_meters<'a>(account: &'a Account, call: &'a PreExec) -> impl Iterator<Item = &'a Meter> {
    let meters = account.meters().iter().map(|state| &state.meter);
    meters.filter(|meter| meter.argument.is_some() && meter.counts_tool(&call.tool))
}
