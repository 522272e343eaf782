//! The counters that the limits of a session or a run are compared with.

use std::collections::BTreeMap;

use haltgate_decision::breaker::session_limits::{RateWindow, Window};
use haltgate_decision::{DurationNs, NanoUsd, Reason, Timestamp, ToolName};

haltgate_decision::stored! {
    /// What a session or a run has used of its limits since they were last [reset](Self::reset).
    #[derive(Default)]
    pub struct Counters {
        /// The allowed calls, which count toward `max_total_calls`.
        0 calls: u64,
        /// The reported input and output tokens, which count toward `max_tokens`.
        1 tokens: u64,
        /// The cost of the settled calls, which counts toward `max_cost`.
        2 cost: NanoUsd,
        /// The log time of the first allowed call, from which `timeout` is measured.
        3 first_call_at: Option<Timestamp>,
        /// The allowed calls within the longest sliding rate window.
        4 rate: RateWindow,
        /// The current call windows by tool and length.
        5 windows: BTreeMap<(ToolName, DurationNs), Window>,
    }
}

impl Counters {
    /// Clears the counter that tripped the circuit breaker for the given reason, if there is one.
    pub(crate) fn reset(&mut self, reason: &Reason) {
        match reason {
            Reason::GlobalLimit => self.calls = 0,
            Reason::TokenCeiling => self.tokens = 0,
            Reason::CostCeiling => self.cost = NanoUsd::ZERO,
            Reason::Timeout => self.first_call_at = None,
            Reason::RateExceeded => self.rate = RateWindow::default(),
            Reason::WindowExceeded => self.windows.clear(),
            _ => {}
        }
    }
}
