//! A chain that was restored from another: whether the two fit, and what the newer one does not know.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::Path;

use audit::{ChainHead, Detail, Entry};
use serde_json::{Value, json};

use super::{LINE_MAX, broken};
use crate::error::{CliError, file_error};
use crate::export::{Line, hex};

/// What comes before a chain, and what after it.
pub struct Restores {
    from: Option<ChainHead>,
    into: Option<Successor>,
}

struct Successor {
    chain_id: String,
    /// The last entry that it knows of.
    sequence: u64,
    /// Those after it, by kind.
    unknown: BTreeMap<&'static str, u64>,
}

impl Restores {
    /// Of an export that is whole, and the export that is said to go on from it.
    pub fn of(export: &Path, restored_as: Option<&Path>) -> Result<Self, CliError> {
        // What came through a pipe cannot be read again.
        let first = export.is_file().then(|| entries(export)).transpose()?;
        let first = first.and_then(|mut entries| entries.next()).transpose()?;
        Ok(Self {
            from: first.as_ref().and_then(origin),
            into: restored_as
                .map(|newer| Successor::of(export, newer))
                .transpose()?,
        })
    }

    pub fn in_words(&self) -> impl Iterator<Item = String> {
        let from = self.from.as_ref().map(|head| {
            let (chain, sequence) = (&head.chain_id, head.sequence);
            format!("restored from chain {chain} at its entry {sequence}: verify that one with --restored-as")
        });
        let into = self.into.as_ref().map(|it| {
            let counts = it.unknown.iter().map(|(kind, count)| format!("{count} {kind}"));
            let unknown = match counts.collect::<Vec<_>>().join(", ") {
                none if none.is_empty() => "this file has no later one".to_owned(),
                some => format!("it does NOT know what came after: {some}"),
            };
            format!(
                "restored as chain {} at entry {}; {unknown}",
                it.chain_id, it.sequence
            )
        });
        from.into_iter().chain(into)
    }

    pub fn added_to(&self, mut statement: Value) -> Value {
        let from = self.from.as_ref().map(
            |head| json!({ "chain_id": head.chain_id, "sequence": head.sequence, "hash": hex(&head.hash) }),
        );
        let into = self.into.as_ref();
        let into =
            into.map(|it| json!({ "chain_id": it.chain_id, "sequence": it.sequence, "unknown": it.unknown }));
        if let Some(fields) = statement.as_object_mut() {
            fields.insert("restored_from".to_owned(), from.into());
            fields.insert("restored_as".to_owned(), into.into());
        }
        statement
    }
}

impl Successor {
    fn of(export: &Path, newer: &Path) -> Result<Self, CliError> {
        let first = entries(newer)?.next().transpose()?;
        let (Some(head), Some(first)) = (first.as_ref().and_then(origin), first) else {
            return Err(broken(format!("{} was restored from nothing", newer.display())));
        };
        let (mut fits, mut unknown) = (false, BTreeMap::new());
        for entry in entries(export)? {
            let entry = entry?;
            if entry.sequence == head.sequence {
                fits = ChainHead::at(&entry) == head;
            } else if entry.sequence > head.sequence {
                *unknown.entry(entry.kind.as_str()).or_default() += 1;
            }
        }
        if !fits {
            let (newer, export, chain, sequence) =
                (newer.display(), export.display(), head.chain_id, head.sequence);
            return Err(broken(format!(
                "{newer} was restored from an entry {sequence} of chain {chain} that {export} does not have"
            )));
        }
        Ok(Self {
            chain_id: first.chain_id,
            sequence: head.sequence,
            unknown,
        })
    }
}

fn origin(first: &Entry) -> Option<ChainHead> {
    match Detail::of(first) {
        Ok(Detail::Restored { head, .. }) => Some(head),
        _ => None,
    }
}

fn entries(export: &Path) -> Result<impl Iterator<Item = Result<Entry, CliError>>, CliError> {
    let mut lines = BufReader::new(File::open(export).map_err(file_error(export))?);
    let mut next = move || loop {
        let mut line = String::new();
        if lines
            .by_ref()
            .take(LINE_MAX)
            .read_line(&mut line)
            .map_err(file_error(export))?
            == 0
        {
            return Ok(None);
        }
        if let Line::Entry(entry) = serde_json::from_str(&line).map_err(broken)? {
            return Entry::try_from(*entry).map(Some).map_err(broken);
        }
    };
    Ok(std::iter::from_fn(move || next().transpose()))
}
