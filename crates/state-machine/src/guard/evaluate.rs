//! The second phase of policy evaluation, which tests the conditions on replicated state.
//!
//! The parameters of a call never enter the Raft log. The node that receives the call therefore
//! runs the first phase (`haltgate_pipeline::argument_rules`) and puts the results into the
//! command. The state machine then builds a [`RuleEvaluation`], which adds the conditions that
//! depend on replicated state, such as the session's labels.
//!
//! INVARIANT: a [guard](crate::Guard) in observe mode never affects an enforced guard. The enforced
//! guards are evaluated without its catalog, and it cannot add a label that one of their rules
//! tests. A [suspended](super::shadow) guard keeps both effects, because the other owner's rules can
//! depend on them.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use haltgate_decision::facts::Mode;
use haltgate_decision::policy::{Hits, Matched, Prerequisite, Rule};
use haltgate_decision::session_labels::{Findings, Inconclusive};
use haltgate_decision::tool_catalog::Tool;
use haltgate_decision::{Keyword, Labels, NanoUsd, Reason, Signals, Timestamp};

use crate::command::{Inspected, Params, PreExec};
use crate::guard::applicable_guards::GuardPath;
use crate::guard::evidence::Sources;
use crate::guard::levels::Risk;
use crate::guard::model_cost::ModelCost;
use crate::guard::{agent_text, answers};
use crate::row::answer::Offer;
use crate::row::{Fault, Guard, Read as _, Rows, Session};
use crate::session_tree;

/// Iterates over the guards whose catalogs the guards in `mode` see, from the ceiling down.
pub fn visible_guards(path: &GuardPath, mode: Mode) -> impl Iterator<Item = (usize, &Guard)> {
    path.guards()
        .iter()
        .enumerate()
        .filter(move |(_, (_, guard))| mode == Mode::Observe || guard.is_configured())
        .map(|(index, (_, guard))| (index, &**guard))
}

/// Returns the cost that rules see as `estimate`. For a model call, it is the most that the call
/// can cost.
pub fn estimated_cost(path: &GuardPath, call: &PreExec) -> NanoUsd {
    match &call.model_call {
        Some(model_call) => ModelCost::new(path, call, model_call).cost(model_call.max_output_tokens),
        None => path.price(&call.tool, call.estimate),
    }
}

/// Returns whether the call's rule results were computed for exactly this guard path. It is always
/// true if the path has nothing to evaluate.
pub(crate) fn is_evaluated(path: &GuardPath, call: &PreExec) -> bool {
    let facts = call
        .rules
        .as_ref()
        .filter(|facts| facts.policy_digest == path.digest());
    let results = if path.requires_inspection() {
        facts.and_then(|facts| Some(facts.inspected.as_ref()?.hits.len()))
    } else if path.has_rules() {
        facts.map(|facts| facts.matched.len())
    } else {
        return true;
    };
    results == Some(path.guards().len())
}

/// Returns a session's labels together with those of its ancestors and those that are retained on
/// its agent.
pub fn labels(rows: &(impl Rows + ?Sized), session: &Session, now: Timestamp) -> Result<Labels, Fault> {
    let mut labels = session.labels.clone().unwrap_or_default();
    for ancestor in session_tree::ancestors(rows, session)? {
        labels.merge(&ancestor.row.labels.unwrap_or_default());
    }
    let agent = rows.scope_state(&session.agent_scope())?;
    if let Some(mut retained) = agent.and_then(|state| state.labels) {
        retained.expire(now);
        labels.merge(&retained.labels);
    }
    Ok(labels)
}

