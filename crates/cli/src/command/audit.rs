//! `haltgate audit`: follow the log, take it home, and check it without trusting anyone.

use std::collections::VecDeque;
use std::io::Write as _;
use std::path::Path;

use audit::{Entry, KeyRing};
use machine::Scope;
use serde_json::{Value, json};
use tokio::time::Instant;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::audit::v1 as proto;
use wire::proto::haltgate::audit::v1::audit_stream_response::Item;
use wire::proto::shackle::v1::AuditEntry;

use crate::args::{Audit, Output};
use crate::atomic_file::NewFile;
use crate::connection::Remote;
use crate::error::{CliError, ExitStatus, file_error};
use crate::export::{EntryLine, KeyLine, Line, SealLine};
use crate::output;

mod checkpoint;
pub mod explain;
pub mod key;
mod proof;
pub mod verify;
pub mod witness;

/// Entries that `tail` shows when it is not told where to begin.
const TAIL: u64 = 10;
/// The same where it looks for what is about one scope.
const LOOKED_THROUGH: u64 = 10_000;

pub async fn run(command: Audit, output: Output) -> Result<(), CliError> {
    match command {
        Audit::Tail {
            remote,
            from,
            scope,
            no_follow,
        } => {
            if scope.as_ref().is_some_and(|scope| scope.contains("/guard/")) {
                return Err(CliError::usage("name an organization, an agent or a session"));
            }
            let of = scope.map(|scope| {
                scope
                    .parse::<Scope>()
                    .map_err(CliError::usage)
            });
            tail(
                &Remote::open(&remote)?,
                from,
                of.transpose()?.as_ref(),
                !no_follow,
                output,
            )
            .await
        }
        Audit::Verify(args) => verify::run(&args, output),
        Audit::Export { remote, to } => {
            let entries = export(&Remote::open(&remote)?, &to).await?;
            let words = format!("{entries} entries in {}, each of them signed", to.display());
            output::done(output, &json!({ "file": to, "entries": entries }), &words);
            Ok(())
        }
        Audit::Checkpoint(args) => Box::pin(checkpoint::run(&args, output)).await,
        Audit::Prove {
            sequence,
            file,
            checkpoint,
        } => proof::prove(sequence, &file, &checkpoint, output),
        Audit::VerifyProof {
            file,
            keys,
            witness_key,
        } => proof::verify(&file, &keys, &witness_key, output),
        Audit::Key(command) => key::run(command, output).await,
    }
}

/// Whether an entry is about a scope, or what is below it.
fn is_about(entry: &Entry, scope: &Scope) -> bool {
    // What people ordered about it begins with its name.
    let named = entry.detail.split(' ').next().unwrap_or_default();
    if named
        .strip_prefix(&scope.to_string())
        .is_some_and(|below| below.is_empty() || below.starts_with(['/', '#']))
    {
        return true;
    }
    match scope {
        Scope::Global | Scope::Guard(..) => true,
        Scope::Organization(organization) => entry.organization_id == organization.as_str(),
        Scope::Agent(organization, agent) => {
            entry.organization_id == organization.as_str() && entry.agent_id == agent.as_str()
        }
        Scope::Session(session) => entry.session_id == session.as_str(),
    }
}

async fn tail(
    remote: &Remote,
    from: Option<u64>,
    of: Option<&Scope>,
    follow: bool,
    output: Output,
) -> Result<(), CliError> {
    let from_sequence = match from {
        Some(from) => from.max(1),
        None => checkpoint::of_one(remote, 0)
            .await?
            .size
            .saturating_sub(if of.is_some() { LOOKED_THROUGH } else { TAIL })
            .saturating_add(1),
    };
    let to_sequence = if follow {
        0
    } else {
        checkpoint::of_one(remote, 0).await?.size
    };
    if !follow && from_sequence > to_sequence {
        return Ok(());
    }
    let request = proto::AuditStreamRequest {
        from_sequence,
        follow,
        to_sequence,
    };
    let mut items = remote.follow(request).await?;
    if output == Output::Table {
        output::headline(output::Style::Heading, &columns(HEADER));
    }
    while let Some(item) = items.message().await? {
        let Some(Item::Entry(message)) = item.item else {
            continue;
        };
        let entry = wire::audit::entry(&message).map_err(malformed)?;
        let is_wanted = of.is_none_or(|scope| is_about(&entry, scope));
        match output {
            _ if !is_wanted => {}
            Output::Json => output::outln!("{}", to_json(&Line::Entry(Box::new(EntryLine::from(&entry))))?),
            Output::Table => output::outln!("{}", row(&entry)),
        }
        if !follow && entry.sequence >= to_sequence {
            break;
        }
    }
    Ok(())
}

