//! Conversion of a guard's tool catalog, which describes what each tool does and how to inspect its
//! arguments.
//!
//! This module also converts the `given` section of a policy rule, which tests the catalog and the
//! session's labels.
//!
//! Each entry of a guard's catalog is a `ToolFact`. A *sink* is a class of side effect that a tool
//! can have, such as `write` or `spend`.

use haltgate_decision::policy::{LabelTest, Prerequisite, StateCondition};
use haltgate_decision::tool_catalog::{
    ALLOWLIST_MAX, Access, BlastRadius, CATALOG_ENTRIES_MAX, Catalog, Dialect, Inspect, Kind, LEVEL_MAX,
    Sink, ToolFact,
};
use haltgate_decision::{DurationNs, Keyword, Pattern};

use super::{above_zero, check_length, non_empty, parse_list, pattern, texts, tool};
use crate::proto::shackle::v1 as proto;
use crate::validate::{ValidationError, id, max_items, optional, reject, text_or_empty};

/// The maximum number of keys in the path of an argument.
const PATH_MAX: usize = 8;
/// The maximum length of such a key, in bytes.
const TEXT_MAX: usize = 256;

/// The maximum number of other key paths of one inspected argument.
const ALTERNATIVES_MAX: usize = 8;

/// Parses a tool catalog. Returns `None` if it has no entries.
pub fn parse_catalog(
    field: &'static str,
    rows: &[proto::ToolFact],
) -> Result<Option<Catalog>, ValidationError> {
    max_items(field, rows.len(), CATALOG_ENTRIES_MAX)?;
    Ok(non_empty(parse_list(field, rows, parse_tool_fact)?).map(|rows| Catalog(rows.into())))
}