/// The result of both phases of policy rule evaluation.
#[derive(Debug, Clone, Default)]
pub struct RuleEvaluation {
    /// The call's signals and the session's labels, including the labels that the tool adds.
    pub findings: Findings,
    /// The sum of the risk points of the matching rules.
    pub points: u32,
    /// The highest risk level of the tool, the matching rules and the points.
    pub level: u32,
    /// The risk according to the enforced guards.
    pub risk: Risk,
    /// The risk according to all guards, including those in observe mode.
    pub(crate) observed_risk: Risk,
    /// The sources of the evidence in the call's proposal.
    pub(crate) sources: Sources,
    /// The version of the inspectors.
    pub(crate) inspectors: u32,
    /// The matching rules of each guard, outermost first.
    pub(crate) hits: Vec<Hits>,
    /// The effects of each guard's matching rules, such as a denial, in the same order.
    pub matched: Vec<Matched>,
    /// The labels that the matching rules add.
    pub(crate) rule_labels: BTreeSet<Keyword>,
    /// The labels that are added only if the call is allowed.
    pub labels_if_allowed: BTreeSet<Keyword>,
    /// The modes (enforce or observe) of the guards that do not allow the tool's type.
    pub type_refused: BTreeSet<Mode>,
    /// The modes (enforce or observe) of the guards that do not allow the tool's operation.
    pub operation_refused: BTreeSet<Mode>,
    /// The subjects of the remembered answers that removed questions.
    pub(crate) remembered: Vec<String>,
    /// What an approver would have to remember so that no rule requires approval.
    pub(crate) offer: Option<Box<Offer>>,
}

impl RuleEvaluation {
    /// Runs the second phase. The call's rule results must have been computed for this guard path.
    pub fn new(
        rows: &(impl Rows + ?Sized),
        path: &GuardPath,
        session: &Session,
        call: &PreExec,
        now: Timestamp,
    ) -> Result<Self, Fault> {
        let mut evaluation = Self::default();
        if let Some(proposal) = &call.proposal {
            evaluation.sources = Sources::verify(rows, session.ancestors(), call, proposal)?;
        }
        let Some(facts) = &call.rules else {
            return Ok(evaluation);
        };
        if let Some(inspected) = facts.inspected.as_ref().filter(|_| path.requires_inspection()) {
            evaluation.findings.labels = labels(rows, session, now)?;
            let has_succeeded = |wanted: &Prerequisite| session.has_succeeded(wanted, now);
            let Some(rememberable) = inspected.rememberable.as_ref().filter(|_| path.permits_answers())
            else {
                evaluation.evaluate_content(path, call, inspected, has_succeeded);
                return Ok(evaluation);
            };
            let offer = answers::missing_subjects(rows, session, call, &rememberable.offer, now)?;
            let mut inspected = inspected.clone();
            if offer.subjects.is_empty() {
                inspected.hits = rememberable.remove_from(&inspected.hits);
                evaluation.remembered = rememberable.offer.subjects.iter().cloned().collect();
            }
            evaluation.evaluate_content(path, call, &inspected, has_succeeded);
            let offer_suffices =
                answers::needs_no_approval(path, call, &rememberable.remove_from(&evaluation.hits));
            evaluation.offer = (offer_suffices && !offer.subjects.is_empty()).then(|| Box::new(offer));
        } else if path.has_rules() {
            evaluation.matched.clone_from(&facts.matched);
        }
        Ok(evaluation)
    }

    /// Runs the second phase for a recorded call, whose state comes from the audit log.
    pub fn replay(
        path: &GuardPath,
        call: &PreExec,
        inspected: &Inspected,
        sources: Sources,
        labels: Labels,
        session: &Session,
        now: Timestamp,
    ) -> Self {
        let mut evaluation = Self {
            sources,
            ..Self::default()
        };
        evaluation.findings.labels = labels;
        evaluation.evaluate_content(path, call, inspected, |wanted| session.has_succeeded(wanted, now));
        evaluation
    }

