//! Limits the work of one command, and of one tenant in a log entry.
//!
//! Every node applies every command on one thread, so an expensive command delays all tenants and
//! the kill switch. Work is counted in *steps*, each of which takes a few nanoseconds. There are
//! three kinds of limit:
//!
//! 1. Guards, budgets and calls that would take too many steps are refused.
//! 2. Work that must not be refused, such as firing timers or ending a tree of sessions, stops at
//!    [`COMMAND_STEPS_MAX`] and continues in a later command.
//! 3. A caller that has used its share of a log entry must send its other commands again.
//!
//! INVARIANT: the count depends only on the log entry and on the rows, and never on a cache or on
//! how a node groups entries. It is part of the behavior of a state machine version.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use haltgate_decision::OrganizationId;

use haltgate_decision::facts::Mode;

use crate::command::{Command, Principal};
use crate::row::refusal::{InvalidError, Refusal};
use crate::row::steps::{BUNDLE_STEPS_MAX, GuardSteps, ROW_STEPS};
use crate::row::{Guard, Key, Row};
use crate::scope::GuardScope;

/// The steps after which a command leaves the rest of its work to a later one.
pub(crate) const COMMAND_STEPS_MAX: usize = 300_000;
/// The most steps for the guards from the root of a guard tree to a leaf, and for the
/// limits of a run. A session has up to four such branches of each owner, and one run.
pub(crate) const BRANCH_STEPS_MAX: usize = 150_000;
/// The most steps for matching a call's tools, which is enough for an ordinary name on any path.
pub(crate) const MATCH_STEPS_MAX: usize = 600_000;
/// The most steps to match one budget against an ordinary call.
pub(crate) const BUDGET_STEPS_MAX: usize = 30_000;
/// The steps to encode and hash an audit entry, apart from its variable parts.
pub(crate) const AUDIT_ENTRY_STEPS: usize = 1_000;
/// The number of rows to scan at a time if they can be large.
pub(crate) const PAGE_ROWS: usize = 32;

/// The steps of a command that do not count toward a share, so that ordinary commands can fill a
/// log entry.
const ORDINARY_STEPS: usize = 40_000;
/// The share of one identity in a log entry. It is lower than that of its organization, so that one
/// agent cannot displace the others.
const IDENTITY_SHARE: usize = 1_500_000;
/// The share of an organization's agents, and that of its users. A halt waits for at most four
/// entries.
const ORGANIZATION_SHARE: usize = 4_000_000;

/// Fails with the name of the responsible field if `steps` exceeds `max`.
pub(crate) fn check(field: &str, steps: usize, max: usize) -> Result<(), InvalidError> {
    match steps > max {
        true => Err(InvalidError::TooExpensive(field.to_owned(), steps, max)),
        false => Ok(()),
    }
}

impl Guard {
    /// Checks the default guard of a new cluster against the limits that `PutGuard` applies.
    ///
    /// # Errors
    /// Fails if the guard is invalid, too large or too expensive.
    pub fn check_as_initial(&self) -> Result<(), InvalidError> {
        if self.mode == Mode::Shadow {
            return Err(InvalidError::ShadowScope(GuardScope::Default));
        }
        self.check()?;
        self.check_size()?;
        let steps = GuardSteps::new(self, self.body().len());
        check(steps.field, steps.total, BRANCH_STEPS_MAX)
    }
}

impl Command {
    /// Checks the size of the guards in a command. The receiving node does this before it proposes
    /// the command, because every node would otherwise decode them only to refuse them.
    ///
    /// # Errors
    /// Fails if a guard is too large, or if the guards of a tenant's bundle are too expensive.
    pub fn check_guard_sizes(&self) -> Result<(), InvalidError> {
        match self {
            Self::PutGuard(put) => put.guard.check_size(),
            Self::Register(register) => register.limits.as_deref().map_or(Ok(()), Guard::check_size),
            Self::PutBundle(bundle) => {
                let mut steps = 0;
                for (_, guard) in &bundle.guards {
                    guard.check_size()?;
                    // A single guard has the same limits as in `PutGuard`.
                    if bundle.guards.len() > 1 && bundle.by.organization.is_some() {
                        steps += GuardSteps::new(guard, guard.body().len()).total;
                        check("guards", steps, BUNDLE_STEPS_MAX)?;
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

/// Counts the steps of one log entry.
#[derive(Debug, Default)]
pub struct StepCounter {
    steps: Cell<usize>,
    /// The large guards that have been used. Only the first use may have to decode one.
    guards: RefCell<BTreeSet<Key>>,
}

impl StepCounter {
    pub(crate) fn reset(&self) {
        self.steps.set(0);
        self.guards.take();
    }

    /// Returns the steps so far.
    pub fn get(&self) -> usize {
        self.steps.get()
    }

    pub(crate) fn add(&self, steps: usize) {
        self.steps.set(self.get().saturating_add(steps));
    }

    /// Counts a read or a write. `row` is `None` if the row is absent or deleted.
    pub(crate) fn add_row(&self, key: &Key, row: Option<&Row>) {
        self.add(row.map_or(ROW_STEPS, Row::steps));
        if let Some(Row::SharedGuard(guard)) = row
            && guard.steps().total > 4 * ROW_STEPS
            && self.guards.borrow_mut().insert(key.clone())
        {
            self.add(guard.steps().total);
        }
    }
}

/// An organization, whether the callers are its agents, and one identity or `None` for all of them.
type ShareOwner<'c> = (&'c OrganizationId, bool, Option<&'c str>);

/// What tenants have used of their shares of one log entry.
#[derive(Default)]
pub(crate) struct Shares<'c>(BTreeMap<ShareOwner<'c>, usize>);

impl<'c> Shares<'c> {
    /// Refuses a command whose caller has used up a share. A halt is never refused.
    pub fn check(&self, command: &'c Command) -> Result<(), Refusal> {
        let is_used_up = Self::of(command).any(|(owner, share)| self.0.get(&owner) >= Some(&share));
        match is_used_up && !matches!(command, Command::Engage(_) | Command::DetectorReport(_)) {
            true => Err(Refusal::Busy),
            false => Ok(()),
        }
    }

    pub fn count(&mut self, command: &'c Command, steps: usize) {
        if let Some(excess) = steps.checked_sub(ORDINARY_STEPS) {
            for (owner, _) in Self::of(command) {
                let used = self.0.entry(owner).or_default();
                *used = used.saturating_add(excess);
            }
        }
    }

    fn of(command: &'c Command) -> impl Iterator<Item = (ShareOwner<'c>, usize)> {
        let tenant = command
            .by()
            .and_then(|by| Some((by.organization.as_ref()?, by.name.as_str())));
        // Agents must not be able to displace the reports of a proxy.
        let is_agent = command.is_agent_request() && !command.by().is_some_and(Principal::is_proxy_itself);
        tenant.into_iter().flat_map(move |(organization, name)| {
            [
                ((organization, is_agent, Some(name)), IDENTITY_SHARE),
                ((organization, is_agent, None), ORGANIZATION_SHARE),
            ]
        })
    }
}
