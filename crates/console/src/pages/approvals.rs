//! What waits for people: open questions, the oldest first.

use axum::extract::{Query, State};
use axum::response::Response;
use decision::Reason;
use gateway::{Asked, Cluster};
use wire::Failure;
use wire::proto::haltgate::admin::v1 as admin;

use crate::auth::Guest;
use crate::html::{Html, all, at, tag};
use crate::layout::{Live, dollars, facts, rows};

/// So many are looked at; whoever has more needs another guard first.
const PAGE: u32 = 1_000;

/// The letters after the `?`: pairs, of which unknown ones mean nothing.
pub type Wanted = Query<Vec<(String, String)>>;

pub fn wanted(Query(pairs): &Wanted, name: &str) -> String {
    let found = pairs.iter().find(|(known, _)| known == name);
    found.map_or(String::new(), |(_, text)| text.trim().to_owned())
}

pub async fn list(State(cluster): State<Cluster>, query: Wanted, guest: Guest, asked: Asked) -> Response {
    let (filter, is_all) = (wanted(&query, "filter"), wanted(&query, "all") == "yes");
    let body = open(&cluster, &asked, &filter, is_all).await;
    guest.page("Approvals", Live::Told, None, body)
}

async fn open(cluster: &Cluster, asked: &Asked, filter: &str, is_all: bool) -> Result<Html, Failure> {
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
        tag("p").class("none").holds(words)
    });
    Ok(all![
        tag("h1").holds("Approvals"),
        tag("p").is("data-said", &said).class("sum").holds(&said),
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
        .is("type", "search")
        .is("name", "filter")
        .is("value", filter);
    let field = field
        .is("aria-label", "Tool, agent, organization or reason")
        .is("placeholder", "Tool, agent, reason");
    let all = tag("input")
        .is("type", "checkbox")
        .is("name", "all")
        .is("value", "yes")
        .has("checked", is_all);
    tag("form")
        .is("role", "search")
        .class("search")
        .to(&at("/console/approvals"))
        .holds(all![
            field.alone(),
            tag("label")
                .class("tick")
                .holds(all![all.alone(), " with those of the last hour"]),
            tag("button").holds("Filter"),
        ])
}

fn row(approval: &admin::Approval) -> Html {
    let link = tag("a").class("name").is("data-row", &approval.approval_id);
    let link = link.to(&at("/console/approvals").part(&approval.approval_id));
    let left = match is_open(approval) {
        true => time_left(approval.expires_at_ns),
        false => Html::default(),
    };
    all![
        link.holds(&approval.tool_name),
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
        (Some(rule), _) => all!["Rule ", tag("b").holds(rule)],
        (None, Some(known)) => known.text().into(),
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
    tag("span").is("data-left", seconds.to_string()).holds(words)
}