    /// Applies the conditions on the tool's catalog entries and on labels to the first phase's
    /// results.
    fn evaluate_content(
        &mut self,
        path: &GuardPath,
        call: &PreExec,
        inspected: &Inspected,
        has_succeeded: impl Fn(&Prerequisite) -> bool,
    ) {
        (self.inspectors, self.findings.signals) = (inspected.version, inspected.signals);
        let enforced_tool = self.describe_tool(path, Mode::Enforce, call);
        let observed_tool = path
            .observed()
            .map(|_| self.describe_tool(path, Mode::Observe, call));
        let observed_tool = observed_tool.as_ref().unwrap_or(&enforced_tool);
        let tested_labels = LazyCell::new(|| {
            let rules = path.enforced().flat_map(|(_, guard)| &guard.rules);
            BTreeSet::from_iter(rules.flat_map(Rule::required_labels))
        });
        let may_add = |mode: Mode, label: &Keyword| mode == Mode::Enforce || !tested_labels.contains(label);
        for label in &observed_tool.adds_labels {
            if enforced_tool.adds_labels.contains(label) || may_add(Mode::Observe, label) {
                self.findings.labels.add(label);
                self.labels_if_allowed.insert(label.clone());
            }
        }
        for ((_, guard), hits) in path.guards().iter().zip(&inspected.hits) {
            let tool = match guard.mode {
                Mode::Enforce => &enforced_tool,
                Mode::Observe | Mode::Shadow => observed_tool,
            };
            let added_labels = |rule: &Rule| -> Vec<Keyword> {
                let labels = rule.labels.iter().flatten();
                labels
                    .filter(|label| guard.is_suspended() || may_add(guard.mode, label))
                    .cloned()
                    .collect()
            };
            let proposal = self.sources.proposal_metrics(guard, call);
            let hits = hits.filter_by_state(
                &guard.rules,
                tool,
                &self.findings.labels,
                proposal,
                &has_succeeded,
            );
            for rule in hits.matching_rules(&guard.rules) {
                self.rule_labels.extend(added_labels(rule));
            }
            // In observe mode, a call runs even if a rule could not be evaluated. Add that rule's
            // labels as a precaution.
            self.labels_if_allowed
                .extend(hits.unevaluable_rules(&guard.rules).flat_map(added_labels));
            let has_params = matches!(call.params, Params::Inspectable | Params::Opaque);
            self.matched.push(hits.effects(&guard.rules, has_params));
            self.hits.push(hits);
        }
        self.risk = Risk::assess(
            path,
            Mode::Enforce,
            enforced_tool.level,
            &self.hits,
            &self.sources,
        );
        self.observed_risk = match path.observed() {
            Some(_) => Risk::assess(
                path,
                Mode::Observe,
                observed_tool.level,
                &self.hits,
                &self.sources,
            ),
            None => self.risk,
        };
        (self.points, self.level) = (self.observed_risk.points, self.observed_risk.level);
    }

    /// Merges the catalog entries that the guards in `mode` see, and checks the tool's types and
    /// operations against those guards.
    fn describe_tool<'p>(&mut self, path: &'p GuardPath, mode: Mode, call: &'p PreExec) -> Tool<'p> {
        let mut tool = Tool::default();
        if call.model_call.is_some() {
            return tool;
        }
        for (depth, (_, guard)) in visible_guards(path, mode).enumerate() {
            let before = (tool.types.len(), tool.operations.len());
            tool.merge(guard.tools.as_ref(), &call.tool);
            // If this catalog gave the tool a new type or operation, the outer guards must allow
            // that too.
            let has_changed = before != (tool.types.len(), tool.operations.len());
            let outer = visible_guards(path, mode).take(if has_changed { depth } else { 0 });
            for guard in outer.map(|(_, outer)| outer).chain([guard]) {
                if guard.mode == mode {
                    self.check_tool_type(guard, &tool);
                }
            }
        }
        // The proposal is added after the checks above, so that its type cannot permit an operation.
        if let Some(proposal) = &call.proposal {
            tool.types.extend(&proposal.call_type);
            tool.blast_radius = tool.blast_radius.max(proposal.blast_radius);
            tool.irreversible |= proposal.irreversible;
            for (_, guard) in path.guards().iter().filter(|(_, guard)| guard.mode == mode) {
                self.check_tool_type(guard, &tool);
            }
        }
        tool
    }

