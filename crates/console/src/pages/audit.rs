//! Browses the audit log and verifies its most recent entries.
//!
//! The log is a hash chain whose entries are numbered from 1. A seal contains the signatures of a
//! range of entries, so the newest entries are unsigned until their seal is written.

use std::collections::VecDeque;

use ::audit::{KeyRing, Start, Unsealed, Verifier};
use axum::extract::Path;
use axum::response::Response;
use decision::hex;
use futures::StreamExt as _;
use wire::proto::haltgate::audit::v1 as audit;
use wire::proto::haltgate::audit::v1::audit_stream_response::Item;
use wire::proto::shackle::v1::{AuditEntry, Verdict};
use wire::{Code, RpcError, ValidationError};

use crate::auth::PageContext;
use crate::form::{CsrfForm, QueryParams, query_param};
use crate::html::{Html, html, tag, url};
use crate::layout::{Notice, Refresh, incomplete_response};
use crate::widgets::{link, paragraph, property_list, rows, styled_link, time};

/// The number of entries on one page of the complete log.
const PAGE_SIZE: u64 = 50;

/// The number of recent entries that are searched for a session's entries.
const SESSION_SEARCH_ENTRIES: u64 = 10_000;
/// The maximum number of entries that are displayed for one session.
const SESSION_ENTRIES_MAX: usize = 200;
/// The number of recent entries that are verified.
const VERIFY_ENTRIES: u64 = 1_000;

/// Shows the entries of the session that the query parameter `of` names. Without that parameter, it
/// shows one page of the complete log.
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

/// Returns the number of entries in the audit log.
async fn fetch_log_size(ctx: &PageContext) -> Result<u64, RpcError> {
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

/// Renders one page of entries, newest first. It ends before the sequence number `before`, or at
/// the end of the log.
async fn recent_entries(ctx: &PageContext, before: Option<u64>) -> Result<Html, RpcError> {
    let log_size = fetch_log_size(ctx).await?;
    let to = before.map_or(log_size, |before| before.saturating_sub(1));
    let to = to.min(log_size).max(1);
    let from = to.saturating_sub(PAGE_SIZE - 1).max(1);
    let entries = entry_rows(ctx, from, to, |_| true).await?;
    let older = url("/console/audit").query("before", &from.to_string());
    // A user who is limited to one organization sees only part of the hash chain and cannot verify
    // it.
    let verify_form = ctx.user.organization.is_none().then(|| {
        let button = tag("button").children(format!("Verify the latest {VERIFY_ENTRIES} entries"));
        ctx.form(&url("/console/audit"), button)
    });
    Ok(html![
        tag("h1").children("Audit log"),
        tag("p").class("summary").children(html![
            format!("Entries {from} to {to} of {log_size}. "),
            tag("code").children("haltgate audit export"),
            " writes the complete log to a file, and ",
            tag("code").children("haltgate audit verify"),
            " verifies that file offline.",
        ]),
        verify_form,
        rows(entries, "You do not have access to any entries in this range."),
        (from > 1).then(|| styled_link("next", &older, "Older entries")),
    ])
}

/// Renders a session's entries, newest first.
async fn session_entries(ctx: &PageContext, session: &str) -> Result<Html, RpcError> {
    let log_size = fetch_log_size(ctx).await?;
    let from = log_size.saturating_sub(SESSION_SEARCH_ENTRIES - 1).max(1);
    let entries = entry_rows(ctx, from, log_size, |entry| entry.session_id == session).await?;
    let session_url = url("/console/sessions").segment(session);
    let summary = format!(
        "This session's latest entries (at most {SESSION_ENTRIES_MAX}) between entries {from} and {log_size} of the audit log."
    );
    // The first argument of `paragraph` is a CSS class. `path` is the class of breadcrumb links.
    Ok(html![
        paragraph("path", link(&session_url, "Back to the session")),
        tag("h1").children(session),
        paragraph("summary", summary),
        rows(entries, "This session has no entries in this range."),
    ])
}

/// Renders the entries in an inclusive range that pass `filter`, newest first. Only the newest
/// `SESSION_ENTRIES_MAX` of them are kept.
async fn entry_rows(
    ctx: &PageContext,
    from: u64,
    to: u64,
    filter: impl Fn(&AuditEntry) -> bool,
) -> Result<VecDeque<Html>, RpcError> {
    let mut entries = VecDeque::new();
    let visit = |item| {
        if let Item::Entry(entry) = item
            && filter(&entry)
        {
            entries.push_front(row(&entry));
            entries.truncate(SESSION_ENTRIES_MAX);
        }
        Ok(())
    };
    read_range(ctx, from, to, visit).await?;
    Ok(entries)
}

/// Verifies the most recent entries in the same way as `haltgate audit verify`. It trusts the
/// public keys that the cluster reports.
async fn verify_recent(ctx: &PageContext) -> Result<String, RpcError> {
    let mut ring = KeyRing::default();
    for key in &ctx.call(audit::AuditListKeysRequest {}).await?.keys {
        let key = wire::audit::key(key)?;
        ring.trust(key.public, key.node).map_err(verification_error)?;
        if let Some(sequence) = key.retired_at {
            ring.retire(&key.key_id, sequence).map_err(verification_error)?;
        }
    }
    let log_size = fetch_log_size(ctx).await?;
    let sequence = log_size.saturating_sub(VERIFY_ENTRIES - 1).max(1);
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
        .map_err(verification_error)
    };
    read_range(ctx, sequence, log_size, visit).await?;
    let report = verifier.finish(Unsealed::Allow).map_err(verification_error)?;
    let unsigned = match report.unsealed {
        0 => String::new(),
        count => format!(", except for the last {count}, which are not signed yet"),
    };
    Ok(format!(
        "Entries {} to {} are intact and signed{unsigned}. They were verified with the keys that this cluster reports.",
        report.first, report.last
    ))
}

