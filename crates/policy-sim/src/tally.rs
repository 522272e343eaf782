//! Summarizes the predictions of a simulation as the response to `Guards.Simulate`.

use std::collections::BTreeMap;

use haltgate_audit::Entry;
use haltgate_conversions::guard_config::setting_key;
use haltgate_protocol::agent::verdict;
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_protocol::proto::shackle::v1::Verdict;
use haltgate_state_machine::command::PutGuard;

use crate::{PolicySimulator, Prediction};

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
        if put.guard.mode != haltgate_decision::facts::Mode::Enforce {
            warnings.push(
                "The candidate is in observe mode or shadow mode, so it stops no calls. Remove `mode` to see its effect."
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