    fn check_tool_type(&mut self, guard: &Guard, tool: &Tool<'_>) {
        if let Some(allowed) = &guard.allowed_types
            && !tool.types.iter().all(|tool_type| allowed.contains(tool_type))
        {
            self.type_refused.insert(guard.mode);
        }
        if let Some(types) = &guard.types
            && !tool.operations_allowed(types)
        {
            self.operation_refused.insert(guard.mode);
        }
    }

    /// Returns what an approver sees: all signals and labels, and the deciding rule's message.
    pub(crate) fn approver_findings(&self, path: &GuardPath, reason: &Reason) -> Findings {
        // A level takes precedence as the reason, but the message of a matching rule is still useful.
        let rule = self
            .matched
            .iter()
            .find_map(|matched| matched.approval_rule.as_ref());
        let rule = rule
            .filter(|_| matches!(reason, Reason::Level(_)))
            .map(|id| Reason::Policy(id.to_string()));
        let reason = rule.as_ref().unwrap_or(reason);
        let message = self
            .tested_findings(path, reason)
            .and_then(|findings| findings.message);
        let deciding = match reason {
            Reason::Policy(id) => self.deciding_guard(path, id).map(|(index, ..)| index),
            _ => None,
        };
        Findings {
            message: agent_text::attribute(path, deciding, message, &self.findings.labels),
            ..self.findings.clone()
        }
    }

    /// Returns what the agent learns about the deciding policy rule: its message, and the signals
    /// and labels that it tested. The result is `None` if there are no such findings.
    pub(crate) fn tested_findings(&self, path: &GuardPath, reason: &Reason) -> Option<Findings> {
        let Reason::Policy(id) = reason else { return None };
        let (index, guard, matched) = self.deciding_guard(path, id)?;
        let Some(rule) = guard.rules.iter().find(|rule| rule.id.as_str() == id) else {
            // The reason is `policy:error`, whose ID is reserved and belongs to no rule.
            return Some(Findings {
                inconclusive: Some(Inconclusive::Unevaluable(matched.unevaluable_rule.clone()?)),
                ..Findings::default()
            });
        };
        let hits = self.hits.get(index).copied().unwrap_or_default();
        let is_unresolved = hits
            .unresolved_rules(&guard.rules)
            .any(|other| other.id == rule.id);
        let counted = |label: &Keyword| (label.clone(), self.findings.labels.count(label));
        Findings {
            signals: match is_unresolved {
                true => self.findings.signals & Signals::UNRESOLVED,
                false => rule.matching_signals(self.findings.signals),
            },
            labels: Labels(rule.required_labels().map(counted).collect()),
            message: rule.message.clone(),
            inconclusive: is_unresolved.then(|| Inconclusive::Unresolved(rule.id.clone())),
        }
        .if_any()
    }

    /// Returns the position, the guard and the rule results of the guard whose rule `id` decided
    /// the verdict. Several guards can have a rule with that ID. A denial that trips the circuit
    /// breaker then takes precedence, followed by any other denial and by an approval request.
    fn deciding_guard<'e>(
        &'e self,
        path: &'e GuardPath,
        id: &str,
    ) -> Option<(usize, &'e Guard, &'e Matched)> {
        let precedence = |matched: &Matched| match (&matched.denied, &matched.approval_rule) {
            (Some(denied), _) if denied.rule.as_str() == id => Some(u8::from(!denied.trips)),
            (_, Some(rule)) if rule.as_str() == id => Some(2),
            _ => None,
        };
        let results = path.guards().iter().zip(&self.matched).enumerate();
        results
            .map(|(index, ((_, guard), matched))| (index, &**guard, matched))
            .filter(|(_, guard, matched)| guard.mode == Mode::Enforce && precedence(matched).is_some())
            .min_by_key(|(_, _, matched)| precedence(matched))
    }
}