/// Reads the entry that follows so many.
fn next_entry(message: &AuditEntry, entries: u64) -> Result<Entry, CliError> {
    let entry = wire::audit::entry(message).map_err(malformed)?;
    if entry.sequence != entries.saturating_add(1) {
        return Err(CliError::failure(
            "this certificate sees the entries of its organization only: the whole chain is a cluster auditor's",
        ));
    }
    Ok(entry)
}

/// Writes the whole chain as it is now, with its keys; gives the number of entries. Where no node signs any more, what is
/// signed is written all the same.
pub async fn export(remote: &Remote, to: &Path) -> Result<u64, CliError> {
    let size = match checkpoint::of_one(remote, 0).await {
        Ok(checkpoint) => checkpoint.size,
        Err(failed) => unsigned_size(remote).await.ok_or(failed)?,
    };
    let mut export = Export::to(to)?;
    let mut items = remote.follow(from_the_first(true)).await?;
    let mut signs_until = Instant::now() + remote.timeout;
    while export.sealed < size {
        let Ok(item) = tokio::time::timeout_at(signs_until, items.message()).await else {
            break;
        };
        let Some(item) = item? else {
            return Err(CliError::failure(
                "the node ended the stream before all entries were signed",
            ));
        };
        if matches!(item.item, Some(Item::Seal(_))) {
            signs_until = Instant::now() + remote.timeout;
        }
        export.take(item)?;
    }
    let sealed = export.sealed;
    if sealed == 0 {
        return Err(not_sealed(size, "nothing was written"));
    }
    export.finish()?;
    if sealed < size {
        let written = format!("{} ends with entry {sealed}", to.display());
        return Err(not_sealed(size.saturating_sub(sealed), &written));
    }
    Ok(sealed)
}

/// Writes all that one node has, also what nobody has signed: without a quorum nobody will. Gives the number of entries.
pub async fn export_alone(remote: &Remote, to: &Path) -> Result<u64, CliError> {
    let mut export = Export::to(to)?;
    let mut items = remote.follow(from_the_first(false)).await?;
    while let Some(item) = items.message().await? {
        export.take(item)?;
    }
    while let Some(entry) = export.unsealed.pop_front() {
        export.write(&Line::Entry(Box::new(EntryLine::from(&entry))))?;
    }
    let entries = export.entries;
    export.finish().map(|()| entries)
}

fn from_the_first(follow: bool) -> proto::AuditStreamRequest {
    proto::AuditStreamRequest {
        from_sequence: 1,
        follow,
        to_sequence: 0,
    }
}

/// A file of the chain, as far as it has come.
struct Export<'p> {
    to: &'p Path,
    new: NewFile,
    keys: KeyRing,
    /// Entries whose seal is still to come: they are written with it.
    unsealed: VecDeque<Entry>,
    entries: u64,
    sealed: u64,
}

impl<'p> Export<'p> {
    fn to(to: &'p Path) -> Result<Self, CliError> {
        Ok(Self {
            to,
            new: NewFile::create(to).map_err(file_error(to))?,
            keys: KeyRing::default(),
            unsealed: VecDeque::new(),
            entries: 0,
            sealed: 0,
        })
    }

    fn take(&mut self, item: proto::AuditStreamResponse) -> Result<(), CliError> {
        match item.item {
            Some(Item::Entry(message)) => {
                let entry = next_entry(&message, self.entries)?;
                self.entries = entry.sequence;
                self.unsealed.push_back(entry);
            }
            Some(Item::Seal(message)) => {
                let seal = wire::audit::seal(&message).map_err(malformed)?;
                while let Some(entry) = self.unsealed.pop_front_if(|entry| entry.sequence <= seal.to) {
                    self.keys.learn(&entry)?;
                    self.write(&Line::Entry(Box::new(EntryLine::from(&entry))))?;
                }
                self.sealed = self.sealed.max(seal.to);
                self.write(&Line::Seal(SealLine::from(&seal)))?;
            }
            None => {}
        }
        Ok(())
    }

