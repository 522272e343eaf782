//! The record: its newest entries, those of a session, and one by one.

use std::collections::VecDeque;

use ::audit::{KeyRing, Start, Unsealed, Verifier};
use axum::extract::{Path, State};
use axum::response::Response;
use decision::hex;
use futures::StreamExt as _;
use gateway::{RequestMeta, RpcClient};
use wire::proto::haltgate::audit::v1 as audit;
use wire::proto::haltgate::audit::v1::audit_stream_response::Item;
use wire::proto::shackle::v1::AuditEntry;
use wire::{Code, RpcError, ValidationError};

use crate::auth::PageContext;
use crate::form::CsrfForm;
use crate::html::{Html, all, at, tag};
use crate::layout::{Notice, Refresh, facts, missing, rows, time};
use crate::pages::approvals::{Wanted, wanted};

const PAGE: u64 = 50;

/// Entries that are looked through for those of one session, and those that are shown.
const SEARCHED: u64 = 10_000;
const SHOWN: usize = 200;
/// Entries that are proved at once.
const PROVED: u64 = 1_000;

pub async fn list(
    State(cluster): State<RpcClient>,
    query: Wanted,
    guest: PageContext,
    asked: RequestMeta,
) -> Response {
    let of = wanted(&query, "of");
    let body = match of.is_empty() {
        true => newest(&cluster, &guest, &asked, wanted(&query, "before").parse().ok()).await,
        false => of_session(&cluster, &asked, &of).await,
    };
    guest.page("Audit", Refresh::Still, None, body)
}

pub async fn prove(
    State(cluster): State<RpcClient>,
    guest: PageContext,
    asked: RequestMeta,
    _: CsrfForm,
) -> Response {
    let notice = match proved(&cluster, &asked).await {
        Ok(words) => Notice::done(words),
        Err(failure) => Notice::failed("This is not proved.", &failure),
    };
    let body = newest(&cluster, &guest, &asked, None).await;
    guest.page("Audit", Refresh::Still, Some(notice), body)
}

async fn size(cluster: &RpcClient, asked: &RequestMeta) -> Result<u64, RpcError> {
    let answer = cluster
        .ask(asked, audit::AuditGetCheckpointRequest::default())
        .await?;
    Ok(answer.checkpoint.ok_or_else(missing)?.size)
}

/// What the record has from one place to another, the oldest first, one by one.
async fn between(
    cluster: &RpcClient,
    asked: &RequestMeta,
    from_sequence: u64,
    to_sequence: u64,
    mut take: impl FnMut(Item) -> Result<(), RpcError>,
) -> Result<(), RpcError> {
    let request = audit::AuditStreamRequest {
        from_sequence,
        follow: false,
        to_sequence,
    };
    let mut stream = cluster.follow(asked, request).await?;
    while let Some(item) = stream.next().await {
        let item = item.map_err(|status| RpcError::from_status(&status))?;
        item.item.map_or(Ok(()), &mut take)?;
    }
    Ok(())
}

async fn newest(
    cluster: &RpcClient,
    guest: &PageContext,
    asked: &RequestMeta,
    before: Option<u64>,
) -> Result<Html, RpcError> {
    let size = size(cluster, asked).await?;
    let to = before
        .map_or(size, |before| before.saturating_sub(1))
        .min(size)
        .max(1);
    let from = to.saturating_sub(PAGE - 1).max(1);
    let mut entries = Vec::new();
    let take = |item| {
        if let Item::Entry(entry) = item {
            entries.push(row(&entry));
        }
        Ok(())
    };
    between(cluster, asked, from, to, take).await?;
    entries.reverse();
    let older = tag("a")
        .class("next")
        .to(&at("/console/audit").with("before", &from.to_string()));
    // Whoever sees one organization's entries sees a chain with holes.
    let prove = guest.organization().is_none().then(|| {
        let button = tag("button").children(format!("Prove the newest {PROVED}"));
        guest.form(&at("/console/audit"), button)
    });
    Ok(all![
        tag("h1").children("Audit"),
        tag("p").class("sum").children(all![
            format!("Entries {from} to {to} of {size}. "),
            tag("code").children("haltgate audit export"),
            " writes all of them to a file, and ",
            tag("code").children("haltgate audit verify"),
            " proves that without a node.",
        ]),
        prove,
        rows(entries, "None of these entries is yours to see."),
        (from > 1).then(|| older.children("Older entries")),
    ])
}

/// What happened to a session, the newest first.
async fn of_session(cluster: &RpcClient, asked: &RequestMeta, session: &str) -> Result<Html, RpcError> {
    let size = size(cluster, asked).await?;
    let from = size.saturating_sub(SEARCHED - 1).max(1);
    let mut entries = VecDeque::new();
    let take = |item| {
        if let Item::Entry(entry) = item
            && entry.session_id == session
        {
            entries.push_front(row(&entry));
            entries.truncate(SHOWN);
        }
        Ok(())
    };
    between(cluster, asked, from, size, take).await?;
    let link = tag("a").to(&at("/console/sessions").part(session));
    Ok(all![
        tag("p").class("path").children(link.children("The session")),
        tag("h1").children(session),
        tag("p").class("sum").children(format!(
            "The newest {SHOWN} at most, of entries {from} to {size} of the record."
        )),
        rows(entries.into(), "None of these entries is of this session."),
    ])
}

