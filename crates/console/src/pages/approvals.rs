//! What waits for people: open questions, the oldest first.

use axum::extract::{Query, State};
use axum::response::Response;
use decision::Reason;
use gateway::{RequestMeta, RpcClient};
use wire::RpcError;
use wire::proto::haltgate::admin::v1 as admin;

use crate::auth::PageContext;
use crate::html::{Html, all, at, tag};
use crate::layout::{Refresh, dollars, facts, rows};

/// So many are looked at; whoever has more needs another guard first.
const PAGE: u32 = 1_000;

/// The letters after the `?`: pairs, of which unknown ones mean nothing.
pub type Wanted = Query<Vec<(String, String)>>;

pub fn wanted(Query(pairs): &Wanted, name: &str) -> String {
    let found = pairs.iter().find(|(known, _)| known == name);
    found.map_or(String::new(), |(_, text)| text.trim().to_owned())
}

pub async fn list(
    State(cluster): State<RpcClient>,
    query: Wanted,
    guest: PageContext,
    asked: RequestMeta,
) -> Response {
    let (filter, is_all) = (wanted(&query, "filter"), wanted(&query, "all") == "yes");
    let body = open(&cluster, &asked, &filter, is_all).await;
    guest.page("Approvals", Refresh::Told, None, body)
}

async fn open(
    cluster: &RpcClient,
    asked: &RequestMeta,
    filter: &str,
    is_all: bool,
) -> Result<Html, RpcError> {
    let request = admin::ApprovalsListRequest {
        all: is_all,
        page_size: PAGE,
        ..Default::default()
    };
    let answer = cluster.ask(asked, request).await?;
    let small = filter.to_lowercase();
    let is_meant = |approval: &admin::Approval| {
        let texts = [
            &approval.tool_name,
            &approval.agent_id,
            &approval.organization_id,
            &approval.reason,
        ];
        texts.iter().any(|text| text.to_lowercase().contains(&small))
    };
    let mut approvals = answer.approvals;
    approvals.retain(is_meant);
    approvals.sort_by_key(|approval| (approval.opened_at_ns, approval.approval_id.clone()));
    let waiting = approvals.iter().filter(|approval| is_open(approval)).count();
    let said = match waiting {
        0 => "No call waits for you.".to_owned(),
        1 => "1 call waits for a decision.".to_owned(),
        more => format!("{more} calls wait for a decision."),
    };
    let more = (!answer.next_page_token.is_empty()).then(|| {
        let words = format!("These are the first {PAGE}: decide some to see the others.");
        tag("p").class("none").children(words)
    });
    Ok(all![
        tag("h1").children("Approvals"),
        tag("p").attr("data-said", &said).class("sum").children(&said),
        search(filter, is_all),
        rows(
            approvals.iter().map(row).collect(),
            "Nothing here. New questions appear by themselves."
        ),
        more,
    ])
}

fn search(filter: &str, is_all: bool) -> Html {
    let field = tag("input")
        .attr("type", "search")
        .attr("name", "filter")
        .attr("value", filter);
    let field = field
        .attr("aria-label", "Tool, agent, organization or reason")
        .attr("placeholder", "Tool, agent, reason");
    let all = tag("input")
        .attr("type", "checkbox")
        .attr("name", "all")
        .attr("value", "yes")
        .bool_attr("checked", is_all);
    tag("form")
        .attr("role", "search")
        .class("search")
        .to(&at("/console/approvals"))
        .children(all![
            field.void(),
            tag("label")
                .class("tick")
                .children(all![all.void(), " with those of the last hour"]),
            tag("button").children("Filter"),
        ])
}

fn row(approval: &admin::Approval) -> Html {
    let link = tag("a").class("name").attr("data-row", &approval.approval_id);
    let link = link.to(&at("/console/approvals").part(&approval.approval_id));
    let left = match is_open(approval) {
        true => time_left(approval.expires_at_ns),
        false => Html::default(),
    };
    all![
        link.children(&approval.tool_name),
        facts([
            (
                "Agent",
                format!("{} of {}", approval.agent_id, approval.organization_id).into()
            ),
            ("May cost", dollars(approval.estimate_nanos)),
            ("Why", why(&approval.reason)),
            ("State", status(approval)),
            ("Time left", left),
        ]),
    ]
}

pub fn is_open(approval: &admin::Approval) -> bool {
    matches!(status_word(approval), "pending" | "deferred" | "escalated")
}

pub fn status_word(approval: &admin::Approval) -> &'static str {
    gateway::approval_word(approval.status()).unwrap_or("unknown")
}

pub fn status(approval: &admin::Approval) -> Html {
    let words = match status_word(approval) {
        "pending" => "waits",
        "deferred" => "put off, waits",
        "escalated" => "handed up, waits",
        "approved" => "approved, waits for the agent",
        "modified" => "edited, waits for the agent",
        "consumed" => "approved, and it ran",
        "expired" => "its time was over, nothing runs",
        "cancelled" => "taken back, nothing runs",
        word => word,
    };
    words.into()
}

/// The reason of the verdict in the sentence that agents get, too; of a rule its name.
pub fn why(reason: &str) -> Html {
    match (reason.strip_prefix("policy:"), Reason::parse(reason)) {
        (Some(rule), _) => all!["Rule ", tag("b").children(rule)],
        (None, Some(known)) => known.explanation().into(),
        (None, None) => reason.into(),
    }
}

/// Counted on by the script; without it, as of when the page was made.
pub fn time_left(expires_at_ns: i64) -> Html {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now = i64::try_from(since.unwrap_or_default().as_nanos()).unwrap_or(i64::MAX);
    let seconds = expires_at_ns.saturating_sub(now).max(0) / 1_000_000_000;
    let words = match (seconds / 60, seconds % 60) {
        (0, 0) => "over".to_owned(),
        (0, seconds) => format!("{seconds} s"),
        (minutes, seconds) => format!("{minutes} min {seconds:02} s"),
    };
    tag("span").attr("data-left", seconds.to_string()).children(words)
}
