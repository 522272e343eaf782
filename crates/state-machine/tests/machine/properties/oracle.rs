//! A test oracle for the state machine's guarantees.
//!
//! The oracle builds its own model of halts, nonces, approvals and spending from the audit entries
//! and replies, and checks the state machine's verdicts and rows against that model.
//!
//! Throughout this module, `before` is the state before a batch and `rows` is the state after it.
//! The modes of a halt are ordered by strictness: drain, pause, halt.

use std::collections::{BTreeMap, BTreeSet};

use haltgate_audit::chain::follows;
use haltgate_audit::{ChainHead, Detail, Entry, Kind};
use haltgate_decision::{HaltMode, NanoUsd, Reason, SessionId, Verdict};
use haltgate_state_machine::command::PreExec;
use haltgate_state_machine::reply::{Reply, VerdictReply};
use haltgate_state_machine::row::{Account, Approval, Hold, Key, Read as _, Row};
use haltgate_state_machine::{ScopeId, Applied, Batch, BudgetScope, Command, GuardPath};

use super::harness::session;
use super::run_oracle::RunOracle;
use crate::generator::Rows;

pub type Checked = Result<(), String>;

pub fn ensure(condition: bool, message: impl FnOnce() -> String) -> Checked {
    if condition { Ok(()) } else { Err(message()) }
}

/// A session ID and a call number.
type CallKey = (String, u64);

#[derive(Default)]
pub struct Oracle {
    pub runs: RunOracle,
    /// The end of the audit chain so far, or `None` before the first entry.
    head: Option<ChainHead>,
    /// The scopes that have an engaged halt, with its mode. The halt of a session with a session
    /// key is listed under its run.
    halts: BTreeMap<String, HaltMode>,
    /// The session IDs and nonces of allowed calls.
    allowed: BTreeSet<(String, u64)>,
    /// The session IDs and nonces of calls that must never be allowed.
    forbidden: BTreeSet<(String, u64)>,
    /// The approval requests by ID.
    approvals: BTreeMap<String, ApprovalModel>,
    /// The calls whose ticket has been redeemed. `mark_adjustment_counted` also stores its markers
    /// here, under a key that is not a session ID.
    redeemed: BTreeSet<CallKey>,
    /// The amount charged for each call.
    charged: BTreeMap<CallKey, NanoUsd>,
    /// Each call's hold, which lists the accounts to charge.
    holds: BTreeMap<CallKey, Hold>,
    /// The accounts that have ever received a budget allocation from another account.
    allocated: BTreeSet<ScopeId>,
    /// The meter periods that have been closed, each as the meter's name and the period's start.
    closed: BTreeSet<(String, String, Option<haltgate_decision::Timestamp>)>,
    /// The sum of the adjustments to each account.
    adjusted: BTreeMap<ScopeId, i128>,
}

/// The oracle's model of an approval request.
struct ApprovalModel {
    session: String,
    nonce: u64,
    /// The digest of the call's arguments.
    arguments: Vec<u8>,
    tool: String,
    state: ApprovalState,
    /// Whether approval was required only because the kill switch was engaged in pause mode.
    required_by_pause: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ApprovalState {
    Undecided,
    Approve,
    Modify,
    /// The approval is finished and can no longer authorize a call.
    Finished,
}

impl Oracle {
    /// Updates the model with the audit entries of one batch, and checks the entries and replies.
    pub fn check(&mut self, before: &Rows, rows: &Rows, batch: &Batch, applied: &Applied) -> Checked {
        let halts = self.halts.clone();
        self.record_adjustments(batch, applied);
        self.runs.learn_sessions(batch, applied);
        labels_only_grow(&self.runs, before, rows, applied)?;
        let guards_unchanged = applied.entries.iter().all(|entry| entry.kind != Kind::GuardPut);
        for entry in &applied.entries {
            self.check_chain_link(entry)?;
            let scopes = scopes(&self.runs, rows, entry, guards_unchanged);
            self.runs.check_entry(entry)?;
            self.check_entry(rows, entry, &scopes)
                .map_err(|message| format!("entry {} ({}): {message}", entry.sequence, entry.kind))?;
        }
        for reply in &applied.replies {
            if let Reply::Verdict(verdict) = reply
                && verdict.verdict == Verdict::Allow
            {
                self.check_allow_reply(before, &halts, applied, verdict)?;
            }
        }
        self.runs.check_labels(rows)?;
        self.check_spending(rows)
    }

