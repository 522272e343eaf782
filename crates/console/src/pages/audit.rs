//! Browses the audit log and verifies its most recent entries.

use std::collections::VecDeque;

use ::audit::{KeyRing, Start, Unsealed, Verifier};
use axum::extract::Path;
use axum::response::Response;
use decision::hex;
use futures::StreamExt as _;
use wire::proto::haltgate::audit::v1 as audit;
use wire::proto::haltgate::audit::v1::audit_stream_response::Item;
use wire::proto::shackle::v1::AuditEntry;
use wire::proto::shackle::v1::Verdict;
use wire::{Code, RpcError, ValidationError};

use crate::auth::PageContext;
use crate::form::{CsrfForm, QueryParams, query_param};
use crate::html::{Html, all, tag, url};
use crate::layout::{Notice, Refresh, incomplete_response, property_list, rows, time};

const PAGE_SIZE: u64 = 50;

/// The number of recent entries that are searched for a session's entries.
const SESSION_SEARCH_ENTRIES: u64 = 10_000;
/// The maximum number of a session's entries that are displayed.
const SESSION_ENTRIES_MAX: usize = 200;
/// The number of recent entries that are verified.
const VERIFY_ENTRIES: u64 = 1_000;

pub async fn list(query: QueryParams, ctx: PageContext) -> Response {
    let session = query_param(&query, "of");
    let body = match session.is_empty() {
        true => recent_entries(&ctx, query_param(&query, "before").parse().ok()).await,
        false => session_entries(&ctx, &session).await,
    };
    ctx.page("Audit", Refresh::Never, None, body)
}

pub async fn verify(ctx: PageContext, _: CsrfForm) -> Response {
    let notice = match verify_recent(&ctx).await {
        Ok(message) => Notice::success(message),
        Err(failure) => Notice::failed("Verification failed.", &failure),
    };
    let body = recent_entries(&ctx, None).await;
    ctx.page("Audit", Refresh::Never, Some(notice), body)
}

async fn size(ctx: &PageContext) -> Result<u64, RpcError> {
    let response = ctx.call(audit::AuditGetCheckpointRequest::default()).await?;
    Ok(response.checkpoint.ok_or_else(incomplete_response)?.size)
}

/// Calls `visit` for each entry and seal in an inclusive range of the log, oldest first.
async fn read_range(
    ctx: &PageContext,
    from_sequence: u64,
    to_sequence: u64,
    mut visit: impl FnMut(Item) -> Result<(), RpcError>,
) -> Result<(), RpcError> {
    let request = audit::AuditStreamRequest {
        from_sequence,
        follow: false,
        to_sequence,
    };
    let mut stream = ctx.subscribe(request).await?;
    while let Some(item) = stream.next().await {
        let item = item.map_err(|status| RpcError::from_status(&status))?;
        item.item.map_or(Ok(()), &mut visit)?;
    }
    Ok(())
}

async fn recent_entries(ctx: &PageContext, before: Option<u64>) -> Result<Html, RpcError> {
    let size = size(ctx).await?;
    let to = before
        .map_or(size, |before| before.saturating_sub(1))
        .min(size)
        .max(1);
    let from = to.saturating_sub(PAGE_SIZE - 1).max(1);
    let mut entries = Vec::new();
    let visit = |item| {
        if let Item::Entry(entry) = item {
            entries.push(row(&entry));
        }
        Ok(())
    };
    read_range(ctx, from, to, visit).await?;
    entries.reverse();
    let older = tag("a")
        .class("next")
        .to(&url("/console/audit").query("before", &from.to_string()));
    // A user who is limited to one organization sees only part of the hash chain and cannot verify
    // it.
    let verify = ctx.organization().is_none().then(|| {
        let button = tag("button").children(format!("Verify the latest {VERIFY_ENTRIES} entries"));
        ctx.form(&url("/console/audit"), button)
    });
    Ok(all![
        tag("h1").children("Audit log"),
        tag("p").class("summary").children(all![
            format!("Entries {from} to {to} of {size}. "),
            tag("code").children("haltgate audit export"),
            " writes the complete log to a file, and ",
            tag("code").children("haltgate audit verify"),
            " verifies that file offline.",
        ]),
        verify,
        rows(entries, "You do not have access to any entries in this range."),
        (from > 1).then(|| older.children("Older entries")),
    ])
}

/// Renders a session's entries, newest first.
async fn session_entries(ctx: &PageContext, session: &str) -> Result<Html, RpcError> {
    let size = size(ctx).await?;
    let from = size.saturating_sub(SESSION_SEARCH_ENTRIES - 1).max(1);
    let mut entries = VecDeque::new();
    let visit = |item| {
        if let Item::Entry(entry) = item
            && entry.session_id == session
        {
            entries.push_front(row(&entry));
            entries.truncate(SESSION_ENTRIES_MAX);
        }
        Ok(())
    };
    read_range(ctx, from, size, visit).await?;
    let link = tag("a").to(&url("/console/sessions").segment(session));
    Ok(all![
        tag("p").class("path").children(link.children("Back to the session")),
        tag("h1").children(session),
        tag("p").class("summary").children(format!(
            "Showing up to {SESSION_ENTRIES_MAX} of this session's most recent entries from audit log entries {from} to {size}."
        )),
        rows(entries.into(), "This session has no entries in this range."),
    ])
}

