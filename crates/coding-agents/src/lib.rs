//! Connects coding agents, such as Claude Code, to Haltgate.
//!
//! | Module | What it does |
//! |---|---|
//! | [`hook`] | Checks a tool call, or reports its outcome |
//! | [`launch_plan`], [`base_urls`] | Point a command at the proxy of `haltgate run`, and add hooks |
//! | [`single_evaluation`] | Decides which tool calls that proxy leaves to a hook |
//! | [`setup`] | Adds hooks to an agent's settings, or removes them |
//! | [`hook_check`] | Finds the problems of the installed hooks |
//!
//! These modules are the same for every agent. The trait in `agent.rs` describes how agents
//! differ, and each agent implements it in one module in `agents/`.
//!
//! The texts of denials belong in `http-api`, the LLM proxy in `proxy`, and the choice of a cluster
//! in `connection`. Command-line arguments and the printing of results belong in `cli`.
//!
//! `CONTRIBUTING.md` lists the steps for adding a coding agent.

#![deny(missing_docs)]

mod agent;
mod agents;
pub mod base_urls;
pub mod hook;
pub mod hook_check;
mod installed_hooks;
pub mod launch_plan;
mod machine;
mod mcp_servers;
mod settings;
pub mod setup;
pub mod single_evaluation;
mod tool_event;

pub use agent::{ApprovalPrompt, BLOCK_STATUS, HookOrigin, HookProblem, RedirectError};
pub use agents::{SupportedAgent, session_id_from_environment};
pub use settings::file_change::FileChange;
pub use settings::shell::quote;
pub use settings::{NODE_CA_VARIABLE, SettingsError};
