//! What the fuzzer runs (README.md here): everything that reads bytes from outside, and what must hold of what it read.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a panic is a finding"
)]

mod arguments;
// The reader of exports is part of a binary.
#[cfg(feature = "node")]
#[path = "../../../crates/cli/src/export.rs"]
pub mod export;
#[cfg(feature = "node")]
mod node;
mod rules;

use decision::catalog::Kind;

/// Panics at a finding; none where the input is refused.
pub type Target = fn(&[u8]) -> Option<()>;

pub const TARGETS: &[(&str, Target)] = &[
    ("shell", |bytes| arguments::inspector(Kind::Shell, bytes)),
    ("sql", |bytes| arguments::inspector(Kind::Sql, bytes)),
    ("path", |bytes| arguments::inspector(Kind::Path, bytes)),
    ("url", |bytes| arguments::inspector(Kind::Url, bytes)),
    ("mail", |bytes| arguments::inspector(Kind::Mail, bytes)),
    ("text", arguments::text),
    ("json", arguments::json),
    ("expr", arguments::expr),
    ("decide", rules::agree),
    #[cfg(feature = "node")]
    ("pre_exec", node::pre_exec),
    #[cfg(feature = "node")]
    ("log_entry", node::log_entry),
    #[cfg(feature = "node")]
    ("command", node::command),
    #[cfg(feature = "node")]
    ("row", node::row),
    #[cfg(feature = "node")]
    ("snapshot", node::snapshot),
    #[cfg(feature = "node")]
    ("export", node::export),
    #[cfg(feature = "node")]
    ("config", node::config),
    #[cfg(feature = "node")]
    ("spiffe", node::spiffe),
    #[cfg(feature = "node")]
    ("checkpoint", node::checkpoint),
    #[cfg(feature = "node")]
    ("order", node::order),
];
