//! `haltgate audit`: reads, exports and verifies the audit log. This file implements `tail` and
//! `export`.
//!
//! Audit entries have consecutive sequence numbers that start at 1. The leader signs them shortly
//! after they are written, and the signature of a range of entries is called a seal. This file uses
//! a checkpoint only to learn the log's size.

use haltgate_audit::{Detail, Entry};
use haltgate_audit_tools::checkpoint::fetch as fetch_checkpoint;
use haltgate_audit_tools::export;
use haltgate_decision::Attribution;
use haltgate_protocol::audit_export::{EntryLine, Line};
use haltgate_protocol::proto::haltgate::audit::v1 as proto;
use haltgate_protocol::proto::haltgate::audit::v1::audit_stream_response::Item;
use haltgate_state_machine::Scope;
use haltgate_terminal::{CliError, output};
use serde_json::json;

pub use self::search::warn_if_index_is_behind;
use crate::args::{Audit, Output, TailAudit};
use crate::lookup::{self, Among};
use crate::results::{TABLE_WIDTH, wrap};

mod checkpoint;
mod explain;
mod inclusion_proof;
mod report;
mod search;
mod signing_keys;
mod verify;
mod witness;

/// The number of recent entries that `tail` prints without `--from`.
const TAIL_ENTRIES: u64 = 10;
/// The number of recent entries that `tail` searches for a scope without `--from`.
const TAIL_SEARCH_ENTRIES: u64 = 10_000;

pub async fn run(command: Audit, output: Output) -> Result<(), CliError> {
    match command {
        Audit::Search(args) => search::run(*args, output).await,
        Audit::Tail(args) => tail(args, output).await,
        Audit::Verify(args) => Box::pin(verify::run(*args, output)).await,
        Audit::Report(args) => Box::pin(report::run(*args, output)).await,
        Audit::Export { remote, to, from } => {
            let remote = remote.connect()?;
            let first = match from {
                Some(from) => from,
                None => remote
                    .call(proto::AuditListKeysRequest {})
                    .await?
                    .first_sequence
                    .max(1),
            };
            let entries = export(&remote, &to, first).await?;
            if first > 1 {
                output::note(&format!(
                    "the export starts at entry {first}, so verify it with --archive or with --from {first}"
                ));
            }
            let message = format!("exported {entries} signed entries to {}", to.display());
            output.summary(json!({ "file": to, "entries": entries }), message);
            Ok(())
        }
        Audit::Checkpoint(args) => Box::pin(checkpoint::run(&args, output)).await,
        Audit::Prove(args) => inclusion_proof::prove(&args, output),
        Audit::VerifyProof(args) => inclusion_proof::verify(&args, output),
        Audit::Explain(args) => explain::run(args, output).await,
        Audit::Witness(command) => witness::run(command, output).await,
        Audit::Key(command) => signing_keys::run(command, output).await,
    }
}

/// Returns whether an entry concerns `scope` or a scope below it.
fn is_about(entry: &Entry, scope: &Scope) -> bool {
    let target = match &entry.detail {
        Detail::OpenSession { session_id } => format!("session/{session_id}"),
        Detail::ArgumentsViewed { sessions } if matches!(scope, Scope::Session(_)) => {
            return sessions
                .iter()
                .any(|calls| scope.to_string() == format!("session/{}", calls.session_id));
        }
        detail => detail.scope().unwrap_or_default().to_owned(),
    };
    // A `/` after a scope introduces a nested scope.
    let suffix = target.strip_prefix(&scope.to_string());
    if suffix.is_some_and(|suffix| suffix.is_empty() || suffix.starts_with('/')) {
        return true;
    }
    let attribution = |organization: &str| {
        let text = entry
            .attribution
            .as_ref()
            .filter(|_| entry.organization_id == organization);
        text.and_then(|text| text.parse::<Attribution>().ok())
            .unwrap_or_default()
    };
    match scope {
        Scope::Team(organization, team) => attribution(organization.as_str()).team.as_ref() == Some(team),
        Scope::User(organization, user) => attribution(organization.as_str()).user.as_ref() == Some(user),
        // `tail` rejects guard and run scopes, so only the global scope reaches this arm.
        Scope::Global | Scope::Guard(..) | Scope::Run(_) => true,
        Scope::Organization(organization) => entry.organization_id == organization.as_str(),
        Scope::Agent(organization, agent) => {
            entry.organization_id == organization.as_str() && entry.agent_id == agent.as_str()
        }
        Scope::Session(session) => entry.session_id == session.as_str(),
    }
}

