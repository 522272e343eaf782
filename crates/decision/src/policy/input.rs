//! The inputs for evaluating the call conditions of policy rules. These are the conditions that
//! depend only on the tool call itself, and not on the state of its session.

use std::collections::BTreeMap;

use crate::inspector_signal::Signals;
use crate::params::json::Value;
use crate::value::id::ToolName;
use crate::value::model_aliases::ModelAliases;
use crate::value::money::NanoUsd;

/// The tool, tags and arguments of a call.
#[derive(Debug, Clone, Copy)]
pub struct CallInput<'a> {
    /// The tool that is being called.
    pub tool: &'a ToolName,
    /// The tags that the caller attached to the call.
    pub tags: &'a BTreeMap<String, String>,
    /// The arguments, or `None` if the request does not include them.
    pub params: Option<&'a Value<'a>>,
}

/// Additional information about a call. A string is empty if its value is unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CallContext<'a> {
    /// The findings of the argument inspectors, such as `sql.drop_table`.
    pub signals: Signals,
    /// Whether the scan of the arguments was incomplete, so that signals may have been missed.
    pub is_partial: bool,
    /// The key path of the argument that names what the tool acts on.
    pub target: Option<&'a [String]>,
    /// The model that the caller specified.
    pub model: &'a str,
    /// The other names of that model.
    pub model_aliases: Option<&'a ModelAliases>,
    /// The estimated cost from the request, or otherwise the price of the tool.
    pub estimate: NanoUsd,
    /// The ID of the agent.
    pub agent: &'a str,
    /// The session's team.
    pub team: &'a str,
    /// The session's user.
    pub user: &'a str,
    /// The ID of the agent's organization.
    pub organization: &'a str,
    /// The ID of the guard (a set of limits and rules) under which the session registered.
    pub guard: &'a str,
}
