//! What the first half of a rule looks at.

use std::collections::BTreeMap;

use crate::params::json::Value;
use crate::signal::Signals;
use crate::value::id::ToolName;
use crate::value::money::NanoUsd;

/// A call, where its arguments are.
#[derive(Debug, Clone, Copy)]
pub struct CallInput<'a> {
    pub tool: &'a ToolName,
    pub tags: &'a BTreeMap<String, String>,
    /// The arguments' object; unset where the call came without.
    pub params: Option<&'a Value<'a>>,
}

/// What is known of a call besides. Texts are empty where nothing is said.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CallContext<'a> {
    pub signals: Signals,
    /// Not every string was looked at: a signal that is not there may have been missed.
    pub is_partial: bool,
    /// The keys of the argument that names the target.
    pub target: Option<&'a [String]>,
    pub model: &'a str,
    /// What the call names, else its tool's price.
    pub estimate: NanoUsd,
    pub agent: &'a str,
    pub organization: &'a str,
    /// The guard that the session named.
    pub guard: &'a str,
}
