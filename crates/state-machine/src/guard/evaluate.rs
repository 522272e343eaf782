//! Evaluates the policy rules of a session's guards in two phases.
//!
//! The parameters of a call never enter the Raft log. The node that receives the call therefore
//! runs [`evaluate_arguments`] and puts the results into the command. The state machine then builds
//! a [`RuleEvaluation`], which adds the conditions that depend on replicated state, such as the
//! session's labels.
//!
//! Some guards also need the parameters to be inspected, for example as a shell command or as SQL.
//! An inspection produces signals, which are named findings that rules can test. If no guard needs
//! that, the first phase produces the final results.
//!
//! INVARIANT: a child guard never loosens the rules of its ancestors. Each guard can have a tool
//! catalog, which describes tools, and a child could use its catalog to make a tool look safe. To
//! prevent that, a guard's rules are first evaluated with only its own catalog and those of its
//! ancestors. They are evaluated again as each descendant's catalog is added. A rule applies if it
//! matches in any of these evaluations.
//!
//! The same holds for workspaces. A guard's rules are first evaluated with its own workspace, or
//! else with that of its nearest ancestor, and again with each other workspace of a descendant.
//!
//! INVARIANT: a guard in observe mode never affects an enforced guard. The enforced guards are
//! evaluated without its catalog, and it cannot add a label that one of their rules tests.
//!
//! A guard is a set of limits and policy rules. A session's guard path is the list of all guards
//! that apply to it. The ceiling is the cluster operator's guard, which applies to every session. A
//! guard in observe mode only records what it would deny. A label is a mark on a session that
//! policy rules can test, for example that it has read untrusted data.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use haltgate_decision::facts::Mode;
use haltgate_decision::inspect::{Context, INSPECTORS_VERSION, Inspectors, can_be_workspace};
use haltgate_decision::params::json::Value;
use haltgate_decision::policy::{CallContext, CallInput, Hits, Matched, Prerequisite, Rule};
use haltgate_decision::session_labels::{Findings, Inconclusive};
use haltgate_decision::tool_catalog::Tool;
use haltgate_decision::work_limit::Fuel;
use haltgate_decision::{GuardId, Keyword, Labels, Reason, Signal, Signals, Timestamp};

use crate::command::{Inspected, Params, PreExec, RuleFacts};
use crate::guard::agent_text;
use crate::guard::applicable_guards::GuardPath;
use crate::guard::evidence::Sources;
use crate::guard::levels::Risk;
use crate::guard::model_cost::ModelCost;
use crate::row::guard::PROJECT_DIRECTORY;
use crate::row::{Fault, Guard, Read as _, Rows, Session};
use crate::session_tree;

/// Where a call runs, and what the receiving node protects from it. All paths are absolute.
#[derive(Debug, Clone, Copy, Default)]
pub struct Surroundings<'s> {
    /// The working directory that the call reports.
    pub cwd: Option<&'s str>,
    /// The project directory that the call reports.
    pub project_dir: Option<&'s str>,
    /// The node's own files and directories.
    pub protected_paths: &'s [String],
    /// The node's administrative ports.
    pub protected_ports: &'s [u16],
}

impl Surroundings<'_> {
    /// Returns a guard's workspace roots, with the project directory in place of `.`. A project
    /// directory that is too broad, such as a home directory, is left out.
    fn workspace(&self, roots: &[String]) -> Vec<String> {
        let project_dir = self.project_dir.filter(|directory| can_be_workspace(directory));
        let resolve = |root: &String| match root.as_str() {
            PROJECT_DIRECTORY => project_dir.map(str::to_owned),
            _ => Some(root.clone()),
        };
        roots.iter().filter_map(resolve).collect()
    }
}

