//! Conversion for `Guards.Simulate`, and the summary of its response that users see.

use haltgate_state_machine::GuardScope;
use haltgate_state_machine::Owner;
use haltgate_state_machine::command::{Principal, PutGuard};

use crate::admin::scoped_guard;
use crate::audit_search::{Filter, time_range};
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
            .map_or(GuardScope::Default, |id| {
                GuardScope::Organization(id, Owner::Organization)
            })
            .to_string(),
        given => given.to_owned(),
    };
    let (scope, mut guard) = scoped_guard(&scope, message.config.as_ref(), "")?;
    guard.version = 0;
    let filter = Filter {
        organization: scope.organization().cloned(),
        agent: match &scope {
            GuardScope::Agent(_, agent, _) => Some(agent.clone()),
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
