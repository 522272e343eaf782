//! Predicts the verdicts that recorded calls would have received under a candidate guard.
//!
//! The simulator reads audit entries in order. For each verdict, it rebuilds the guard path of that
//! time, checks it against the entry's digest, and replaces one guard with the candidate. It then
//! recomputes the facts that depend on the guards and passes them to `decide`. Earlier calls keep
//! their real effects, so a prediction never influences a later one.
//!
//! INVARIANT: the simulator never guesses. If an input was not recorded, it decides the call with
//! the most lenient and the strictest possible value. Unless both give the same verdict, the call
//! is undecidable.
//!
//! It does not replay whole sessions, because an agent's calls after a different verdict are
//! unknown. It runs on a node, so recorded arguments do not leave the cluster.
//!
//! # What belongs here
//!
//! This crate has the deterministic code that tries a guard on past traffic: [`PolicySimulator`]
//! for an audit log, and [`BreakerSimulator`] for the circuit breakers alone.
//! Code that real verdicts also need belongs in the state machine, which shares it through
//! [`haltgate_state_machine::replay`]. The server and the CLI read the inputs and show the results.

#![deny(missing_docs)]

mod breakers;
mod call;
mod facts;
mod rules;
mod session;
mod support;
mod tally;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use haltgate_audit::entry::RAN_WITHOUT_ALLOW;
use haltgate_audit::facts::{DecisionInputs, Map as _, Usage};
use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::{Decision, Digest, Keyword, Rule, Status, ToolName, Verdict};
use haltgate_pipeline::argument_rules::Surroundings;
use haltgate_protocol::admin::policy_simulation::Undecidable;
use haltgate_state_machine::Owner;
use haltgate_state_machine::recorded_call::RecordedCall;
use haltgate_state_machine::replay::count_allowed_call;
use haltgate_state_machine::row::guard::SettingSet;
use haltgate_state_machine::row::guard::SharedBy;
use haltgate_state_machine::row::outcome::UnresolvedPolicy;
use haltgate_state_machine::row::{Guard, Key, Row, Session, SharedGuard};
use haltgate_state_machine::{GuardPath, GuardScope, Overlay, RowsMut as _};

pub use self::breakers::BreakerSimulator;
use self::call::{PastCall, Paths, command};
use self::session::PastSession;
pub use self::tally::Tally;

/// The kinds of entries that contain guards. The simulator needs them from the start of the log.
pub const GUARD_KINDS: &[Kind] = &[
    Kind::Genesis,
    Kind::GuardPut,
    Kind::GuardDeleted,
    Kind::GuardRecorded,
    Kind::LimitsSet,
];
/// The kinds of entries that the simulator needs from the start of each session.
pub const SESSION_KINDS: &[Kind] = &[
    Kind::SessionRegistered,
    Kind::CircuitReset,
    Kind::Verdict,
    Kind::Settlement,
];
/// The number of sessions whose guard paths are cached, which bounds the memory for them.
const CACHED_PATHS_MAX: usize = 1024;

/// The result for one recorded verdict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Prediction {
    /// The call would have received this decision.
    Decided(Decision),
    /// The verdict depends on something that was not recorded.
    Undecidable(Undecidable),
    /// The agent sent an earlier call again, for example after its approval.
    Resent,
}

/// Evaluates one candidate guard against an audit log.
#[derive(Debug)]
pub struct PolicySimulator {
    scope: GuardScope,
    candidate: SharedGuard,
    /// The guards according to the entries so far.
    logged: BTreeMap<Key, Row>,
    /// The guards in `logged`, and the current guard of every other scope. This replaces entries
    /// that have been pruned.
    logged_or_current: BTreeMap<Key, Row>,
    run_limits: BTreeMap<Digest, SharedGuard>,
    /// The labels that any guard so far has used. A session cannot have others, unless this contains
    /// the overflow label, which stands for all labels.
    used_labels: BTreeSet<Keyword>,
    /// Whether any guard so far may have tracked the outcomes of calls.
    tracks_outcomes: bool,
    sessions: BTreeMap<String, PastSession>,
    paths: BTreeMap<(String, bool), Arc<Paths>>,
    /// The changed settings whose effects on later calls the predictions do not include.
    pub indirect_changes: SettingSet,
    /// Whether the candidate adds other labels than the guard that it replaces.
    pub changes_labels: bool,
    /// The IDs of the API keys that are known to have been issued by the cluster.
    pub cluster_keys: BTreeSet<String>,
}

impl PolicySimulator {
    /// Creates a simulator for `candidate` as the guard of `scope`. `current` has the stored guards.
    pub fn new(scope: GuardScope, candidate: SharedGuard, current: Vec<(GuardScope, SharedGuard)>) -> Self {
        let rows = current
            .into_iter()
            .map(|(scope, guard)| (Key::Guard(scope), Row::SharedGuard(guard)));
        Self {
            scope,
            candidate,
            logged: BTreeMap::new(),
            logged_or_current: rows.collect(),
            run_limits: BTreeMap::new(),
            used_labels: BTreeSet::new(),
            tracks_outcomes: false,
            sessions: BTreeMap::new(),
            paths: BTreeMap::new(),
            indirect_changes: SettingSet::EMPTY,
            changes_labels: false,
            cluster_keys: BTreeSet::new(),
        }
    }

