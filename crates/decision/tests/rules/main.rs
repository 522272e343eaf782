//! Table-driven tests of `decide`. Each row gives the facts and the expected result.

mod boundaries;
mod observe_mode;
mod precedence;
mod sample;
mod transition;
