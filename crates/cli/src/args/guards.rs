//! Commands about guards and what they say of calls.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

use super::{Metered, Remote, pair};

#[derive(Debug, Subcommand)]
pub enum Policy {
    /// Says what a call would get: verdict, every reason, the guards above it.
    Check(Box<CheckPolicy>),
    /// Runs a file of calls against a guard's file, without a server. Ends with 1, naming each call that gets another answer.
    Test {
        /// TOML: `[[calls]]` with `tool`, `params`, `verdict` and `reason` (docs/cookbook.md).
        file: PathBuf,
        /// The guard's file; else the one that the file of calls names.
        #[arg(long)]
        guard: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub struct CheckPolicy {
    #[command(flatten)]
    pub remote: Remote,
    /// Of this session.
    #[arg(long, conflicts_with_all = ["agent", "guard"])]
    pub session: Option<String>,
    /// Of a session that `org/ORG/agent/AGENT` would open now.
    #[arg(long)]
    pub agent: Option<String>,
    /// The named guard that it would run under.
    #[arg(long)]
    pub guard: Option<String>,
    #[arg(long)]
    pub tool: String,
    /// Its parameters, a JSON object; left out: only their digest is known.
    #[arg(long)]
    pub params: Option<String>,
    /// The expected cost in dollars; left out: unpriced.
    #[arg(long)]
    pub cost: Option<String>,
    #[command(flatten)]
    pub metered: Metered,
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    pub tag: Vec<(String, String)>,
}

#[derive(Debug, Subcommand)]
pub enum Guard {
    /// Writes the guard of `default`, `org/ORG`, `org/ORG/agent/AGENT` or `org/ORG/guard/GUARD` from a TOML file (keys
    /// as in `[guard]`).
    Put {
        #[command(flatten)]
        remote: Remote,
        /// `default`, `org/ORG`, `org/ORG/agent/AGENT` or `org/ORG/guard/GUARD`.
        scope: String,
        /// The TOML file.
        file: PathBuf,
        #[arg(long, default_value = "", alias = "reason")]
        justification: String,
        /// As `guard bundle sign` prints it for this guard alone.
        #[arg(long, default_value = "")]
        signature: String,
    },
    /// Prints ready-made rules, to be added to a guard's file.
    Preset {
        #[arg(value_enum, required = true)]
        presets: Vec<Preset>,
    },
    /// The catalogue: what tools are.
    #[command(subcommand)]
    Tools(Tools),
    /// Several guards in one step, and signatures over them.
    #[command(subcommand)]
    Bundle(Bundle),
    /// Prints the guard in force as such a file.
    Show {
        #[command(flatten)]
        remote: Remote,
        /// `default`, `org/ORG`, `org/ORG/agent/AGENT` or `org/ORG/guard/GUARD`.
        #[arg(default_value = "default")]
        scope: String,
    },
    /// Lists the guards in reach, with their main limits.
    List {
        #[command(flatten)]
        remote: Remote,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Preset {
    /// A rule for each bad sign.
    Content,
    /// Asks before a session acts on what it has read from outside.
    Flow,
    /// `content`; what nobody can tell is noted.
    Solo,
    /// `content`; what nobody can tell is denied.
    Repo,
    /// `content`; what nobody can tell is asked for.
    Team,
    /// `team` and `flow`; what cannot be undone is asked for.
    Prod,
}

#[derive(Debug, Subcommand)]
pub enum Tools {
    /// Prints a draft of rows from an MCP server's answer to `tools/list`, for a person to check.
    Import {
        file: PathBuf,
        /// What the agent's client puts before each name, such as `mcp__github__`.
        #[arg(long, default_value = "")]
        prefix: String,
    },
}

#[derive(Debug, Subcommand)]
pub enum Bundle {
    /// Writes all of these guards, or none; parents before their children.
    Put {
        #[command(flatten)]
        remote: Remote,
        #[arg(value_name = "SCOPE=FILE", value_parser = pair, required = true)]
        guards: Vec<(String, String)>,
        #[arg(long, default_value = "", alias = "reason")]
        justification: String,
        /// As `sign` prints it.
        #[arg(long, default_value = "")]
        signature: String,
    },
    /// Prints the signature of these guards, without a server. Each file has the `version` that it replaces.
    Sign {
        /// The file that `key` made.
        #[arg(long)]
        with: PathBuf,
        #[arg(value_name = "SCOPE=FILE", value_parser = pair, required = true)]
        guards: Vec<(String, String)>,
    },
    /// Prints the public key for `policy_keys`; makes the secret one where the file is not there.
    Key { file: PathBuf },
}

#[derive(Debug, Args)]
pub struct Check {
    #[arg(value_parser = ["shell", "sql", "path", "url", "mail"])]
    pub kind: String,
    #[arg(allow_hyphen_values = true)]
    pub text: String,
    /// A guard's file: its rules decide, of its first tool that has such an argument. Left out: the preset `team`.
    #[arg(long)]
    pub guard: Option<PathBuf>,
    /// A command, SQL function, folder, host or address that is in order.
    #[arg(long, conflicts_with = "guard")]
    pub known: Vec<String>,
    /// Of SQL: `postgres`, `mysql`, `sqlite` or `mssql`.
    #[arg(long, conflicts_with = "guard")]
    pub dialect: Option<String>,
}
