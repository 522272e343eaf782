//! What a guard says of tools and their types ⇄ its catalogue; and the `given` of rules, which has the same words.

use decision::catalogue::{
    BlastRadius, Catalogue, DecisionType, Dialect, Inspect, Kind, LEVEL_MAX, Sink, TOOL_ROWS_MAX, ToolFact,
};
use decision::policy::{LabelTest, PATH_MAX, StateCondition, TEXT_MAX};
use decision::{Pattern, Word};

use super::setting::Setting;
use super::{any, at, at_most, patterns, texts, tool};
use crate::proto::shackle::v1 as proto;
use crate::validate::{ValidationError, id, optional};

impl Setting<Vec<proto::ToolFact>> for Option<Catalogue> {
    fn read(field: &'static str, wire: Vec<proto::ToolFact>, _: Self) -> Result<Self, ValidationError> {
        if wire.len() > TOOL_ROWS_MAX {
            return Err(ValidationError::new(
                field,
                format!("must be at most {TOOL_ROWS_MAX}"),
            ));
        }
        Ok(any(at(field, &wire, row)?).map(|rows| Catalogue(rows.into())))
    }

    fn write(&self) -> Vec<proto::ToolFact> {
        self.iter().flat_map(|rows| rows.0.iter()).map(written).collect()
    }
}