    fn write(&mut self, line: &Line) -> Result<(), CliError> {
        writeln!(self.new.out, "{}", to_json(line)?).map_err(file_error(self.to))
    }

    fn finish(mut self) -> Result<(), CliError> {
        for key in std::mem::take(&mut self.keys).iter() {
            self.write(&Line::Key(KeyLine::from(key)))?;
        }
        self.new.finish().map_err(file_error(self.to))
    }
}

/// How long the chain is where there is a quorum, and no node that could sign a checkpoint.
async fn unsigned_size(remote: &Remote) -> Option<u64> {
    let status = remote.call(admin::ClusterStatusRequest::default()).await.ok()?;
    let head = status.chain_head.filter(|_| status.leader_id != 0)?;
    Some(head.sequence)
}

fn not_sealed(entries: u64, written: &str) -> CliError {
    let words = format!(
        "the last {entries} entries are not sealed, and no node signs them: {written}; see `haltgate audit key list`"
    );
    CliError::new(ExitStatus::Unavailable, words)
}

fn malformed(error: wire::ValidationError) -> CliError {
    CliError::failure(error)
}

fn to_json(line: &impl serde::Serialize) -> Result<Value, CliError> {
    serde_json::to_value(line).map_err(CliError::failure)
}

const HEADER: [&str; 7] = ["SEQUENCE", "TIME", "KIND", "WHO", "VERDICT", "REASON", "DETAIL"];

/// One line of `tail`. Its columns have fixed widths: what follows is not known yet.
fn columns([sequence, time, kind, who, verdict, reason, detail]: [&str; 7]) -> String {
    format!("{sequence:>8}  {time:20}  {kind:21}  {who:28}  {verdict:7}  {reason:24}  {detail}")
        .trim_end()
        .to_owned()
}

fn row(entry: &Entry) -> String {
    let [who, reason, detail] =
        [who(entry), entry.reason.clone(), detail(entry)].map(|text| output::one_line(&text));
    columns([
        &entry.sequence.to_string(),
        &output::utc(i128::from(entry.timestamp.nanos())),
        entry.kind.as_str(),
        &who,
        entry.verdict.map_or("-", decision::Verdict::as_str),
        or_dash(&reason),
        or_dash(&detail),
    ])
}

/// The person or node that acted, else the agent.
fn who(entry: &Entry) -> String {
    let (operator, organization, agent) = (&entry.operator_id, &entry.organization_id, &entry.agent_id);
    match (operator.is_empty(), organization.is_empty(), agent.is_empty()) {
        (false, _, _) => operator.clone(),
        (true, false, false) => format!("org/{organization}/agent/{agent}"),
        (true, false, true) => format!("org/{organization}"),
        (true, true, _) => or_dash(agent).to_owned(),
    }
}

/// Which call it was, and what the other columns do not say.
fn detail(entry: &Entry) -> String {
    let call = match entry.call_number {
        0 => String::new(),
        number => format!("call {number}"),
    };
    [
        call.as_str(),
        &entry.tool_name,
        &entry.approval_id,
        &entry.session_id,
        &entry.detail,
    ]
    .into_iter()
    .filter(|part| !part.is_empty())
    .collect::<Vec<_>>()
    .join(" ")
}

fn or_dash(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

#[cfg(test)]
mod tests {
    use super::row;
    use crate::output::tests::{HOSTILE, assert_harmless};
    use audit::{Entry, Kind};
    use decision::Timestamp;

    #[test]
    fn a_row_of_hostile_names_is_one_harmless_line() {
        let entry = Entry {
            operator_id: HOSTILE.to_owned(),
            tool_name: HOSTILE.to_owned(),
            reason: HOSTILE.to_owned(),
            detail: HOSTILE.to_owned(),
            ..Entry::blank(Kind::Verdict, Timestamp::from_nanos(1))
        };
        assert_harmless(&row(&entry));
        let agent = Entry {
            operator_id: String::new(),
            agent_id: HOSTILE.to_owned(),
            organization_id: HOSTILE.to_owned(),
            ..entry
        };
        assert_harmless(&row(&agent));
    }
}
