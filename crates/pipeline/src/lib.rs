//! The request pipeline that the server and the embedded library share.
//!
//! The state machine is deterministic and never sees the parameters of a call. This crate has the
//! steps around it that need neither a network nor a disk:
//!
//! 1. [`request`] parses a message, and adds a quote from the [`prices`] table.
//! 2. [`evaluate`] evaluates the policy rules against the call's parameters ([`argument_rules`]).
//! 3. [`proposal`] associates each command with the type of its reply.
//! 4. [`control`] derives the reasons for which running tools must stop.
//! 5. [`recording`] removes secrets from the arguments that a node records.
//!
//! The server commits each command through Raft. [`MemoryNode`] instead applies it directly to rows
//! in memory. The embedded library and [`OfflineSession`] are built on it.
//!
//! A step belongs here if both need it. Authentication and rate limits belong in `server`, and
//! anything that must hold at a call's log position in `state-machine`.

#![deny(missing_docs)]

pub mod argument_rules;
pub mod control;
pub mod evaluate;
mod memory_node;
mod offline;
pub mod prices;
pub mod proposal;
pub mod recording;
mod rememberable;
pub mod request;
pub mod text_kind;

pub use memory_node::{MemoryNode, Output};
pub use offline::OfflineSession;

/// Returns bytes from the operating system's random number generator.
///
/// # Panics
/// Panics if the generator fails, because unguessable IDs and keys cannot be created without it.
#[expect(clippy::expect_used, reason = "there is no safe fallback")]
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the operating system's random number generator failed");
    bytes
}