/// Runs the first phase, which evaluates the rules' conditions on the call. Returns `None` if no
/// guard on the path has rules or a tool catalog.
pub fn evaluate_arguments(
    path: &GuardPath,
    session: &Session,
    call: &PreExec,
    (tags, params): (&BTreeMap<String, String>, Option<&Value<'_>>),
    surroundings: Surroundings<'_>,
    inspectors: &mut Inspectors,
) -> Option<RuleFacts> {
    let input = CallInput {
        tool: &call.tool,
        tags,
        params,
    };
    let mut facts = RuleFacts {
        policy_digest: path.digest(),
        matched: Vec::new(),
        inspected: None,
        amounts: None,
    };
    if path.requires_inspection() {
        let context = CallContext {
            model: call.model.as_deref().unwrap_or_default(),
            model_aliases: Some(&call.model_aliases),
            estimate: match &call.model_call {
                Some(model_call) => ModelCost::new(path, call, model_call).cost(model_call.max_output_tokens),
                None => path.price(&call.tool, call.estimate),
            },
            agent: session.agent.as_str(),
            organization: session.organization.as_str(),
            guard: session.guard.as_ref().map_or("", GuardId::as_str),
            ..CallContext::default()
        };
        facts.inspected = Some(inspect(path, (&input, surroundings), context, inspectors));
    } else if path.has_rules() {
        facts.matched = vec![Matched::default(); path.guards().len()];
        for mode in [Mode::Enforce, Mode::Observe] {
            let mut fuel = Fuel::for_params(params);
            for (index, guard) in path.top_down().filter(|(_, guard)| guard.mode == mode) {
                if let Some(matched) = facts.matched.get_mut(index) {
                    let hits = Hits::evaluate_call(&guard.rules, &input, &CallContext::default(), &mut fuel);
                    *matched = hits.effects(&guard.rules, params.is_some());
                }
            }
        }
    } else {
        return None;
    }
    Some(facts)
}

/// Inspects the parameters and evaluates each guard's rules.
fn inspect<'p>(
    path: &'p GuardPath,
    call: (&CallInput<'_>, Surroundings<'_>),
    context: CallContext<'p>,
    inspectors: &mut Inspectors,
) -> Inspected {
    let mut inspected = Inspected {
        version: INSPECTORS_VERSION,
        signals: Signals::NONE,
        hits: vec![Hits::default(); path.guards().len()],
    };
    let mut signals = inspect_in_mode(path, Mode::Enforce, call, context, inspectors, &mut inspected);
    if path.observed().is_some() {
        signals = inspect_in_mode(path, Mode::Observe, call, context, inspectors, &mut inspected);
    }
    inspected.signals |= signals;
    inspected
}

/// Iterates over the guards whose catalogs the guards in `mode` see, from the ceiling down.
fn visible_guards(path: &GuardPath, mode: Mode) -> impl Iterator<Item = (usize, &Guard)> {
    path.top_down()
        .filter(move |(_, guard)| mode == Mode::Observe || guard.mode == Mode::Enforce)
}

