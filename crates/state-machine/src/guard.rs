//! Combines and evaluates the [guards](crate::Guard) that apply to a session.

pub mod agent_text;
pub(crate) mod ancestors;
mod answers;
pub mod applicable_guards;
pub(crate) mod call_steps;
pub mod evaluate;
pub(crate) mod evidence;
pub(crate) mod inheritance;
pub(crate) mod levels;
pub(crate) mod model_cost;
pub mod model_price;
pub mod owners;
pub(crate) mod polling;
pub mod run_limits;
pub mod tree;
pub(crate) mod unresolved;

pub use applicable_guards::shadow;