    fn check_chain_link(&mut self, entry: &Entry) -> Checked {
        let head = self.head.take().unwrap_or_else(|| ChainHead::empty("chain"));
        let follows = follows(&head, entry);
        self.head = Some(haltgate_audit::link(&head, entry.clone()).head);
        ensure(follows, || {
            format!("entry {} does not continue the audit chain", entry.sequence)
        })
    }

    /// Checks one audit entry and adds it to the model. `scopes` are those whose halts apply to the
    /// entry's session.
    fn check_entry(&mut self, rows: &Rows, entry: &Entry, scopes: &[String]) -> Checked {
        let detail = entry.detail.clone();
        assert!(detail.is_valid_for(entry.kind), "{entry:?}");
        assert_eq!(
            Detail::from_canonical_bytes(&detail.canonical_bytes()).as_ref(),
            Some(&detail)
        );
        let call_key = (entry.session_id.clone(), entry.call_number);
        match entry.kind {
            Kind::HaltEngaged | Kind::HaltReleased | Kind::HaltExpired => match detail {
                Detail::Engaged { scope, mode, .. } => {
                    let strongest = self.halts.entry(self.runs.resolve(scope)).or_insert(mode);
                    *strongest = mode.max(*strongest);
                }
                Detail::HaltLifted { scope, .. } => drop(self.halts.remove(&self.runs.resolve(scope))),
                other => return Err(format!("{other:?}")),
            },
            Kind::Settlement | Kind::HoldExpired => match detail {
                Detail::Settled { charged, .. } | Detail::Expired { charged, .. } => {
                    self.charged.insert(call_key, charged);
                }
                other => return Err(format!("{other:?}")),
            },
            Kind::SessionRegistered => {
                let drained = self.active_halt(scopes, HaltMode::Drain);
                ensure(drained != Some(HaltMode::Drain), || {
                    "a session was opened during a drain".into()
                })?;
            }
            Kind::SessionUnpaused | Kind::SessionEnded => {
                let is_paused = self.active_halt(scopes, HaltMode::Pause).is_some();
                self.cancel(&entry.session_id, is_paused);
            }
            // If a call needed approval only because of a pause and no approver decided, the call
            // is evaluated again after the approval request expires. It may therefore still be
            // allowed.
            Kind::ApprovalExpired
                if self.approvals.get(&entry.approval_id).is_some_and(|model| {
                    model.required_by_pause && model.state == ApprovalState::Undecided
                }) => {}
            Kind::ApprovalExpired => self.finish(&entry.approval_id),
            Kind::ApprovalDecided => match entry.reason.as_str() {
                "approve" => self.decide(&entry.approval_id, ApprovalState::Approve),
                "modify" => self.decide(&entry.approval_id, ApprovalState::Modify),
                "reject" | "revoke" => self.finish(&entry.approval_id),
                _ => {}
            },
            Kind::TicketRedeemed if entry.reason == "redeemed" => {
                let halts = self.active_halt(scopes, HaltMode::Pause);
                ensure(halts.is_none(), || {
                    "a ticket was redeemed during a halt or pause".into()
                })?;
                ensure(self.redeemed.insert(call_key), || {
                    "a ticket was redeemed twice".into()
                })?;
            }
            // The scope is the account that received or returned the allocation.
            Kind::Allocation => drop(self.allocated.insert(detail.scope().unwrap().parse().unwrap())),
            Kind::PeriodClosed => {
                let Detail::MeterReading {
                    account,
                    meter,
                    usage,
                } = detail
                else {
                    return Err(format!("{:?}", entry.detail));
                };
                ensure(self.closed.insert((account, meter, usage.since)), || {
                    "a meter period was closed twice".into()
                })?;
            }
            Kind::Verdict => self.check_verdict(rows, entry, scopes)?,
            _ => {}
        }
        Ok(())
    }