fn parse_tool_fact(row: &proto::ToolFact) -> Result<ToolFact, ValidationError> {
    check_length("inspect", row.inspect.len())?;
    if row.level > LEVEL_MAX {
        return reject("level", format!("must be at most {LEVEL_MAX}"));
    }
    Ok(ToolFact {
        tool: tool("tool", &row.tool)?,
        tool_type: optional("type", &row.r#type, Keyword::parse)?,
        operation: optional("operation", &row.operation, Keyword::parse)?,
        target: keys("target", &row.target, 0)?,
        adds_labels: parse_names("adds_labels", &row.adds_labels)?,
        sinks: sinks(&row.sinks)?,
        blast_radius: optional_one_of("blast_radius", &row.blast_radius, BlastRadius::ALL)?,
        irreversible: row.irreversible,
        level: row.level,
        inspect: parse_list("inspect", &row.inspect, inspect)?,
        read_only: row.read_only,
    })
}

/// Parses an instruction to inspect one argument of a tool as a shell command, SQL, a file path, a
/// URL or a mail address. The valid dialects and allowlist entries depend on that kind.
fn inspect(inspect: &proto::Inspect) -> Result<Inspect, ValidationError> {
    let kind = one_of("as", &inspect.r#as, Kind::ALL)?;
    let dialects: &[Dialect] = match kind {
        Kind::Shell => &[Dialect::Generic, Dialect::Argv, Dialect::Windows],
        Kind::Sql => &[
            Dialect::Generic,
            Dialect::Postgres,
            Dialect::Mysql,
            Dialect::Sqlite,
            Dialect::Mssql,
            Dialect::Bigquery,
            Dialect::Snowflake,
        ],
        Kind::Path => &[Dialect::Generic, Dialect::Literal, Dialect::Patch],
        Kind::Url | Kind::Mail => &[Dialect::Generic],
    };
    max_items("allowlist", inspect.allowlist.len(), ALLOWLIST_MAX)?;
    let allowlist = inspect.allowlist.iter().map(|text| pattern("allowlist", text));
    let allowlist = allowlist.collect::<Result<Vec<_>, _>>()?;
    let find_problem = |pattern: &Pattern| match (kind, pattern.as_str()) {
        (Kind::Path, root) if root.contains('*') => Some("must contain directories without `*`"),
        // An IPv6 address, such as `[::1]`, may contain colons.
        (Kind::Url, host) if host.contains(['/', ':']) && !host.ends_with(']') => {
            Some("must contain hosts without a scheme, port or path")
        }
        (Kind::Url, host) if host.len() > 1 && host.ends_with('*') => Some(
            "must not contain a host that ends with `*`, because an attacker could register a matching domain",
        ),
        (Kind::Mail, address) if !address.contains('@') => {
            Some("must contain mail addresses, such as *@example.com")
        }
        _ => None,
    };
    if let Some(reason) = allowlist.iter().find_map(find_problem) {
        return reject("allowlist", reason);
    }
    if !inspect.access.is_empty() && kind != Kind::Path {
        return reject("access", "is valid only when `as` is `path`");
    }
    if !inspect.cwd.is_empty() && !matches!(kind, Kind::Shell | Kind::Path) {
        return reject("cwd", "is valid only when `as` is `shell` or `path`");
    }
    max_items("alternatives", inspect.alternatives.len(), ALTERNATIVES_MAX)?;
    let alternatives = inspect.alternatives.iter();
    Ok(Inspect {
        allowlist,
        access: optional_one_of("access", &inspect.access, Access::ALL)?.unwrap_or(Access::Write),
        cwd: keys("cwd", &inspect.cwd, 0)?,
        alternatives: alternatives
            .map(|path| keys("alternatives", &path.keys, 1))
            .collect::<Result<_, _>>()?,
        optional: inspect.optional,
        dialect: optional_one_of("dialect", &inspect.dialect, dialects)?.unwrap_or(Dialect::Generic),
        ..Inspect::new(keys("path", &inspect.path, 1)?, kind)
    })
}

/// Converts an entry of a catalog to its message.
pub fn tool_fact_message(row: &ToolFact) -> proto::ToolFact {
    let inspect = |inspect: &Inspect| proto::Inspect {
        path: inspect.path.clone(),
        r#as: inspect.kind.to_string(),
        allowlist: texts(&inspect.allowlist),
        optional: inspect.optional,
        dialect: text_or_empty(Some(inspect.dialect).filter(|dialect| *dialect != Dialect::Generic)),
        access: text_or_empty(Some(inspect.access).filter(|access| *access != Access::Write)),
        cwd: inspect.cwd.clone(),
        alternatives: (inspect.alternatives.iter().cloned())
            .map(|keys| proto::KeyPath { keys })
            .collect(),
    };
    proto::ToolFact {
        tool: row.tool.to_string(),
        r#type: text_or_empty(row.tool_type.as_ref()),
        operation: text_or_empty(row.operation.as_ref()),
        target: row.target.clone(),
        adds_labels: texts(&row.adds_labels),
        sinks: texts(&row.sinks),
        blast_radius: text_or_empty(row.blast_radius),
        irreversible: row.irreversible,
        level: row.level,
        inspect: row.inspect.iter().map(inspect).collect(),
        read_only: row.read_only,
    }
}

/// Parses the `given` section of a policy rule.
pub fn given(given: &proto::Given) -> Result<StateCondition, ValidationError> {
    check_length("labels", given.labels.len())?;
    let test = |test: &proto::LabelTest| {
        Ok(LabelTest {
            label: parse_name("label", &test.label)?,
            at_least: test.at_least.max(1),
        })
    };
    Ok(StateCondition {
        not_succeeded: match (given.not_succeeded.as_str(), given.within_seconds) {
            ("", 0) => None,
            ("", _) => return reject("within_seconds", "requires `not_succeeded`"),
            (name, seconds) => Some(Prerequisite {
                tool: tool("not_succeeded", name)?,
                within: (seconds > 0).then(|| DurationNs::from_secs(seconds.into())),
            }),
        },
        labels: parse_list("labels", &given.labels, test)?,
        sinks: sinks(&given.sinks)?,
        types: parse_names("types", &given.types)?,
        blast_radius_at_least: optional_one_of(
            "blast_radius_at_least",
            &given.blast_radius_at_least,
            BlastRadius::ALL,
        )?,
        irreversible: given.irreversible,
        evidence_below: above_zero(given.evidence_below),
        purpose_shorter_than: above_zero(given.purpose_shorter_than),
        alternatives_below: above_zero(given.alternatives_below),
    })
}

/// Converts the `given` section of a policy rule to its message.
pub fn given_message(given: &StateCondition) -> proto::Given {
    let test = |test: &LabelTest| proto::LabelTest {
        label: test.label.to_string(),
        at_least: test.at_least,
    };
    let prerequisite = given.not_succeeded.as_ref();
    let within = prerequisite.and_then(|prerequisite| prerequisite.within);
    proto::Given {
        not_succeeded: text_or_empty(prerequisite.map(|prerequisite| prerequisite.tool.as_str())),
        within_seconds: within.map_or(0, |within| within.secs().try_into().unwrap_or(u32::MAX)),
        labels: given.labels.iter().map(test).collect(),
        sinks: texts(&given.sinks),
        types: texts(&given.types),
        blast_radius_at_least: text_or_empty(given.blast_radius_at_least),
        irreversible: given.irreversible,
        evidence_below: given.evidence_below.unwrap_or(0),
        purpose_shorter_than: given.purpose_shorter_than.unwrap_or(0),
        alternatives_below: given.alternatives_below.unwrap_or(0),
    }
}

/// Parses a list of labels, types or operations.
pub fn parse_names(field: &'static str, names: &[String]) -> Result<Vec<Keyword>, ValidationError> {
    check_length(field, names.len())?;
    names.iter().map(|text| parse_name(field, text)).collect()
}

fn parse_name(field: &'static str, text: &str) -> Result<Keyword, ValidationError> {
    if text == Keyword::OVERFLOW {
        return reject(
            field,
            "must not be `overflow`, which is a reserved label that Haltgate gives to sessions that have too many labels",
        );
    }
    id(field, Keyword::parse(text))
}

fn sinks(names: &[String]) -> Result<Vec<Sink>, ValidationError> {
    check_length("sinks", names.len())?;
    names
        .iter()
        .map(|name| one_of("sinks", name, Sink::ALL))
        .collect()
}

/// Validates a path of object keys that locates a value within a call's JSON arguments.
fn keys(field: &'static str, keys: &[String], min_keys: usize) -> Result<Vec<String>, ValidationError> {
    if !(min_keys..=PATH_MAX).contains(&keys.len()) || keys.iter().any(|key| key.len() > TEXT_MAX) {
        return reject(
            field,
            format!("must have {min_keys} to {PATH_MAX} keys of at most {TEXT_MAX} bytes each"),
        );
    }
    Ok(keys.to_vec())
}

/// Returns the value in `all` that is displayed as `name`.
fn one_of<T: Copy + ToString>(field: &'static str, name: &str, all: &[T]) -> Result<T, ValidationError> {
    let found = all.iter().copied().find(|known| known.to_string() == name);
    found.ok_or_else(|| ValidationError::new(field, format!("must be one of {}", texts(all).join(", "))))
}

/// Returns the value in `all` that is displayed as `name`, or `None` if the name is empty.
pub fn optional_one_of<T: Copy + ToString>(
    field: &'static str,
    name: &str,
    all: &[T],
) -> Result<Option<T>, ValidationError> {
    (!name.is_empty()).then(|| one_of(field, name, all)).transpose()
}