    /// Records that the entries of some earlier guards are missing. Those guards may have left any
    /// label or unresolved call.
    pub fn assume_unknown_guards(&mut self) {
        self.used_labels.insert(Keyword::overflow());
        self.tracks_outcomes = true;
    }

    /// Predicts the verdict of an entry, given that all earlier entries were passed to
    /// [`advance`](Self::advance). Returns `None` if the candidate does not apply to the call.
    pub fn predict(
        &mut self,
        entry: &Entry,
        record: Option<&RecordedCall>,
        node: Surroundings<'_>,
    ) -> Option<Prediction> {
        let unknown = Some(Prediction::Undecidable(Undecidable::History));
        let Some(inputs) = DecisionInputs::from_entry(entry) else {
            return unknown;
        };
        let paths = self.paths(entry, &inputs);
        let (Some(paths), Some(session)) = (paths, self.sessions.get(&entry.session_id)) else {
            return unknown;
        };
        if paths.old.digest() == paths.new.digest() {
            return None;
        }
        if session.answered.contains(&entry.call_number)
            || inputs.enforced.transition.is_some()
            || matches!(
                inputs.enforced.status,
                Status::Paused {
                    is_pending_call: true,
                    ..
                }
            )
        {
            return Some(Prediction::Resent);
        }
        self.indirect_changes = self.indirect_changes.union(paths.indirect_changes);
        self.changes_labels |= paths.changes_labels;
        // No guard can override these denials.
        let recorded = inputs.decide();
        if recorded.verdict == Verdict::Deny
            && matches!(recorded.rule, Rule::K2 | Rule::R1 | Rule::R2 | Rule::R3)
        {
            return Some(Prediction::Decided(recorded));
        }
        if !paths.is_supported
            || !support::supports_facts(&inputs.enforced)
            || !support::supports_call(&inputs.metadata)
        {
            return Some(Prediction::Undecidable(Undecidable::Unsupported));
        }
        let root = self.sessions.get(&session.root);
        let Some(call) = root.and_then(|root| PastCall::new(entry, &inputs, record, [session, root], &paths))
        else {
            return unknown;
        };
        let decision = facts::predict(
            &call,
            &rules::evaluate(&call, node, &self.used_labels),
            self.tracks_outcomes,
        );
        Some(decision.map_or_else(Prediction::Undecidable, Prediction::Decided))
    }

    /// Applies the real effects of the next entry.
    pub fn advance(&mut self, entry: &Entry) {
        match entry.kind {
            Kind::SessionRegistered => self.register(entry),
            Kind::CircuitReset => {
                // The detail names the run's open session if the operator named an earlier one.
                let id = match &entry.detail {
                    Detail::OpenSession { session_id } => session_id,
                    _ => &entry.session_id,
                };
                if let Some(session) = self.sessions.get_mut(id) {
                    session.invalidate();
                }
            }
            Kind::Verdict => self.count(entry),
            Kind::Settlement => {
                self.update_successes(entry);
                if let Some(session) = self.sessions.get_mut(&entry.session_id) {
                    session.settle(entry);
                }
            }
            _ => self.store_guard(entry),
        }
    }

    /// Updates a session's successes as if the candidate had been in observe mode. Returns `None` if the
    /// entry is not the final report of a known session.
    fn update_successes(&mut self, entry: &Entry) -> Option<()> {
        let (succeeded, tool) = (
            Usage::from_entry(entry)?.success? && entry.reason != RAN_WITHOUT_ALLOW,
            ToolName::parse(&entry.tool_name).ok()?,
        );
        let session = self.sessions.get_mut(&entry.session_id)?;
        let path = [&self.logged, &self.logged_or_current]
            .into_iter()
            .find_map(|rows| GuardPath::for_session(rows, &session.row).ok())?;
        // The limits of runs and pruned guards are known only from the session's latest verdict.
        let is_logged = |scope: &GuardScope| self.logged.contains_key(&Key::Guard(scope.clone()));
        let guards = path
            .guards()
            .iter()
            .filter(|(scope, _)| is_logged(scope))
            .chain(
                session
                    .prerequisite_guards
                    .iter()
                    .filter(|(scope, _)| !is_logged(scope)),
            )
            .map(|(_, guard)| guard)
            .chain([&self.candidate]);
        session
            .row
            .update_successes(&tool, succeeded, entry.timestamp, guards);
        Some(())
    }

    fn register(&mut self, entry: &Entry) {
        let Some(mut session) = PastSession::new(entry) else {
            return;
        };
        if let Some(SharedBy::ApiKey(issuer)) = &mut session.row.shared_by
            && self.cluster_keys.contains(&entry.credential_id)
        {
            *issuer = Owner::Cluster;
        }
        if let Detail::SessionOpened { parent_session, .. } = &entry.detail
            && !parent_session.is_empty()
        {
            let Some(parent) = self.sessions.get_mut(parent_session) else {
                return;
            };
            session.attach_to(parent);
        }
        self.sessions.insert(entry.session_id.clone(), session);
    }