/// Verifies the most recent entries in the same way as `haltgate audit verify`. It trusts the
/// public keys that the cluster reports.
async fn verify_recent(ctx: &PageContext) -> Result<String, RpcError> {
    let invalid = |error: &dyn std::fmt::Display| RpcError::new(Code::FailedPrecondition, error.to_string());
    let mut ring = KeyRing::default();
    for key in &ctx.call(audit::AuditListKeysRequest {}).await?.keys {
        let key = wire::audit::key(key)?;
        ring.trust(key.public, key.node)
            .map_err(|error| invalid(&error))?;
        if let Some(sequence) = key.retired_at {
            ring.retire(&key.key_id, sequence)
                .map_err(|error| invalid(&error))?;
        }
    }
    let size = size(ctx).await?;
    let sequence = size.saturating_sub(VERIFY_ENTRIES - 1).max(1);
    let start = match sequence {
        1 => Start::Genesis,
        sequence => Start::At { sequence },
    };
    let mut verifier = Verifier::new(start, ring);
    let visit = |item| {
        match item {
            Item::Entry(entry) => verifier.push_entry(&wire::audit::entry(&entry)?),
            Item::Seal(seal) => verifier.push_seal(&wire::audit::seal(&seal)?),
        }
        .map_err(|error| invalid(&error))
    };
    read_range(ctx, sequence, size, visit).await?;
    let report = verifier
        .finish(Unsealed::Allow)
        .map_err(|error| invalid(&error))?;
    let unsigned = match report.unsealed {
        0 => String::new(),
        count => format!(", except for the last {count}, which are not signed yet"),
    };
    Ok(format!(
        "Entries {} to {} are intact and signed{unsigned}. They were verified with the keys that this cluster reports.",
        report.first, report.last
    ))
}

fn row(entry: &AuditEntry) -> Html {
    let link = tag("a")
        .class("name")
        .to(&url("/console/audit").segment(&entry.sequence.to_string()));
    let verdict = match entry.verdict() {
        Verdict::Unspecified => "",
        verdict => verdict.as_str_name(),
    };
    all![
        link.children(format!("{} {}", entry.sequence, kind(entry))),
        property_list([
            ("Time", time(entry.timestamp_ns)),
            ("User", (&entry.operator_id).into()),
            ("Agent", (&entry.agent_id).into()),
            ("Tool", (&entry.tool_name).into()),
            ("Verdict", verdict.into()),
            ("Reason", (&entry.reason).into()),
        ]),
        (!entry.detail.is_empty()).then(|| tag("p").class("quiet detail").children(&entry.detail)),
    ]
}

/// Formats an entry's kind for display, such as "halt engaged" for `halt_engaged`.
fn kind(entry: &AuditEntry) -> String {
    entry.kind.replace('_', " ")
}

pub async fn show(Path(sequence): Path<String>, ctx: PageContext) -> Response {
    let sequence = sequence
        .parse()
        .map_err(|_| RpcError::from(ValidationError::new("sequence", "must be a number")));
    let body = match sequence {
        Ok(sequence) => ctx.call(audit::AuditGetEntryRequest { sequence }).await,
        Err(failure) => Err(failure),
    };
    let body = body.and_then(|response| {
        let entry = response.entry.ok_or_else(incomplete_response)?;
        Ok(all![
            tag("p")
                .class("path")
                .children(tag("a").to(&url("/console/audit")).children("All entries")),
            tag("h1").children(format!("Entry {}: {}", entry.sequence, kind(&entry))),
            property_list([
                ("Time", time(entry.timestamp_ns)),
                ("User", (&entry.operator_id).into()),
                ("Organization", (&entry.organization_id).into()),
                ("Agent", (&entry.agent_id).into()),
                ("Session", (&entry.session_id).into()),
                ("Tool", (&entry.tool_name).into()),
                ("Reason", (&entry.reason).into()),
                ("All reasons", entry.all_reasons.join(", ").into()),
                ("Detail", (&entry.detail).into()),
                ("Request ID", (&entry.request_id).into()),
                ("Authenticated by node", (&entry.authenticated_by_node).into()),
                ("Log index", entry.log_index.into()),
                ("Hash", hex(&response.hash).into()),
                ("Previous hash", hex(&entry.previous_entry_hash).into()),
                ("Signed", (if response.sealed { "yes" } else { "not yet" }).into()),
            ]),
            decision_inputs(&entry),
        ])
    });
    ctx.page("Audit entry", Refresh::Never, None, body)
}

/// Renders the recorded inputs of a verdict, as `haltgate explain` prints them.
fn decision_inputs(entry: &AuditEntry) -> Option<Html> {
    let lines = ::audit::facts::lines(&wire::audit::entry(entry).ok()?)?;
    let pairs = lines
        .iter()
        .map(|(name, value)| (name.replace('_', " "), value.into()));
    (!lines.is_empty()).then(|| all![tag("h2").children("Decision inputs"), property_list(pairs)])
}
