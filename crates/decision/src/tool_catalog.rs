//! The tool catalog, in which operators describe the tools that agents call.
//!
//! A catalog entry ([`ToolFact`]) states which side effects a tool has, which labels it adds to a
//! session, and which of its arguments are inspected. Several entries in several guards can match
//! the same tool. They are merged into a [`Tool`] in such a way that a further entry never removes
//! a restriction.
//!
//! Each guard can have a catalog. An inspector analyzes one kind of argument, and reports it as
//! *unresolved* if the analysis is inconclusive.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};

use crate::value::id::{Keyword, ToolName};
use crate::value::wildcard_pattern::{Pattern, ToolPattern};

/// The tag in which the MCP proxy sends the digest of a tool's server and pinned definition.
pub const MCP_DEFINITION_TAG: &str = "mcpDefinition";
/// The maximum number of entries in one guard's catalog.
pub const CATALOG_ENTRIES_MAX: usize = 256;
/// The maximum number of patterns in the allowlist of one inspection.
pub const ALLOWLIST_MAX: usize = 1024;
/// The maximum `level` of a tool or a policy rule.
pub const LEVEL_MAX: u32 = 16;
/// The start of the pattern of a *default entry*, which guesses the arguments of MCP tools from
/// their names. It skips an argument that an earlier entry of the same catalog inspects, because
/// the guess would otherwise contradict that entry's allowlist or dialect.
const DEFAULT_ENTRY_PREFIX: &str = "MCP.";
/// The number of arguments that default entries can skip, which limits the cost of comparing them.
const DESCRIBED_ARGUMENTS_MAX: usize = 16;

crate::string_enum! {
    /// A class of side effect that a tool can have.
    pub enum Sink {
        /// The tool sends data to an external system.
        0 Egress "egress",
        /// The tool creates or modifies data.
        1 Write "write",
        /// The tool deletes data or resources.
        2 Destroy "destroy",
        /// The tool spends money.
        3 Spend "spend",
    }

    /// How much damage a wrong call to a tool can cause, in increasing order.
    pub enum BlastRadius {
        /// The lowest rating.
        0 Isolated "isolated",
        /// More than `Isolated`.
        1 Limited "limited",
        /// More than `Limited`.
        2 Significant "significant",
        /// The highest rating.
        3 Critical "critical",
    }

    /// The kind of content in an argument, which selects the inspector.
    pub enum Kind {
        /// A shell command line.
        0 Shell "shell",
        /// One or more SQL statements.
        1 Sql "sql",
        /// A file system path.
        2 Path "path",
        /// A URL.
        3 Url "url",
        /// One or more email recipients.
        4 Mail "mail",
    }

    /// The syntax variant that an inspector assumes.
    pub enum Dialect {
        /// No particular dialect. Syntax whose meaning depends on the dialect is unresolved.
        0 Generic "generic",
        /// PostgreSQL.
        1 Postgres "postgres",
        /// MySQL.
        2 Mysql "mysql",
        /// SQLite.
        3 Sqlite "sqlite",
        /// Microsoft SQL Server.
        4 Mssql "mssql",
        /// For shell commands: a list is one program followed by its arguments.
        5 Argv "argv",
        /// For paths: the tool does not expand variables, wildcards or escape sequences.
        6 Literal "literal",
        /// For paths: the argument is a patch, and the files that it changes are inspected.
        7 Patch "patch",
        /// Google BigQuery.
        8 Bigquery "bigquery",
        /// Snowflake.
        9 Snowflake "snowflake",
        /// For shell commands: PowerShell or `cmd.exe`. Such a command is always unresolved.
        10 Windows "windows",
    }

    /// What a tool or a command does with a file.
    pub enum Access {
        /// It reads the file or lists the directory.
        0 Read "read",
        /// It creates or modifies the file.
        1 Write "write",
        /// It deletes or moves the file, or the directory with everything in it.
        2 Delete "delete",
        /// It reads the file, or every file below the directory.
        3 Search "search",
    }
}

crate::stored! {
    /// A catalog entry, which describes all tools whose name matches a pattern.
    pub struct ToolFact {
        /// The tools that the entry describes.
        0 tool: ToolPattern,
        /// The tool's type, which a guard can restrict with `allowed_types`.
        1 tool_type: Option<Keyword>,
        /// The operation that the tool performs, which a guard can restrict with `types`.
        2 operation: Option<Keyword>,
        /// The key path of the argument that names what the tool acts on, or empty if none does.
        3 target: Vec<String>,
        /// The labels that an allowed call adds to its session.
        4 adds_labels: Vec<Keyword>,
        /// The tool's side effects.
        5 sinks: Vec<Sink>,
        /// How much damage a wrong call can cause.
        6 blast_radius: Option<BlastRadius>,
        /// Whether the tool's effects are impossible to undo.
        7 irreversible: bool,
        /// A risk level from 0 to [`LEVEL_MAX`]. No call of the tool has a lower level.
        8 level: u32,
        /// The arguments to inspect.
        9 inspect: Vec<Inspect>,
        /// Whether the tool only reads, so that an unknown outcome does not affect it.
        10 read_only: bool,
    }

    /// An instruction to inspect one argument.
    pub struct Inspect {
        /// The key path of the argument. If the path crosses a list, every item is inspected.
        0 path: Vec<String>,
        /// The inspector to use.
        1 kind: Kind,
        /// The allowlist of commands, SQL functions, directories, hosts or email addresses.
        2 allowlist: Vec<Pattern>,
        /// The syntax variant of the argument.
        3 dialect: Dialect,
        /// Whether a call may omit the argument without being reported as unresolved.
        4 optional: bool,
        /// For paths: what the tool does with the file.
        5 access: Access,
        /// The key path of an argument that overrides the working directory, or empty if none does.
        6 cwd: Vec<String>,
        /// Other key paths at which the argument can appear. Every one that is present is
        /// inspected, and the argument is missing only if none is.
        7 alternatives: Vec<Vec<String>>,
    }

    /// A tool type and the operations that tools of this type may perform.
    pub struct DecisionType {
        /// The name of the type.
        0 name: Keyword,
        /// The allowed operations.
        1 operations: Vec<Keyword>,
    }
}