    fn count(&mut self, entry: &Entry) {
        let inputs = DecisionInputs::from_entry(entry).unwrap_or_default();
        let known = self.paths(entry, &inputs).zip(command(entry, &inputs));
        let Some(session) = self.sessions.get_mut(&entry.session_id) else {
            return;
        };
        match &known {
            Some((paths, call)) => session.remember(call, &inputs, &paths.old, &paths.new),
            None => session.invalidate(),
        }
        let root = session.root.clone();
        if entry.verdict == Some(Verdict::Allow)
            && let Some(root) = self.sessions.get_mut(&root)
        {
            match &known {
                Some((paths, call)) => count_allowed_call(&mut root.row, call, &paths.new, entry.timestamp),
                None => root.invalidate(),
            }
        }
    }

    fn store_guard(&mut self, entry: &Entry) {
        let Some(guard) = entry.guard_body().and_then(Guard::from_body) else {
            return;
        };
        let guard = SharedGuard::from(guard);
        self.used_labels.extend(guard.used_labels().cloned());
        self.tracks_outcomes |= guard.unresolved != UnresolvedPolicy::Ignore;
        let scope = match &entry.detail {
            Detail::GuardVersion { guard, .. } => guard.parse().ok(),
            Detail::Restored { .. } => {
                self.assume_unknown_guards();
                Some(GuardScope::Default)
            }
            _ => Some(GuardScope::Default),
        };
        // An entry does not name the layer of a run's limits, so they are found by their digest.
        let Some(scope) = scope else {
            self.run_limits.insert(guard.digest(), guard);
            return;
        };
        for rows in [&mut self.logged, &mut self.logged_or_current] {
            rows.insert(Key::Guard(scope.clone()), Row::SharedGuard(guard.clone()));
        }
        self.paths.clear();
    }

    /// Returns the guard paths of a verdict, or `None` if the log lacks its session or its guards.
    fn paths(&mut self, entry: &Entry, inputs: &DecisionInputs<'_>) -> Option<Arc<Paths>> {
        let digest = Digest::from_slice(&entry.policy_digest)?;
        let in_conversation = inputs.metadata.in_conversation;
        let key = (entry.session_id.clone(), in_conversation);
        if let Some(paths) = self.paths.get(&key).filter(|paths| paths.old.digest() == digest) {
            return Some(Arc::clone(paths));
        }
        let session = &self.sessions.get(&entry.session_id)?.row;
        let innermost_first = inputs.metadata.guards.iter().rev();
        let layers = Vec::from_iter(innermost_first.map_while(|digest| self.run_limits.get(digest)));
        // A stored guard can have the same digest as the limits of some run, so try fewer layers too.
        let paths = [&self.logged, &self.logged_or_current]
            .into_iter()
            .find_map(|rows| {
                (0..=layers.len()).rev().find_map(|count| {
                    self.load_paths(
                        rows,
                        session.clone(),
                        layers.get(..count)?,
                        digest,
                        in_conversation,
                    )
                })
            });
        let paths = Arc::new(paths?);
        if self.paths.len() >= CACHED_PATHS_MAX {
            self.paths.clear();
        }
        self.paths.insert(key, Arc::clone(&paths));
        Some(paths)
    }

    /// Loads a session's path without and with the candidate, if the former has the given digest.
    fn load_paths(
        &self,
        guards: &BTreeMap<Key, Row>,
        mut session: Session,
        layers: &[&SharedGuard],
        digest: Digest,
        in_conversation: bool,
    ) -> Option<Paths> {
        let mut rows = Overlay::over(guards);
        for (index, layer) in (0..u8::MAX).zip(layers.iter().rev()) {
            let scope = GuardScope::Run(session.run_id()?, index);
            rows.put(Key::Guard(scope), Row::SharedGuard((*layer).clone()));
            session.limit_layers = Some(index.saturating_add(1));
        }
        let old = GuardPath::for_call(&rows, &session, in_conversation)
            .ok()
            .filter(|path| path.digest() == digest)?;
        rows.put(
            Key::Guard(self.scope.clone()),
            Row::SharedGuard(self.candidate.clone()),
        );
        let new = GuardPath::for_call(&rows, &session, in_conversation).ok()?;
        // The permission may also have come from the guard, or from a deleted key of the cluster.
        let has_key = matches!(session.shared_by, Some(SharedBy::ApiKey(_)));
        let by_guard = (old.effective().shared_session == Some(true)).then_some(SharedBy::Guard);
        for alternative in by_guard
            .into_iter()
            .chain([SharedBy::ApiKey(Owner::Cluster)])
            .filter(|_| has_key)
        {
            session.shared_by = Some(alternative);
            if GuardPath::for_call(&rows, &session, in_conversation)
                .ok()?
                .effective()
                != new.effective()
            {
                return None;
            }
        }
        Some(Paths::new(old, new, &self.scope))
    }
}
