//! What a tool is: rows that operators write into guards, and what they come to for one call.

use std::collections::BTreeSet;
use std::sync::Arc;

use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};

use crate::value::id::{ToolName, Word};
use crate::value::pattern::{Called, Pattern, ToolPattern};

/// Rows of one guard's catalogue.
pub const TOOL_ROWS_MAX: usize = 256;
/// The highest level of a tool or a rule.
pub const LEVEL_MAX: u32 = 16;

crate::string_enum! {
    /// What a tool can do to the world.
    pub enum Sink {
        0 Egress "egress",
        1 Write "write",
        2 Destroy "destroy",
        3 Spend "spend",
    }

    /// How far a mistake reaches.
    pub enum BlastRadius {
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
        /// Of paths: the tool expands no variables, wildcards or escapes.
        6 Literal "literal",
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
        4 adds_labels: Vec<Word>,
        5 sinks: Vec<Sink>,
        6 blast_radius: Option<BlastRadius>,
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
        2 allowlist: Vec<Pattern>,
        3 dialect: Dialect,
        /// A call may leave it out.
        4 optional: bool,
    }

    /// A row of the matrix: what tools of one type may do.
    pub struct DecisionType {
        0 name: Word,
        1 operations: Vec<Word>,
    }
}

impl ToolFact {
    /// A row that only lists its tools.
    pub fn of(tool: ToolPattern) -> Self {
        Self {
            tool,
            of_type: None,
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

/// The rows of one guard. Copies share them: guards of a path are merged for every call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Catalogue(pub Arc<[ToolFact]>);

impl<C> Encode<C> for Catalogue {
    fn encode<W: encode::Write>(
        &self,
        e: &mut Encoder<W>,
        ctx: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        (*self.0).encode(e, ctx)
    }
}

impl<'b, C> Decode<'b, C> for Catalogue {
    fn decode(d: &mut Decoder<'b>, ctx: &mut C) -> Result<Self, decode::Error> {
        Vec::decode(d, ctx).map(|rows| Self(rows.into()))
    }
}

/// What rows say of one tool, joined so that one more row takes nothing away.
#[derive(Debug, Default)]
pub struct Tool<'c> {
    /// How many they are.
    pub rows: usize,
    /// One of them has its name in its own case.
    pub is_listed: bool,
    pub types: BTreeSet<&'c Word>,
    pub operations: BTreeSet<&'c Word>,
    /// As the first row has it that names one.
    pub target: Option<&'c [String]>,
    pub adds_labels: BTreeSet<Word>,
    pub sinks: BTreeSet<Sink>,
    pub blast_radius: Option<BlastRadius>,
    pub irreversible: bool,
    pub level: u32,
    pub inspect: Vec<&'c Inspect>,
}

impl<'c> Tool<'c> {
    /// Takes in a guard's rows about it. `Send` does not escape what is said of `send`.
    pub fn join(&mut self, catalogue: Option<&'c Catalogue>, tool: &ToolName) {
        let called = Called { tool, any_case: true };
        let rows = catalogue.into_iter().flat_map(|rows| rows.0.iter());
        for row in rows.filter(|row| row.tool.limits(called)) {
            self.rows += 1;
            self.is_listed |= row.tool.matches(tool);
            self.types.extend(&row.of_type);
            self.operations.extend(&row.operation);
            self.target = self.target.or((!row.target.is_empty()).then_some(&row.target));
            self.adds_labels.extend(row.adds_labels.iter().cloned());
            self.sinks.extend(&row.sinks);
            self.blast_radius = self.blast_radius.max(row.blast_radius);
            self.irreversible |= row.irreversible;
            self.level = self.level.max(row.level);
            self.inspect.extend(&row.inspect);
        }
    }

    /// P2: each of its operations is one that a type of it has.
    pub fn fits(&self, matrix: &[DecisionType]) -> bool {
        let own = matrix.iter().filter(|row| self.types.contains(&row.name));
        self.operations
            .is_subset(&own.flat_map(|row| &row.operations).collect())
    }
}
