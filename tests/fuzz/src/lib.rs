//! Fuzz targets for the code that parses untrusted input. Each target feeds bytes to a parser and
//! asserts properties of the result. See README.md in this directory.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a panic is how a fuzz target reports a bug"
)]

mod arguments;
// The export parser belongs to a binary crate, so it is included by path.
#[cfg(feature = "node")]
#[path = "../../../crates/cli/src/export.rs"]
pub mod export;
#[cfg(feature = "node")]
mod node;
mod rules;

use decision::catalog::Kind;

/// A fuzz target. It panics if it finds a bug, and returns `None` if the parser rejects the input.
pub type Target = fn(&[u8]) -> Option<()>;

/// All fuzz targets, by name.
pub const TARGETS: &[(&str, Target)] = &[
    ("shell", |bytes| arguments::inspector(Kind::Shell, bytes)),
    ("sql", |bytes| arguments::inspector(Kind::Sql, bytes)),
    ("path", |bytes| arguments::inspector(Kind::Path, bytes)),
    ("url", |bytes| arguments::inspector(Kind::Url, bytes)),
    ("mail", |bytes| arguments::inspector(Kind::Mail, bytes)),
    ("text", arguments::text),
    ("json", arguments::json),
    ("expr", arguments::expr),
    ("decide", rules::matches_reference),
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
    ("signed_command", node::signed_command),
];