fn verification_error(error: impl ToString) -> RpcError {
    RpcError::new(Code::FailedPrecondition, error.to_string())
}

fn row(entry: &AuditEntry) -> Html {
    let target = url("/console/audit").segment(&entry.sequence.to_string());
    html![
        verdict_badge(entry),
        styled_link("name", &target, format!("{} {}", entry.sequence, kind(entry))),
        property_list()
            .row("Time", time(entry.timestamp_ns))
            .row("User", &entry.operator_id)
            .row("Agent", &entry.agent_id)
            .row("Tool or model", &entry.tool_name)
            .row("Reason", &entry.reason),
        (!entry.detail.is_empty()).then(|| paragraph("quiet detail", &entry.detail)),
    ]
}

/// Renders an entry's verdict, followed by a space. Returns `None` if the entry has no verdict.
fn verdict_badge(entry: &AuditEntry) -> Option<Html> {
    let class = match entry.verdict() {
        Verdict::Unspecified => return None,
        Verdict::Allow => "verdict good",
        Verdict::Deny => "verdict bad",
        Verdict::Hitl => "verdict",
    };
    Some(html![
        tag("b").class(class).children(entry.verdict().as_str_name()),
        " "
    ])
}

/// Formats an entry's kind for display, such as "halt engaged" for `halt_engaged`.
fn kind(entry: &AuditEntry) -> String {
    entry.kind.replace('_', " ")
}

pub async fn show(Path(sequence): Path<String>, ctx: PageContext) -> Response {
    let body = entry_details(&ctx, &sequence).await;
    ctx.page("Audit entry", Refresh::Never, None, body)
}

async fn entry_details(ctx: &PageContext, sequence: &str) -> Result<Html, RpcError> {
    let sequence = sequence
        .parse()
        .map_err(|_| ValidationError::new("sequence", "must be a number"))?;
    let response = ctx.call(audit::AuditGetEntryRequest { sequence }).await?;
    let entry = response.entry.ok_or_else(incomplete_response)?;
    Ok(html![
        paragraph("path", link(&url("/console/audit"), "All entries")),
        tag("h1").children(html![
            verdict_badge(&entry),
            format!("Entry {}: {}", entry.sequence, kind(&entry))
        ]),
        property_list()
            .row("Time", time(entry.timestamp_ns))
            .row("User", &entry.operator_id)
            .row("Organization", &entry.organization_id)
            .row("Agent", &entry.agent_id)
            .row("Session", &entry.session_id)
            .row("Tool or model", &entry.tool_name)
            .row("Reason", &entry.reason)
            .row("All reasons", entry.all_reasons.join(", "))
            .row("Detail", &entry.detail)
            .row("Request ID", &entry.request_id)
            .row("Authenticated by node", &entry.authenticated_by_node)
            .row("Log index", entry.log_index)
            .row("Hash", hex(&response.hash))
            .row("Previous hash", hex(&entry.previous_entry_hash))
            .row("Signed", if response.sealed { "yes" } else { "not yet" }),
        decision_inputs(&entry),
    ])
}

/// Renders the recorded inputs of a verdict, as `haltgate explain` prints them.
fn decision_inputs(entry: &AuditEntry) -> Option<Html> {
    let lines = ::audit::facts::lines(&wire::audit::entry(entry).ok()?)?;
    let mut inputs = property_list();
    for (name, value) in &lines {
        inputs = inputs.row(&name.replace('_', " "), value);
    }
    (!lines.is_empty()).then(|| html![tag("h2").children("Decision inputs"), inputs])
}
