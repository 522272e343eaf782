//! What must hold of a cluster, whatever happened to it: a file an invariant (docs/internals/specification.md 19).

mod at_most_once;
mod durability;
mod entry_size;
mod kill_switch;
mod linearizable;
mod money;
mod one_chain;
mod one_state;
mod stopped;
mod time;

pub use at_most_once::{no_nonce_is_allowed_twice, no_plain_call_repeats_itself, retries_agree};
pub use durability::answers_stand_in_the_chain;
pub use entry_size::every_entry_can_travel;
pub use kill_switch::no_allow_after_engage_returned;
pub use linearizable::{nothing_is_stale, reads_are_of_now};
pub use money::{allows_fit_the_limit, nobody_overspent};
pub use one_chain::{OneChain, chain, chain_verifies, verdicts_follow};
pub use one_state::OneState;
pub use stopped::{no_allow_once_latched, no_allow_while_engaged_in_the_chain, no_allow_while_tripped};
pub use time::log_time_is_bounded;