    fn check_verdict(&mut self, rows: &Rows, entry: &Entry, scopes: &[String]) -> Checked {
        let nonce = (entry.session_id.clone(), entry.nonce.unwrap());
        match entry.verdict {
            Some(Verdict::Allow) => {}
            Some(Verdict::Hitl) => {
                self.approvals
                    .entry(entry.approval_id.clone())
                    .or_insert(ApprovalModel {
                        session: entry.session_id.clone(),
                        nonce: nonce.1,
                        arguments: entry.tool_params_hash.clone(),
                        tool: entry.tool_name.clone(),
                        state: ApprovalState::Undecided,
                        required_by_pause: entry.reason.starts_with("run_halted:"),
                    });
                return Ok(());
            }
            Some(Verdict::Deny) | None => return Ok(()),
        }
        ensure(self.active_halt(scopes, HaltMode::Pause).is_none(), || {
            "a call was allowed during a halt or pause".into()
        })?;
        ensure(!self.forbidden.contains(&nonce), || {
            "a call was allowed after its approval had finished".into()
        })?;
        ensure(self.allowed.insert(nonce), || "a nonce was allowed twice".into())?;
        if entry.approval_id.is_empty() {
            return Ok(());
        }
        self.check_approved_call(rows, entry)
    }

    /// Checks that an approval authorizes only the approved call, only once, and only before it
    /// expires.
    fn check_approved_call(&mut self, rows: &Rows, entry: &Entry) -> Checked {
        let id = &entry.approval_id;
        let model = self
            .approvals
            .get(id)
            .ok_or("the call was allowed by an approval that was never requested")?;
        let key = Key::Approval(haltgate_decision::ApprovalId::parse(id).unwrap());
        let Some(Row::Approval(approval)) = rows.get(&key) else {
            return Err("the call was allowed by an approval that has no row".into());
        };
        let approval: &Approval = approval;
        ensure(entry.timestamp < approval.expires_at, || {
            "the call was allowed by an expired approval".into()
        })?;
        ensure(
            entry.tool_name == model.tool && entry.session_id == model.session,
            || "the approval was for another tool or session".into(),
        )?;
        let is_same_call = entry.nonce == Some(model.nonce) && entry.tool_params_hash == model.arguments;
        match (model.state, &approval.successor) {
            (ApprovalState::Approve, None) => ensure(is_same_call, || {
                "the allowed call differs from the approved call".into()
            })?,
            (ApprovalState::Modify, Some(next)) => {
                ensure(entry.nonce != Some(model.nonce), || {
                    "the original call was allowed after it had been modified".into()
                })?;
                let is_next = entry.nonce == Some(next.nonce)
                    && entry.tool_params_hash == next.digest.as_bytes().as_slice();
                ensure(is_next, || {
                    "the allowed call is not the approved successor".into()
                })?;
            }
            (state, _) => {
                return Err(format!(
                    "the call was allowed although the approval's state is {state:?}"
                ));
            }
        }
        // The approval is consumed. If the successor was allowed, the original must never be.
        self.finish(id);
        Ok(())
    }

    fn decide(&mut self, id: &str, state: ApprovalState) {
        if let Some(model) = self
            .approvals
            .get_mut(id)
            .filter(|model| model.state == ApprovalState::Undecided)
        {
            model.state = state;
        }
    }

    /// Marks an approval as finished. Its call must not be allowed from now on.
    fn finish(&mut self, id: &str) {
        if let Some(model) = self.approvals.get_mut(id) {
            model.state = ApprovalState::Finished;
            self.forbidden.insert((model.session.clone(), model.nonce));
        }
    }

