//! The summary of a `Guards.Simulate` response that users see.

use crate::proto::haltgate::admin::v1 as proto;
use crate::proto::shackle::v1::Verdict;

/// The verdicts in the order of the rows and columns of the matrix.
pub const VERDICTS: [Verdict; 3] = [Verdict::Allow, Verdict::Hitl, Verdict::Deny];

haltgate_decision::string_enum! {
    /// The reason why a verdict cannot be predicted.
    pub enum Undecidable {
        /// A rule reads arguments or other inputs that were not recorded in full.
        0 Arguments "arguments",
        /// The call would reserve another amount, or other balances would apply.
        1 Balances "balances",
        /// The settings of the repeat or loop detectors differ.
        2 LoopState "loop_state",
        /// The log lacks the session's earlier entries or its guards.
        3 History "history",
        /// The candidate denies calls at random.
        4 Random "random",
        /// The simulator does not support a feature that the call or its guards use.
        5 Unsupported "unsupported",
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
            "A rule reads arguments, tags or labels that were redacted or not recorded. The setting audit.record_arguments selects the recorded calls."
        }
        Undecidable::Balances => {
            "The candidate changes the cost or the balances of the call, and the balances of shared budgets were not recorded."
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
