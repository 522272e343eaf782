//! Table-driven tests of the built-in rules in `decide`. Each row gives the facts (the inputs of a
//! decision) and the expected result.

mod approval_decisions;
mod boundaries;
mod fact_helpers;
mod observe_mode;
mod precedence;
