//! Integration tests of amounts of money and of the RPC table.

mod money;
mod rpcs;