    /// Cancels a session's open approval requests. If a pause caused an undecided request and that
    /// pause has ended, the request is skipped, because it was already withdrawn.
    fn cancel(&mut self, session: &str, is_paused: bool) {
        let withdrawn = |model: &ApprovalModel| {
            model.required_by_pause && model.state == ApprovalState::Undecided && !is_paused
        };
        let open = |(_, model): &(&String, &ApprovalModel)| {
            self.runs.is_same_run(&model.session, session)
                && model.state != ApprovalState::Finished
                && !withdrawn(model)
        };
        let ids: Vec<_> = self
            .approvals
            .iter()
            .filter(open)
            .map(|(id, _)| id.clone())
            .collect();
        for id in ids {
            self.finish(&id);
        }
    }

    /// Returns the mode of a halt in `scopes` that is at least as strong as `min_mode`. If
    /// `min_mode` is `Drain`, only a drain matches.
    fn active_halt(&self, scopes: &[String], min_mode: HaltMode) -> Option<HaltMode> {
        let mut modes = scopes.iter().filter_map(|scope| self.halts.get(scope));
        if min_mode == HaltMode::Drain {
            return modes.find(|mode| **mode == HaltMode::Drain).copied();
        }
        modes.find(|mode| **mode >= min_mode).copied()
    }

    /// Checks an ALLOW reply, whether new or replayed. It is wrong if the session was tripped,
    /// halted or paused from the start of the batch to its end. A reply does not show where in the
    /// batch a reset or release came, so any such change excuses it. `halts` are the halts before
    /// the batch.
    fn check_allow_reply(
        &self,
        before: &Rows,
        halts: &BTreeMap<String, HaltMode>,
        applied: &Applied,
        verdict: &VerdictReply,
    ) -> Checked {
        let Some(old) = session(before, &verdict.session) else {
            return Ok(());
        };
        let reset = applied.entries.iter().any(|entry| {
            entry.kind == Kind::CircuitReset
                && self.runs.is_same_run(&entry.session_id, verdict.session.as_str())
        });
        ensure(old.trip.is_none() || reset, || {
            "a tripped session received an ALLOW".into()
        })?;
        // Build a stand-in entry, because `scopes` reads the session's IDs from one.
        let entry = Entry {
            session_id: verdict.session.to_string(),
            organization_id: old.organization.to_string(),
            agent_id: old.agent.to_string(),
            ..Entry::blank(Kind::Verdict, verdict.position.time)
        };
        let guards_unchanged = applied.entries.iter().all(|entry| entry.kind != Kind::GuardPut);
        let engaged_throughout = |scope: &String| {
            let was_engaged = halts.get(scope).is_some_and(|mode| *mode > HaltMode::Drain);
            let lifted = |entry: &&Entry| matches!(entry.kind, Kind::HaltReleased | Kind::HaltExpired);
            let lifts = applied.entries.iter().filter(lifted);
            let mut lifted = lifts.map(|entry| entry.detail.clone());
            was_engaged
                && !lifted.any(|detail| matches!(detail, Detail::HaltLifted { scope: lifted_scope, .. } if self.runs.resolve(lifted_scope.clone()) == *scope))
        };
        let scope = scopes(&self.runs, before, &entry, guards_unchanged)
            .into_iter()
            .find(engaged_throughout);
        ensure(scope.is_none(), || {
            format!("a session received an ALLOW while {scope:?} was halted or paused")
        })
    }

    /// Records the adjustments in a batch.
    fn record_adjustments(&mut self, batch: &Batch, applied: &Applied) {
        let head = self.head.as_ref().map_or(0, |head| head.sequence);
        for (command, reply) in batch.commands.iter().zip(&applied.replies) {
            match (command, reply) {
                // Count each adjustment once, even if it is retried in this batch or a later one.
                (Command::AdjustSpend(adjust), Reply::Account(_, position)) if position.sequence > head => {
                    let entry = applied
                        .entries
                        .iter()
                        .find(|entry| entry.sequence == position.sequence);
                    if entry.is_some_and(|entry| entry.request_id == adjust.request.id.as_str())
                        && self.mark_adjustment_counted(position.sequence)
                    {
                        *self.adjusted.entry(adjust.account.clone()).or_default() +=
                            i128::from(adjust.amount.nanos());
                    }
                }
                _ => {}
            }
        }
    }

