//! Fuzz targets for the code that parses untrusted input. Each target feeds bytes to a parser and
//! asserts properties of the result. See README.md in this directory.
//!
//! Only targets and their oracles belong here. A test with fixed inputs belongs in the parser's
//! crate.

mod call_parameters;
#[cfg(feature = "node")]
mod node_inputs;
mod reference_rules;

use haltgate_decision::tool_catalog::Kind;

/// A fuzz target. It panics if it finds a bug, and returns `None` if the parser rejects the input.
pub type Target = fn(&[u8]) -> Option<()>;

/// All fuzz targets, by name.
pub const TARGETS: &[(&str, Target)] = &[
    ("shell", |bytes| call_parameters::inspector(Kind::Shell, bytes)),
    ("sql", |bytes| call_parameters::inspector(Kind::Sql, bytes)),
    ("path", |bytes| call_parameters::inspector(Kind::Path, bytes)),
    ("url", |bytes| call_parameters::inspector(Kind::Url, bytes)),
    ("mail", |bytes| call_parameters::inspector(Kind::Mail, bytes)),
    ("text", call_parameters::text),
    ("json", call_parameters::json),
    ("expr", call_parameters::expr),
    ("decide", reference_rules::matches_reference),
    #[cfg(feature = "node")]
    ("pre_exec", node_inputs::pre_exec),
    #[cfg(feature = "node")]
    ("log_entry", node_inputs::log_entry),
    #[cfg(feature = "node")]
    ("command", node_inputs::command),
    #[cfg(feature = "node")]
    ("row", node_inputs::row),
    #[cfg(feature = "node")]
    ("snapshot", node_inputs::snapshot),
    #[cfg(feature = "node")]
    ("export", node_inputs::export),
    #[cfg(feature = "node")]
    ("config", node_inputs::config),
    #[cfg(feature = "node")]
    ("spiffe", node_inputs::spiffe),
    #[cfg(feature = "node")]
    ("checkpoint", node_inputs::checkpoint),
];
