//! What must hold of a cluster, whatever happened to it: a file an invariant (docs/internals/specification.md 19).

mod kill_switch;
mod linearizable;
mod money;
mod once;
mod one_chain;
mod one_state;
mod recorded;
mod stopped;
mod time;
mod travels;

pub use kill_switch::no_allow_after_engage_returned;
pub use linearizable::{nothing_is_stale, reads_are_of_now};
pub use money::{allows_fit_the_limit, nobody_overspent};
pub use once::{no_nonce_is_allowed_twice, no_plain_call_repeats_itself, retries_agree};
pub use one_chain::{OneChain, chain, chain_verifies, verdicts_follow};
pub use one_state::OneState;
pub use recorded::answers_stand_in_the_chain;
pub use stopped::{no_allow_once_latched, no_allow_while_engaged_in_the_chain, no_allow_while_tripped};
pub use time::log_time_is_bounded;
pub use travels::every_entry_can_travel;