    /// Marks the adjustment in an audit entry as counted. Returns `false` if it already was.
    fn mark_adjustment_counted(&mut self, sequence: u64) -> bool {
        self.redeemed.insert((String::from("adjustment"), sequence))
    }

    /// Checks that each account's spending equals the charges in the audit log plus its
    /// adjustments. If the model cannot attribute some charge to its accounts, the whole check is
    /// skipped.
    fn check_spending(&mut self, rows: &Rows) -> Checked {
        for (key, row) in rows {
            if let (Key::Hold(id, number), Row::Hold(hold)) = (key, row) {
                let call = (id.as_str().to_owned(), *number);
                self.holds.insert(call, hold.clone());
            }
        }
        let mut spent = BTreeMap::<&ScopeId, i128>::new();
        for (call, charged) in &self.charged {
            // If a call was allowed and settled in one batch, the oracle never saw its hold.
            let Some(hold) = self.holds.get(call) else {
                return Ok(());
            };
            for account in &hold.accounts {
                // Skip the whole check if the hold predates or outlives the account's time as an
                // allocation, or if its source has been an allocation. The model does not track
                // which of an account's charges belong to an allocation.
                let as_allocation = hold.allocations.iter().flatten().any(|(id, _)| id == account);
                let source = hold.returned_to(account, rows.account(account).unwrap().as_ref());
                if self.allocated.contains(account) && !as_allocation
                    || source.is_some_and(|source| self.allocated.contains(source))
                {
                    return Ok(());
                }
                let account = source.unwrap_or(account);
                *spent.entry(account).or_default() += i128::from(charged.nanos());
            }
        }
        for (key, row) in rows {
            let (Key::Account(id), Row::Account(account)) = (key, row) else {
                continue;
            };
            // The sum includes partial charges against holds that are still open.
            let sum = spent.get(id).copied().unwrap_or_default()
                + self.adjusted.get(id).copied().unwrap_or_default();
            ensure(sum == i128::from(account.spent.nanos()), || {
                format!(
                    "{id} has spent {}, but its charges add up to {sum} nanodollars",
                    account.spent
                )
            })?;
        }
        Ok(())
    }