/// Checks the newest entries as `haltgate audit verify` does, by the keys that this cluster names.
async fn proved(cluster: &RpcClient, asked: &RequestMeta) -> Result<String, RpcError> {
    let wrong = |why: &dyn std::fmt::Display| RpcError::new(Code::FailedPrecondition, why.to_string());
    let mut ring = KeyRing::default();
    for key in &cluster.ask(asked, audit::AuditListKeysRequest {}).await?.keys {
        let key = wire::audit::key(key)?;
        ring.trust(key.public, key.node).map_err(|why| wrong(&why))?;
        if let Some(sequence) = key.retired_at {
            ring.retire(&key.key_id, sequence).map_err(|why| wrong(&why))?;
        }
    }
    let size = size(cluster, asked).await?;
    let sequence = size.saturating_sub(PROVED - 1).max(1);
    let start = match sequence {
        1 => Start::Genesis,
        sequence => Start::At { sequence },
    };
    let mut verifier = Verifier::new(start, ring);
    let take = |item| {
        match item {
            Item::Entry(entry) => verifier.push_entry(&wire::audit::entry(&entry)?),
            Item::Seal(seal) => verifier.push_seal(&wire::audit::seal(&seal)?),
        }
        .map_err(|why| wrong(&why))
    };
    between(cluster, asked, sequence, size, take).await?;
    let whole = verifier.finish(Unsealed::Allow).map_err(|why| wrong(&why))?;
    let waiting = match whole.unsealed {
        0 => String::new(),
        some => format!(", but for the last {some}, which wait for a signature"),
    };
    Ok(format!(
        "Entries {} to {} are whole and signed{waiting}, by the keys that this cluster names.",
        whole.first, whole.last
    ))
}

fn row(entry: &AuditEntry) -> Html {
    let link = tag("a")
        .class("name")
        .to(&at("/console/audit").part(&entry.sequence.to_string()));
    all![
        link.children(format!("{} {}", entry.sequence, kind(entry))),
        facts([
            ("At", time(entry.timestamp_ns)),
            ("By", (&entry.operator_id).into()),
            ("Agent", (&entry.agent_id).into()),
            ("Tool", (&entry.tool_name).into()),
            ("Reason", (&entry.reason).into()),
        ]),
        (!entry.detail.is_empty()).then(|| tag("p").class("quiet detail").children(&entry.detail)),
    ]
}

/// `halt_engaged` is read as words.
fn kind(entry: &AuditEntry) -> String {
    entry.kind.replace('_', " ")
}

pub async fn show(
    State(cluster): State<RpcClient>,
    Path(sequence): Path<String>,
    guest: PageContext,
    asked: RequestMeta,
) -> Response {
    let sequence = sequence
        .parse()
        .map_err(|_| RpcError::from(ValidationError::new("sequence", "must be a number")));
    let body = match sequence {
        Ok(sequence) => {
            cluster
                .ask(&asked, audit::AuditGetEntryRequest { sequence })
                .await
        }
        Err(failure) => Err(failure),
    };
    let body = body.and_then(|answer| {
        let entry = answer.entry.ok_or_else(missing)?;
        Ok(all![
            tag("p")
                .class("path")
                .children(tag("a").to(&at("/console/audit")).children("All entries")),
            tag("h1").children(format!("Entry {}: {}", entry.sequence, kind(&entry))),
            facts([
                ("At", time(entry.timestamp_ns)),
                ("By", (&entry.operator_id).into()),
                ("Organization", (&entry.organization_id).into()),
                ("Agent", (&entry.agent_id).into()),
                ("Session", (&entry.session_id).into()),
                ("Tool", (&entry.tool_name).into()),
                ("Reason", (&entry.reason).into()),
                ("All reasons", entry.all_reasons.join(", ").into()),
                ("Detail", (&entry.detail).into()),
                ("Request", (&entry.request_id).into()),
                ("Vouched for by", (&entry.authenticated_by_node).into()),
                ("Log index", entry.log_index.into()),
                ("Its hash", hex(&answer.hash).into()),
                ("The hash before it", hex(&entry.previous_entry_hash).into()),
                ("Signed", (if answer.sealed { "yes" } else { "not yet" }).into()),
            ]),
            made_from(&entry),
        ])
    });
    guest.page("Entry", Refresh::Still, None, body)
}

/// An entry's facts, as `haltgate explain` prints them.
fn made_from(entry: &AuditEntry) -> Option<Html> {
    let lines = ::audit::facts::lines(&wire::audit::entry(entry).ok()?)?;
    let named = lines
        .iter()
        .map(|(name, value)| (name.replace('_', " "), value.into()));
    (!lines.is_empty()).then(|| all![tag("h2").children("What it was made from"), facts(named)])
}
