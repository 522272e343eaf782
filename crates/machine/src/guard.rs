//! Combines and evaluates the guards that apply to a session.

pub(crate) mod ancestors;
pub mod applicable_guards;
pub mod evaluate;