    /// Checks that every account and meter had enough left to cover the hold of an allowed call.
    ///
    /// Two kinds of account may be overdrawn: the session's own account if a user approved the
    /// call, and accounts whose guard is in observe mode.
    pub fn check_hold_covered(
        &self,
        before: &Rows,
        rows: &Rows,
        call: &PreExec,
        verdict: &VerdictReply,
    ) -> Checked {
        if verdict.verdict != Verdict::Allow {
            return Ok(());
        }
        let Some(Row::Hold(hold)) = rows.get(&Key::Hold(call.session.clone(), verdict.call_number)) else {
            return Err("the allowed call has no hold".into());
        };
        let guard_path = GuardPath::for_session(
            before,
            session(before, &call.session).ok_or("the allowed call has no session")?,
        )
        .unwrap();
        for ancestor in guard_path.ancestors() {
            ensure(
                ancestor.trip.is_none() && !ancestor.paused_by_operator && ancestor.ended_at.is_none(),
                || {
                    format!(
                        "a call was allowed although its ancestor {} is stopped",
                        ancestor.id
                    )
                },
            )?;
        }
        let budget_account_id = budget_account(&guard_path, before, &call.session);
        let approved = matches!(verdict.reason, Reason::Approved | Reason::ModifiedSuccessor);
        let observed = guard_path.observed().is_some();
        for id in &hold.accounts {
            let Some(Row::Account(account)) = before.get(&Key::Account(id.clone())) else {
                return Err(format!("the hold refers to account {id}, which does not exist"));
            };
            let is_budget_account = Some(id) == budget_account_id.as_ref();
            let is_exempt_account = is_budget_account && approved
                || account.observed.is_some()
                || observed && matches!(id, ScopeId::Guard(..));
            // The call can also use what this account has reserved for its delegated budget.
            let reserved = hold
                .accounts
                .iter()
                .find_map(|inner| before.account(inner).unwrap()?.reserved_on(id));
            let covered = Account::available(account)
                .map(|left| left.saturating_add(reserved.unwrap_or_default()))
                .is_none_or(|left| left >= hold.amount && left > NanoUsd::ZERO);
            ensure(covered || is_exempt_account, || {
                format!("account {id} could not cover the hold of {}", hold.amount)
            })?;
        }
        for (id, charges_to_meters) in hold.metered.iter().flat_map(|metered| &metered.charges) {
            let is_exempt = approved && matches!(id, ScopeId::Session(_))
                || observed && matches!(id, ScopeId::Guard(..));
            for state in rows.account(id).unwrap().unwrap().meters() {
                let counts = charges_to_meters
                    .iter()
                    .any(|charge| charge.meter == state.id && charge.counts);
                let covered = state.usage.available(&state.meter) >= 0;
                ensure(covered || !counts || is_exempt, || {
                    format!("a meter of account {id} could not cover the hold: {state:?}")
                })?;
            }
        }
        Ok(())
    }
}

/// Returns the account that the guard's `budget_scope` selects as the session's own account.
fn budget_account(guard_path: &GuardPath, rows: &Rows, id: &SessionId) -> Option<ScopeId> {
    let session = session(rows, id)?;
    let organization = session.organization.clone();
    Some(match guard_path.effective().budget_scope {
        BudgetScope::Session => ScopeId::Session(id.clone()),
        BudgetScope::Agent => ScopeId::Agent(organization, session.agent.clone()),
        BudgetScope::Organization => ScopeId::Organization(organization),
    })
}

/// Returns the scopes that contain the entry's session. Guard scopes are included only if no guard
/// changed in the batch, because the guards at the time of the entry are otherwise unknown.
fn scopes(runs: &RunOracle, rows: &Rows, entry: &Entry, guards_unchanged: bool) -> Vec<String> {
    let (organization, agent) = (&entry.organization_id, &entry.agent_id);
    let mut scopes = vec![
        "global".to_owned(),
        format!("org/{organization}"),
        format!("org/{organization}/agent/{agent}"),
        runs.resolve(format!("session/{}", entry.session_id)),
    ];
    let existing = SessionId::parse(&entry.session_id)
        .ok()
        .and_then(|id| session(rows, &id));
    for ancestor in existing.iter().flat_map(|session| session.ancestors()) {
        scopes.push(runs.resolve(format!("session/{ancestor}")));
    }
    if let (Some(session), true) = (existing, guards_unchanged) {
        let guard_path = GuardPath::for_session(rows, session).unwrap();
        scopes.extend(
            guard_path
                .named()
                .map(|(id, _)| format!("org/{organization}/guard/{id}")),
        );
    }
    scopes
}

/// Checks that a session never loses a label, except through a `labels_cleared` audit entry
/// (invariant I13 in docs/internals/specification.md).
fn labels_only_grow(runs: &RunOracle, before: &Rows, rows: &Rows, applied: &Applied) -> Checked {
    for (key, row) in before.range(Key::Session(SessionId::below_all())..Key::Session(SessionId::above_all()))
    {
        let (Key::Session(id), Row::Session(old_session), Some(Row::Session(new_session))) =
            (key, row, rows.get(key))
        else {
            continue;
        };
        let clears = |entry: &Entry| {
            entry.kind == Kind::LabelsCleared && runs.is_same_run(&entry.session_id, id.as_str())
        };
        let new_labels = new_session.labels.clone().unwrap_or_default();
        let labels_kept = old_session
            .labels
            .iter()
            .flat_map(|labels| &labels.0)
            .all(|(label, count)| new_labels.count(label) >= *count);
        ensure(labels_kept || applied.entries.iter().any(clears), || {
            format!("{id} lost labels")
        })?;
    }
    Ok(())
}
