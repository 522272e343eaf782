//! Connects coding agents, such as Claude Code, to Haltgate.
//!
//! | Module | What it does |
//! |---|---|
//! | [`hook`] | Checks a tool call, or reports its outcome |
//! | [`key_helper`] | Provides the credential for a signed-in user's model calls |
//! | [`run`] | Runs a command behind the LLM proxy, with hooks if it is a coding agent |
//! | [`setup`] | Adds hooks to an agent's settings, or removes them |
//! | [`doctor`] | Finds the problems of the installed hooks |
//!
//! These modules are the same for every agent. The trait in `agent.rs` describes how agents
//! differ, and each agent implements it in one module in `agents/`.
//!
//! Deciding an event belongs in `http-api`, the LLM proxy in `proxy`, and the choice of a cluster
//! in `local-node`. Command-line arguments and the printing of results belong in `cli`.
//!
//! `CONTRIBUTING.md` lists the steps for adding a coding agent.

#![deny(missing_docs)]

mod agent;
mod agents;
mod base_urls;
pub mod doctor;
pub mod hook;
mod installed_hooks;
pub mod key_helper;
mod machine;
mod mcp_servers;
pub mod run;
mod settings;
pub mod setup;

pub use agent::{ApprovalPrompt, BLOCK_STATUS, HookOrigin, HookProblem, RedirectError};
pub use agents::{SupportedAgent, session_id_from_environment};
pub use settings::SettingsError;
pub use settings::file_change::FileChange;
pub use settings::shell::quote;
