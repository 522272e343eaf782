//! The invariants that a cluster must maintain under any faults.
//!
//! The labels I1, I2 and so on refer to section 19 of docs/internals/specification.md. Some checks
//! return the number of cases that they examined, so that a test can detect a check that passed
//! vacuously.

mod at_most_once;
mod audit_chain;
mod budget;
mod call_order;
mod durability;
mod entry_size;
mod halts_and_breakers;
mod kill_switch;
mod linearizability;
mod log_time;
mod state_agreement;
mod stopped_runs;
mod unresolved_calls;
mod violation;

pub use at_most_once::{calls_without_id_are_not_resent, no_nonce_is_allowed_twice, retries_agree};
pub use audit_chain::{ChainAgreement, chain, chain_verifies, verdicts_follow_from_facts};
pub use budget::{allows_fit_the_limit, balances_match_the_chain, usage_matches_the_chain};
pub use call_order::no_allow_before_its_prerequisite;
pub use durability::verdicts_are_in_the_chain;
pub use entry_size::entries_fit_in_a_peer_message;
pub use halts_and_breakers::{
    no_allow_after_agent_breaker_trips, no_allow_while_engaged_in_the_chain, no_allow_while_tripped,
};
pub use kill_switch::no_allow_after_engage_returned;
pub use linearizability::{history_is_linearizable, reads_use_current_time};
pub use log_time::log_time_is_bounded;
pub use state_agreement::StateAgreement;
pub use stopped_runs::no_allow_in_a_stopped_run;
pub use unresolved_calls::no_allow_while_unresolved;
pub use violation::Violation;
