//! What a tool is: rows that operators write into guards, and what they come to for one call.

use std::collections::BTreeSet;
use std::sync::Arc;

use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};

use crate::id::{ToolName, Word};
use crate::pattern::{Called, Pattern, ToolPattern};

/// Rows of one guard's catalogue.
pub const TOOL_ROWS_MAX: usize = 256;
/// The highest level of a tool or a rule.
pub const LEVEL_MAX: u32 = 16;

crate::words! {
    /// What a tool can do to the world.
    pub enum Sink {
        0 Egress "egress",
        1 Write "write",
        2 Destroy "destroy",
        3 Spend "spend",
    }

    /// How far a mistake reaches.
    pub enum Radius {
        0 Isolated "isolated",
        1 Limited "limited",
        2 Significant "significant",
        3 Critical "critical",
    }

    /// What an argument is read as.
    pub enum Kind {
        0 Shell "shell",
        1 Sql "sql",
        2 Path "path",
        3 Url "url",
        4 Mail "mail",
    }

    /// Which variety of its kind.
    pub enum Dialect {
        /// What varieties read differently is unresolved.
        0 Generic "generic",
        1 Postgres "postgres",
        2 Mysql "mysql",
        3 Sqlite "sqlite",
        4 Mssql "mssql",
        /// Of shell: a list that is one program and its arguments.
        5 Argv "argv",
    }
}

crate::stored! {
    /// What a guard says of the tools whose name fits.
    pub struct ToolFact {
        0 tool: ToolPattern,
        1 of_type: Option<Word>,
        2 operation: Option<Word>,
        /// The keys of the argument that names what it acts on; empty for none.
        3 target: Vec<String>,
        /// Labels that a call brings into its session.
        4 reads: Vec<Word>,
        5 sinks: Vec<Sink>,
        6 radius: Option<Radius>,
        7 irreversible: bool,
        8 level: u32,
        9 inspect: Vec<Inspect>,
        10 read_only: bool,
    }

    /// Has one argument inspected.
    pub struct Inspect {
        /// Keys from the arguments' object inwards; through every item of a list.
        0 path: Vec<String>,
        1 kind: Kind,
        /// Commands, SQL functions, folders, hosts or addresses that are in order.
        2 known: Vec<Pattern>,
        3 dialect: Dialect,
    }

    /// A row of the matrix: what tools of one type may do.
    pub struct DecisionType {
        0 name: Word,
        1 operations: Vec<Word>,
    }
}

/// The rows of one guard. Copies share them: guards of a path are merged for every call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Catalogue(pub Arc<[ToolFact]>);

impl Catalogue {
    /// The rows about a tool. `Send` does not escape what is said of `send`.
    pub fn about<'c>(&'c self, tool: &ToolName) -> impl Iterator<Item = &'c ToolFact> {
        let called = Called { tool, any_case: true };
        self.0.iter().filter(move |row| row.tool.limits(called))
    }
}

impl<C> Encode<C> for Catalogue {
    fn encode<W: encode::Write>(&self, e: &mut Encoder<W>, ctx: &mut C) -> Result<(), encode::Error<W::Error>> {
        (*self.0).encode(e, ctx)
    }
}

impl<'b, C> Decode<'b, C> for Catalogue {
    fn decode(d: &mut Decoder<'b>, ctx: &mut C) -> Result<Self, decode::Error> {
        Vec::decode(d, ctx).map(|rows| Self(rows.into()))
    }
}

/// All rows about one tool, those of the highest guard first. One more row takes nothing away.
#[derive(Debug, Clone, Copy, Default)]
pub struct Tool<'c>(pub &'c [&'c ToolFact]);

impl<'c> Tool<'c> {
    pub fn types(self) -> impl Iterator<Item = &'c Word> {
        self.0.iter().filter_map(|row| row.of_type.as_ref())
    }

    pub fn reads(self) -> BTreeSet<Word> {
        self.0.iter().flat_map(|row| &row.reads).cloned().collect()
    }

    pub fn has_sink(self, sink: Sink) -> bool {
        self.0.iter().any(|row| row.sinks.contains(&sink))
    }

    pub fn radius(self) -> Option<Radius> {
        self.0.iter().filter_map(|row| row.radius).max()
    }

    pub fn is_irreversible(self) -> bool {
        self.0.iter().any(|row| row.irreversible)
    }

    pub fn level(self) -> u32 {
        self.0.iter().map(|row| row.level).max().unwrap_or(0)
    }

    /// The keys of the argument that names its target, as the highest guard has them.
    pub fn target(self) -> Option<&'c [String]> {
        self.0.iter().map(|row| row.target.as_slice()).find(|keys| !keys.is_empty())
    }

    /// P2: each of its operations is one that a type of it has.
    pub fn fits(self, matrix: &[DecisionType]) -> bool {
        let types: BTreeSet<_> = self.types().collect();
        let own = matrix.iter().filter(|row| types.contains(&row.name));
        let allowed: BTreeSet<_> = own.flat_map(|row| &row.operations).collect();
        self.0.iter().filter_map(|row| row.operation.as_ref()).all(|operation| allowed.contains(operation))
    }
}