impl Inspect {
    /// Creates an inspection of a required argument, with no allowlist and the generic dialect. A
    /// path is assumed to be written.
    pub fn new(path: Vec<String>, kind: Kind) -> Self {
        Self {
            path,
            kind,
            allowlist: Vec::new(),
            dialect: Dialect::Generic,
            optional: false,
            access: Access::Write,
            cwd: Vec::new(),
            alternatives: Vec::new(),
        }
    }

    /// Returns every key path at which the argument can appear.
    pub fn key_paths(&self) -> impl Iterator<Item = &Vec<String>> {
        std::iter::once(&self.path).chain(&self.alternatives)
    }

    /// Returns this inspection without the `excluded` key paths, or `None` if it has no others.
    fn without(&self, excluded: &[&Vec<String>]) -> Option<Cow<'_, Self>> {
        if !self.key_paths().any(|path| excluded.contains(&path)) {
            return Some(Cow::Borrowed(self));
        }
        let mut remaining = self.key_paths().filter(|path| !excluded.contains(path)).cloned();
        Some(Cow::Owned(Self {
            path: remaining.next()?,
            alternatives: remaining.collect(),
            ..self.clone()
        }))
    }
}

impl ToolFact {
    /// Creates an entry that lists the matching tools without describing them.
    pub fn new(tool: ToolPattern) -> Self {
        Self {
            tool,
            tool_type: None,
            operation: None,
            target: Vec::new(),
            adds_labels: Vec::new(),
            sinks: Vec::new(),
            blast_radius: None,
            irreversible: false,
            level: 0,
            inspect: Vec::new(),
            read_only: false,
        }
    }
}

/// The catalog of one guard.
///
/// Clones share the entries, because the guards that apply to a session are merged for every call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Catalog(pub Arc<[ToolFact]>);

impl<C> Encode<C> for Catalog {
    fn encode<W: encode::Write>(
        &self,
        e: &mut Encoder<W>,
        ctx: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        (*self.0).encode(e, ctx)
    }
}

impl<'b, C> Decode<'b, C> for Catalog {
    fn decode(d: &mut Decoder<'b>, ctx: &mut C) -> Result<Self, decode::Error> {
        Vec::decode(d, ctx).map(|entries| Self(entries.into()))
    }
}

/// The merged description of one tool, from all catalog entries that match it.
#[derive(Debug, Default)]
pub struct Tool<'c> {
    /// The number of matching entries.
    pub entry_count: usize,
    /// Whether an entry matches the tool's name case-sensitively.
    pub is_listed: bool,
    /// The union of the entries' types.
    pub types: BTreeSet<&'c Keyword>,
    /// The union of the entries' operations.
    pub operations: BTreeSet<&'c Keyword>,
    /// The key path of the target argument, from the first entry that has one.
    pub target: Option<&'c [String]>,
    /// The union of the labels that the entries add to a session.
    pub adds_labels: BTreeSet<Keyword>,
    /// The union of the entries' side effects.
    pub sinks: BTreeSet<Sink>,
    /// The highest blast radius.
    pub blast_radius: Option<BlastRadius>,
    /// Whether any entry marks the tool as irreversible.
    pub irreversible: bool,
    /// The highest risk level.
    pub level: u32,
    /// The inspections of all entries.
    pub inspect: Vec<Cow<'c, Inspect>>,
}

impl<'c> Tool<'c> {
    /// Merges in the entries of `catalog` that match `tool`.
    ///
    /// Matching ignores ASCII case, so a call to `Send` cannot bypass an entry for `send`.
    pub fn merge(&mut self, catalog: Option<&'c Catalog>, tool: &ToolName) {
        let mut described = Vec::new();
        let entries = catalog.into_iter().flat_map(|entries| entries.0.iter());
        for entry in entries.filter(|entry| entry.tool.matches_ignore_case(tool)) {
            self.entry_count += 1;
            self.is_listed |= entry.tool.matches(tool);
            self.types.extend(&entry.tool_type);
            self.operations.extend(&entry.operation);
            self.target = self
                .target
                .or((!entry.target.is_empty()).then_some(&entry.target));
            self.adds_labels.extend(entry.adds_labels.iter().cloned());
            self.sinks.extend(&entry.sinks);
            self.blast_radius = self.blast_radius.max(entry.blast_radius);
            self.irreversible |= entry.irreversible;
            self.level = self.level.max(entry.level);
            if entry.tool.as_str().starts_with(DEFAULT_ENTRY_PREFIX) {
                let remaining = entry
                    .inspect
                    .iter()
                    .filter_map(|inspect| inspect.without(&described));
                self.inspect.extend(remaining);
            } else {
                self.inspect.extend(entry.inspect.iter().map(Cow::Borrowed));
                if entry.tool.matches(tool) {
                    let room = DESCRIBED_ARGUMENTS_MAX - described.len();
                    described.extend(entry.inspect.iter().map(|inspect| &inspect.path).take(room));
                }
            }
        }
    }

    /// Returns whether each of the tool's operations is allowed for at least one of the tool's
    /// types.
    pub fn operations_allowed(&self, tool_types: &[DecisionType]) -> bool {
        let matching_types = tool_types.iter().filter(|entry| self.types.contains(&entry.name));
        self.operations
            .is_subset(&matching_types.flat_map(|entry| &entry.operations).collect())
    }
}
