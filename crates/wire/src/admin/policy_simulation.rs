//! Conversion for `Guards.Simulate`, and the summary of its response that users see.

use std::collections::BTreeMap;

use haltgate_audit::Entry;
use haltgate_state_machine::GuardScope;
use haltgate_state_machine::command::{Principal, PutGuard};
use haltgate_state_machine::policy_sim::{PolicySimulator, Prediction, Undecidable};

use crate::admin::scoped_guard;
use crate::agent::verdict;
use crate::audit_search::{Filter, time_range};
use crate::guard_config::setting_key;
use crate::proto::haltgate::admin::v1 as proto;
use crate::proto::shackle::v1::Verdict;
use crate::request_fingerprint::Fingerprint;
use crate::validate::{ValidationError, reject};

/// The maximum number of examples in a group, which keeps the response within a gRPC message.
const EXAMPLES_MAX: u32 = 1_000;
/// The verdicts in the order of the rows and columns of the matrix.
pub const VERDICTS: [Verdict; 3] = [Verdict::Allow, Verdict::Hitl, Verdict::Deny];

/// Parses a request into the command that would store the candidate, and a filter for its calls.
pub fn request(
    message: &proto::GuardsSimulateRequest,
    caller: Principal,
) -> Result<(PutGuard, Filter), ValidationError> {
    if message.examples > EXAMPLES_MAX {
        return reject("examples", format!("must be at most {EXAMPLES_MAX}"));
    }
    let scope = match message.scope.as_str() {
        "" => caller
            .organization
            .clone()
            .map_or(GuardScope::Default, GuardScope::Organization)
            .to_string(),
        given => given.to_owned(),
    };
    let (scope, mut guard) = scoped_guard(&scope, message.config.as_ref())?;
    guard.version = 0;
    let filter = Filter {
        organization: scope.organization().cloned(),
        agent: match &scope {
            GuardScope::Agent(_, agent) => Some(agent.clone()),
            _ => None,
        },
        ..time_range(message.since_ns, message.until_ns)?
    };
    let request = Fingerprint::new("put_guard").finish("simulate")?;
    Ok((
        PutGuard {
            by: caller,
            scope,
            guard,
            request,
            justification: String::new(),
        },
        filter,
    ))
}

/// Counts the predictions of a simulation.
#[derive(Debug, Default)]
pub struct Tally {
    groups: BTreeMap<(&'static str, Verdict, Verdict), proto::SimulatedCalls>,
    resent_calls: u64,
}

impl Tally {
    /// Counts the prediction for an entry. The first `examples` calls of each group are kept.
    pub fn add(&mut self, entry: &Entry, prediction: &Prediction, examples: u32) {
        let (predicted, reason, undecidable) = match prediction {
            Prediction::Decided(decision) => (verdict(decision.verdict), Some(&decision.reason), ""),
            Prediction::Undecidable(cause) => (Verdict::Unspecified, None, cause.as_str()),
            Prediction::Resent => {
                self.resent_calls += 1;
                return;
            }
        };
        let recorded = entry.verdict.map_or(Verdict::Unspecified, verdict);
        let group = self
            .groups
            .entry((undecidable, recorded, predicted))
            .or_insert_with(|| proto::SimulatedCalls {
                recorded: recorded.into(),
                predicted: predicted.into(),
                undecidable: undecidable.to_owned(),
                ..Default::default()
            });
        group.calls += 1;
        if group.calls <= u64::from(examples) {
            group.examples.push(proto::SimulatedCall {
                sequence: entry.sequence,
                agent_id: entry.agent_id.clone(),
                tool_name: entry.tool_name.clone(),
                recorded_reason: entry.reason.clone(),
                predicted_reason: reason.map_or(String::new(), |reason| reason.code().into_owned()),
            });
        }
    }

    /// Builds the response. `truncation` explains why some calls were not examined.
    pub fn response(
        self,
        put: &PutGuard,
        simulator: &PolicySimulator,
        truncation: Option<&str>,
    ) -> proto::GuardsSimulateResponse {
        let mut warnings = Vec::from_iter(truncation.map(str::to_owned));
        let keys = Vec::from_iter(
            simulator
                .indirect_changes
                .iter()
                .map(|setting| setting_key(&put.guard, setting)),
        );
        if !keys.is_empty() {
            warnings.push(format!(
                "The predictions do not include the effects of changing {}, because each call is \
                 evaluated with the balances and the session state that it really had.",
                keys.join(", ")
            ));
        }
        if simulator.changes_labels {
            let text = "The candidate changes how labels are added. Each call is evaluated with the labels that its \
                        session really had, so rules on labels can match other calls than shown.";
            warnings.push(text.to_owned());
        }
        if put.guard.mode == haltgate_decision::facts::Mode::Observe {
            warnings.push(
                "The candidate is in observe mode, so it stops no calls. Remove `mode` to see its effect."
                    .to_owned(),
            );
        }
        proto::GuardsSimulateResponse {
            scope: put.scope.to_string(),
            groups: self.groups.into_values().collect(),
            resent_calls: self.resent_calls,
            warnings,
            truncated: truncation.is_some(),
        }
    }
}

impl proto::GuardsSimulateResponse {
    /// Returns the number of calls in the groups that `select` accepts.
    pub fn count(&self, select: impl Fn(&proto::SimulatedCalls) -> bool) -> u64 {
        self.groups
            .iter()
            .filter(|group| select(group))
            .map(|group| group.calls)
            .sum()
    }

    /// Returns one row of the matrix: the calls for each of [`VERDICTS`], then the undecidable ones.
    pub fn row(&self, recorded: Verdict) -> [u64; 4] {
        [Verdict::Allow, Verdict::Hitl, Verdict::Deny, Verdict::Unspecified].map(|predicted| {
            self.count(|group| (group.recorded(), group.predicted()) == (recorded, predicted))
        })
    }

    /// Iterates over the causes of undecidable calls, each with its count and its explanation.
    pub fn causes(&self) -> impl Iterator<Item = (&'static str, u64, &'static str)> {
        Undecidable::ALL.iter().filter_map(|cause| {
            let calls = self.count(|group| group.undecidable == cause.as_str());
            (calls > 0).then_some((cause.as_str(), calls, explanation(*cause)))
        })
    }
}

impl proto::SimulatedCalls {
    /// Returns whether the calls would get another verdict.
    pub fn is_changed(&self) -> bool {
        self.undecidable.is_empty() && self.recorded != self.predicted
    }
}

const fn explanation(cause: Undecidable) -> &'static str {
    match cause {
        Undecidable::Arguments => {
            "A rule reads arguments, tags or labels that were redacted or not recorded. The setting record_arguments selects the recorded calls."
        }
        Undecidable::Balances => {
            "The candidate changes the cost or the accounts of the call, and the balances of shared budgets were not recorded."
        }
        Undecidable::LoopState => {
            "The candidate changes loop detection, and the verdict depends on the results of earlier calls, which were not recorded."
        }
        Undecidable::History => {
            "The available audit entries do not show the guards or the earlier state of the session."
        }
        Undecidable::Random => "The candidate denies such calls at random.",
        Undecidable::Unsupported => {
            "The candidate has another parent, or the call or its guards use a feature that cannot be simulated."
        }
    }
}