fn row(row: &proto::ToolFact) -> Result<ToolFact, ValidationError> {
    at_most("inspect", row.inspect.len())?;
    if row.level > LEVEL_MAX {
        return Err(ValidationError::new(
            "level",
            format!("must be at most {LEVEL_MAX}"),
        ));
    }
    Ok(ToolFact {
        tool: tool("tool", &row.tool)?,
        of_type: optional("type", &row.r#type, Word::parse)?,
        operation: optional("operation", &row.operation, Word::parse)?,
        target: keys("target", &row.target, 0)?,
        adds_labels: words("adds_labels", &row.adds_labels)?,
        sinks: sinks(&row.sinks)?,
        blast_radius: one_or_none("blast_radius", &row.blast_radius, BlastRadius::ALL)?,
        irreversible: row.irreversible,
        level: row.level,
        inspect: at("inspect", &row.inspect, inspect)?,
        read_only: row.read_only,
    })
}

fn inspect(inspect: &proto::Inspect) -> Result<Inspect, ValidationError> {
    let kind = one_of("as", &inspect.r#as, Kind::ALL)?;
    let dialects: &[Dialect] = match kind {
        Kind::Shell => &[Dialect::Generic, Dialect::Argv],
        Kind::Sql => &[
            Dialect::Generic,
            Dialect::Postgres,
            Dialect::Mysql,
            Dialect::Sqlite,
            Dialect::Mssql,
        ],
        Kind::Path => &[Dialect::Generic, Dialect::Literal],
        Kind::Url | Kind::Mail => &[Dialect::Generic],
    };
    let allowlist = patterns("allowlist", &inspect.allowlist)?;
    let never_fits = |allowlist: &Pattern| match (kind, allowlist.as_str()) {
        (Kind::Path, root) if root.contains('*') => Some("must be folders, without `*`"),
        (Kind::Url, host) if host.contains(['/', ':']) && !host.ends_with(']') => {
            Some("must be hosts, without scheme, port or path")
        }
        (Kind::Url, host) if host.len() > 1 && host.ends_with('*') => {
            Some("must not end with `*`: anybody can have a host that begins so")
        }
        (Kind::Mail, address) if !address.contains('@') => Some("must be addresses, such as *@example.com"),
        _ => None,
    };
    if let Some(why) = allowlist.iter().find_map(never_fits) {
        return Err(ValidationError::new("allowlist", why));
    }
    Ok(Inspect {
        path: keys("path", &inspect.path, 1)?,
        kind,
        allowlist,
        optional: inspect.optional,
        dialect: one_or_none("dialect", &inspect.dialect, dialects)?.unwrap_or(Dialect::Generic),
    })
}

fn written(row: &ToolFact) -> proto::ToolFact {
    let inspect = |inspect: &Inspect| proto::Inspect {
        path: inspect.path.clone(),
        r#as: inspect.kind.to_string(),
        allowlist: texts(&inspect.allowlist),
        optional: inspect.optional,
        dialect: text(Some(inspect.dialect).filter(|dialect| *dialect != Dialect::Generic)),
    };
    proto::ToolFact {
        tool: row.tool.to_string(),
        r#type: text(row.of_type.as_ref()),
        operation: text(row.operation.as_ref()),
        target: row.target.clone(),
        adds_labels: texts(&row.adds_labels),
        sinks: texts(&row.sinks),
        blast_radius: text(row.blast_radius),
        irreversible: row.irreversible,
        level: row.level,
        inspect: row.inspect.iter().map(inspect).collect(),
        read_only: row.read_only,
    }
}

/// Empty is no matrix.
impl Setting<Vec<proto::DecisionType>> for Option<Vec<DecisionType>> {
    fn read(field: &'static str, wire: Vec<proto::DecisionType>, _: Self) -> Result<Self, ValidationError> {
        at_most(field, wire.len())?;
        let row = |row: &proto::DecisionType| {
            Ok(DecisionType {
                name: id("type", Word::parse(&row.r#type))?,
                operations: words("operations", &row.operations)?,
            })
        };
        at(field, &wire, row).map(any)
    }

    fn write(&self) -> Vec<proto::DecisionType> {
        let row = |row: &DecisionType| proto::DecisionType {
            r#type: row.name.to_string(),
            operations: texts(&row.operations),
        };
        self.iter().flatten().map(row).collect()
    }
}

/// Empty is no list.
impl Setting<Vec<String>> for Option<Vec<Word>> {
    fn read(field: &'static str, wire: Vec<String>, _: Self) -> Result<Self, ValidationError> {
        words(field, &wire).map(any)
    }

    fn write(&self) -> Vec<String> {
        texts(self.iter().flatten())
    }
}

pub(super) fn given(given: &proto::Given) -> Result<StateCondition, ValidationError> {
    at_most("labels", given.labels.len())?;
    if given.evidence_below > 0 {
        return Err(ValidationError::new(
            "evidence_below",
            "is not known to this version",
        ));
    }
    let test = |test: &proto::LabelTest| {
        Ok(LabelTest {
            label: word("label", &test.label)?,
            at_least: test.at_least.max(1),
        })
    };
    Ok(StateCondition {
        labels: at("labels", &given.labels, test)?,
        sinks: sinks(&given.sinks)?,
        types: words("types", &given.types)?,
        blast_radius_at_least: one_or_none("blast_radius_at_least", &given.blast_radius_at_least, BlastRadius::ALL)?,
        irreversible: given.irreversible,
    })
}

pub(super) fn written_given(given: &StateCondition) -> proto::Given {
    let test = |test: &LabelTest| proto::LabelTest {
        label: test.label.to_string(),
        at_least: test.at_least,
    };
    proto::Given {
        labels: given.labels.iter().map(test).collect(),
        sinks: texts(&given.sinks),
        types: texts(&given.types),
        blast_radius_at_least: text(given.blast_radius_at_least),
        irreversible: given.irreversible,
        evidence_below: 0,
    }
}

pub(super) fn words(field: &'static str, words: &[String]) -> Result<Vec<Word>, ValidationError> {
    at_most(field, words.len())?;
    words.iter().map(|text| word(field, text)).collect()
}

fn word(field: &'static str, text: &str) -> Result<Word, ValidationError> {
    if text == Word::OVERFLOW {
        return Err(ValidationError::new(
            field,
            "must not be `overflow`, which stands for every label",
        ));
    }
    id(field, Word::parse(text))
}

fn sinks(words: &[String]) -> Result<Vec<Sink>, ValidationError> {
    at_most("sinks", words.len())?;
    words
        .iter()
        .map(|word| one_of("sinks", word, Sink::ALL))
        .collect()
}

fn keys(field: &'static str, keys: &[String], least: usize) -> Result<Vec<String>, ValidationError> {
    if !(least..=PATH_MAX).contains(&keys.len()) || keys.iter().any(|key| key.len() > TEXT_MAX) {
        return Err(ValidationError::new(
            field,
            format!("must be {least} to {PATH_MAX} keys of at most {TEXT_MAX} bytes"),
        ));
    }
    Ok(keys.to_vec())
}

fn one_of<T: Copy + ToString>(field: &'static str, word: &str, all: &[T]) -> Result<T, ValidationError> {
    let found = all.iter().copied().find(|known| known.to_string() == word);
    found.ok_or_else(|| ValidationError::new(field, format!("must be one of {}", texts(all).join(", "))))
}

fn one_or_none<T: Copy + ToString>(
    field: &'static str,
    word: &str,
    all: &[T],
) -> Result<Option<T>, ValidationError> {
    (!word.is_empty()).then(|| one_of(field, word, all)).transpose()
}

fn text(word: Option<impl ToString>) -> String {
    word.as_ref().map_or(String::new(), ToString::to_string)
}