/// Prints recent entries, and then follows new ones unless `--no-follow` is given.
async fn tail(args: TailAudit, output: Output) -> Result<(), CliError> {
    let TailAudit {
        remote,
        from,
        scope,
        no_follow,
    } = args;
    if scope
        .as_ref()
        .is_some_and(|scope| scope.parse::<haltgate_state_machine::RunId>().is_ok())
    {
        return Err(CliError::usage("the audit log cannot be filtered by run")
            .with_hint("filter by the run's agent or by one of its sessions"));
    }
    if scope.as_ref().is_some_and(|scope| scope.contains("/guard/")) {
        return Err(CliError::usage("the audit log cannot be filtered by guard")
            .with_hint("pass the scope of an organization, an agent or a session"));
    }
    let (remote, follow) = (remote.connect()?, !no_follow);
    let filter: Option<Scope> = match scope {
        Some(scope) => Some(
            lookup::scope(&remote, &scope, Among::All)
                .await?
                .parse()
                .map_err(CliError::usage)?,
        ),
        None => None,
    };
    // A requested size of 0 selects the latest checkpoint.
    let log_size = async || Ok::<_, CliError>(fetch_checkpoint(&remote, 0).await?.size);
    let from_sequence = match (from, &filter) {
        (Some(from), _) => from.max(1),
        (None, Some(_)) => log_size().await?.saturating_sub(TAIL_SEARCH_ENTRIES) + 1,
        (None, None) => log_size().await?.saturating_sub(TAIL_ENTRIES) + 1,
    };
    // A `to_sequence` of 0 means that the stream has no upper bound.
    let to_sequence = if follow { 0 } else { log_size().await? };
    if !follow && from_sequence > to_sequence {
        return Ok(());
    }
    let request = proto::AuditStreamRequest {
        from_sequence,
        follow,
        to_sequence,
        sign: false,
    };
    let mut items = remote.audit_stream(request).await?;
    if output == Output::Table {
        output::headline(output::Style::Heading, &columns(HEADER));
    }
    while let Some(item) = items.message().await? {
        let Some(Item::Entry(message)) = item.item else {
            continue;
        };
        let entry = haltgate_protocol::audit::entry(&message).map_err(CliError::failure)?;
        if filter.as_ref().is_none_or(|scope| is_about(&entry, scope)) {
            output.summary(json!(entry_line(&entry)), row(&entry));
        }
        if !follow && entry.sequence >= to_sequence {
            break;
        }
    }
    Ok(())
}

fn entry_line(entry: &Entry) -> Line {
    Line::Entry(Box::new(EntryLine::from(entry)))
}

const HEADER: [&str; 6] = ["VERDICT", "SEQUENCE", "TIME", "KIND", "ACTOR", "REASON"];

/// Formats a line of `tail`. The columns have fixed widths, because later rows are not known yet.
fn columns([verdict, sequence, time, kind, actor, reason]: [&str; 6]) -> String {
    let line = format!("{verdict:7}  {sequence:>8}  {time:20}  {kind:21}  {actor:24}  {reason}");
    line.trim_end().to_owned()
}

/// Formats an entry. Its detail, and whatever does not fit into its row, follow on indented lines.
fn row(entry: &Entry) -> String {
    let [actor, reason, detail] =
        [actor(entry), entry.reason.clone(), detail(entry)].map(|text| output::one_line(&text));
    let cells = columns([
        entry.verdict.map_or("-", haltgate_decision::Verdict::as_str),
        &entry.sequence.to_string(),
        &output::utc(entry.timestamp.nanos()),
        entry.kind.as_str(),
        &actor,
        or_dash(&reason),
    ]);
    wrap(format!("{cells}\n    {detail}").trim_end(), TABLE_WIDTH, "    ")
}

/// Returns the user or node that acted, or else the agent.
fn actor(entry: &Entry) -> String {
    let (operator, organization, agent) = (&entry.operator_id, &entry.organization_id, &entry.agent_id);
    match (operator.is_empty(), organization.is_empty(), agent.is_empty()) {
        (false, _, _) => operator.clone(),
        (true, false, false) => format!("org/{organization}/agent/{agent}"),
        (true, false, true) => format!("org/{organization}"),
        (true, true, _) => or_dash(agent).to_owned(),
    }
}

/// Returns the call, tool, attribution, approval, session and detail of an entry, if it has them.
fn detail(entry: &Entry) -> String {
    let call = match entry.call_number {
        0 => String::new(),
        number => format!("call {number}"),
    };
    let (tool, approval, session) = (&entry.tool_name, &entry.approval_id, &entry.session_id);
    let detail = format!("{:#}", entry.detail);
    let attribution = entry.attribution.as_deref().unwrap_or_default();
    let text = [call.as_str(), tool, attribution, approval, session, &detail].join(" ");
    // Repeated spaces would let a tool's name imitate a row on a narrow terminal.
    Vec::from_iter(text.split(' ').filter(|word| !word.is_empty())).join(" ")
}

fn or_dash(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

#[cfg(test)]
mod tests {
    use haltgate_audit::{Entry, Kind};
    use haltgate_decision::Timestamp;
    use haltgate_terminal::testing::{HOSTILE, assert_sanitized};

    use super::{TABLE_WIDTH, row};

    #[test]
    fn long_row_fits_the_table_and_loses_nothing() {
        let entry = Entry {
            operator_id: "a".repeat(60),
            reason: "run_halted:org/acme/agent/customer-support".to_owned(),
            attribution: Some("team=data,user=mia".to_owned()),
            tool_name: "search   the web ".repeat(20),
            ..Entry::blank(Kind::Verdict, Timestamp::from_nanos(1))
        };
        let row = row(&entry);
        assert!(row.lines().all(|line| line.len() <= TABLE_WIDTH), "{row}");
        assert!(row.lines().skip(1).all(|line| line.starts_with("    ")), "{row}");
        for cell in [&entry.operator_id, &entry.reason, "team=data,user=mia"] {
            assert!(row.contains(cell), "{row}");
        }
        assert_eq!(row.matches("search").count(), 20);
        assert!(!row.contains("search  "), "{row}");
    }

    #[test]
    fn row_escapes_hostile_names() {
        let entry = Entry {
            operator_id: HOSTILE.to_owned(),
            tool_name: HOSTILE.to_owned(),
            reason: HOSTILE.to_owned(),
            detail: haltgate_audit::Detail::Note {
                note: HOSTILE.to_owned(),
            },
            ..Entry::blank(Kind::Verdict, Timestamp::from_nanos(1))
        };
        row(&entry).split("\n    ").for_each(assert_sanitized);
        let agent = Entry {
            operator_id: String::new(),
            agent_id: HOSTILE.to_owned(),
            organization_id: HOSTILE.to_owned(),
            ..entry
        };
        row(&agent).split("\n    ").for_each(assert_sanitized);
    }
}