/// Evaluates the rules of the guards in `mode`, and returns the call's signals. It adds the
/// matching rules to `inspected`, together with the signals that made them match, in case a later
/// inspection no longer reports those.
///
/// The work per call is limited by a step budget, called fuel. Guards are evaluated from the
/// outermost inward, so that a descendant cannot use up the fuel that its ancestors need.
fn inspect_in_mode<'p>(
    path: &'p GuardPath,
    mode: Mode,
    (input, surroundings): (&CallInput<'_>, Surroundings<'_>),
    mut context: CallContext<'p>,
    inspectors: &mut Inspectors,
    inspected: &mut Inspected,
) -> Signals {
    // `tool` accumulates what the catalogs so far say about the tool. `inspected_catalog_rows` is
    // the number of catalog entries that it had at the last inspection, and `completed` is the
    // number of its inspections that have run with the current workspace.
    let (mut tool, mut inspected_catalog_rows) = (Tool::default(), None);
    let (mut workspace, mut completed) = (Vec::new(), 0);
    let mut inspection = input.params.map(|params| inspectors.begin(params));
    context.is_partial = inspection
        .as_ref()
        .is_some_and(|inspection| inspection.is_partial);
    let (mut fuel, mut needs_inspection) = (Fuel::for_params(input.params), false);
    // For each guard so far that is in `mode`, this has the guard and whether its rules ignore
    // `context`.
    let mut evaluated = BTreeMap::new();
    let mut guards = visible_guards(path, mode).peekable();
    while let Some((index, guard)) = guards.next() {
        tool.merge(guard.tools.as_ref(), input.tool);
        if let Some(roots) = guard
            .workspace
            .as_ref()
            .map(|roots| surroundings.workspace(roots))
            && roots != workspace
        {
            // The findings so far hold only for the previous workspace.
            if completed > 0 {
                drop(inspection);
                inspection = input.params.map(|params| inspectors.begin(params));
            }
            (workspace, completed, inspected_catalog_rows) = (roots, 0, None);
        }
        let ignores_context = guard.rules.iter().all(Rule::is_plain);
        if guard.mode == mode {
            evaluated.insert(index, (guard, ignores_context));
        }
        // The parameters are inspected only once a guard has rules that need the results, or at the
        // last guard. After that, they are inspected again whenever a catalog adds to the tool.
        needs_inspection |= !ignores_context || guards.peek().is_none();
        let previous_context = context;
        if needs_inspection && inspected_catalog_rows.replace(tool.entry_count) != Some(tool.entry_count) {
            let new_inspections = tool.inspect.iter().skip(completed).map(AsRef::as_ref);
            let location = Context {
                workspace: &workspace,
                // An MCP server resolves relative paths against a directory of its own.
                cwd: if input.tool.is_mcp() {
                    Some("")
                } else {
                    surroundings.cwd
                },
                protected_paths: surroundings.protected_paths,
                protected_ports: surroundings.protected_ports,
            };
            context.signals = inspection.as_mut().map_or(Signals::NONE, |inspection| {
                inspection.run(new_inspections, &location)
            });
            completed = tool.inspect.len();
            if !tool.is_listed && !input.tool.is_model_call() {
                context.signals |= Signal::ToolUnlisted;
            }
            context.target = tool.target;
        }
        // Evaluate this guard's rules, and those of its ancestors again if the context has changed.
        for (guard_index, (guard, ignores_context)) in &evaluated {
            if (*guard_index == index || !*ignores_context && context != previous_context)
                && let Some(hits) = inspected.hits.get_mut(*guard_index)
            {
                let new_hits = Hits::evaluate_call(&guard.rules, input, &context, &mut fuel);
                inspected.signals |= new_hits
                    .matching_rules(&guard.rules)
                    .map(|rule| rule.matching_signals(context.signals))
                    .collect::<Signals>();
                if !new_hits.unresolved.is_empty() {
                    inspected.signals |= context.signals & Signals::UNRESOLVED;
                }
                hits.merge(new_hits);
            }
        }
    }
    context.signals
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
    pub(crate) risk: Risk,
    /// The risk according to all guards, including those in observe mode.
    pub(crate) observed_risk: Risk,
    /// The sources of the evidence in the call's proposal.
    pub(crate) sources: Sources,
    /// The version of the inspectors.
    pub(crate) inspectors: u32,
    /// The matching rules of each guard, outermost first.
    pub(crate) hits: Vec<Hits>,
    /// The effects of each guard's matching rules, such as a denial, in the same order.
    pub(crate) matched: Vec<Matched>,
    /// The labels that the matching rules add.
    pub(crate) rule_labels: BTreeSet<Keyword>,
    /// The labels that are added only if the call is allowed.
    pub(crate) labels_if_allowed: BTreeSet<Keyword>,
    /// The modes (enforce or observe) of the guards that do not allow the tool's type.
    pub(crate) type_refused: BTreeSet<Mode>,
    /// The modes (enforce or observe) of the guards that do not allow the tool's operation.
    pub(crate) operation_refused: BTreeSet<Mode>,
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
            evaluation.evaluate_content(path, call, inspected, |wanted| session.has_succeeded(wanted, now));
        } else if path.has_rules() {
            evaluation.matched.clone_from(&facts.matched);
        }
        Ok(evaluation)
    }

    /// Applies the conditions on the tool's catalog entries and on labels to the first phase's
    /// results.
    pub(crate) fn evaluate_content(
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
                Mode::Observe => observed_tool,
            };
            let added_labels = |rule: &Rule| -> Vec<Keyword> {
                let labels = rule.labels.iter().flatten();
                labels
                    .filter(|label| may_add(guard.mode, label))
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
            for (_, guard) in path.top_down().filter(|(_, guard)| guard.mode == mode) {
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
