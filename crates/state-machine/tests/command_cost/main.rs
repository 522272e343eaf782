//! Checks that a tenant cannot make a command expensive. The tests count the bytes of the rows that
//! a command reads and writes. `make bench SUITE=commands` runs the search, which measures time.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a panic fails the test and reports its location"
)]

mod commands;
mod inputs;
mod limits;
mod search;
mod tenant;
