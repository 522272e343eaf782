//! What a channel is told: the same words and fields on every way.

use std::time::Duration;

use audit::{Entry, Kind};
use cluster::Node;
use decision::{ApprovalId, Timestamp, hex, params};
use machine::row::Approval;
use serde_json::{Map, Value, json};
use store::ParamsKind;
use wire::validate::{escape, is_visible};

use crate::config::ChannelConfig;

/// A call's arguments are kept after its entry stands: so many milliseconds pass before each look for them.
const LOOK_AFTER_MS: [u64; 4] = [0, 50, 250, 1_000];

#[derive(Debug)]
pub struct Message {
    /// The same for each delivery, from whichever node.
    pub id: String,
    /// One line for people.
    pub line: String,
    /// Where to decide, or to look.
    pub url: Option<String>,
    /// Of the call's arguments, where the channel may have them.
    pub params: Option<String>,
    /// Which approval it asks about, and the digest of what its approvers are shown.
    pub question: Option<(String, String)>,
    /// All of it for programs.
    pub body: Value,
}

impl Message {
    /// What an entry comes to as things stand now; none where nobody needs to hear of it any more.
    pub async fn of(
        entry: &Entry,
        setting: &ChannelConfig,
        console: Option<&str>,
        node: &Node,
    ) -> Result<Option<Self>, String> {
        if entry.kind == Kind::BudgetAlert {
            return Ok(Some(Self::of_alert(entry, console)));
        }
        if entry.approval_id.is_empty() {
            return Ok(Some(Self::of_halt(entry, console)));
        }
        let id = ApprovalId::parse(&entry.approval_id).map_err(|error| error.to_string())?;
        let found = node.reader().row::<Approval>(&id);
        // An hour after it is over it is forgotten, and nobody waits for it.
        let Some(approval) = found.map_err(|error| error.to_string())? else {
            return Ok(None);
        };
        let is_question = entry.kind == Kind::Verdict;
        // Whoever asks again about the same call waits for the same answer.
        let is_again = is_question
            && (approval.opened_at != entry.timestamp
                || approval.call_number != entry.call_number
                || approval.session.as_str() != entry.session_id);
        let asked_for = approval
            .opened_at
            .plus(decision::DurationNs::from_secs(setting.patience().as_secs()));
        let was_answered_soon = match is_question {
            true => !approval.status.is_open() && setting.patience().as_secs() > 0,
            false => entry.timestamp < asked_for,
        };
        if is_again || was_answered_soon || !setting.is_dear(approval.estimate) {
            return Ok(None);
        }
        let params = match setting.show_params && is_question && approval.status.is_open() {
            true => arguments(node, &id, &approval).await,
            false => None,
        };
        Ok(Some(Self::of_call(entry, &approval, console, params)))
    }

    fn of_call(entry: &Entry, approval: &Approval, console: Option<&str>, params: Option<String>) -> Self {
        let url = console.map(|console| format!("{console}/console/approvals/{}", entry.approval_id));
        let (agent, tool) = (&approval.agent, &approval.tool);
        let call = format!("{tool} of {agent} ({})", approval.organization);
        let (kind, line) = match entry.kind {
            Kind::ApprovalDecided => (
                "approval.decided",
                match entry.detail.as_str() {
                    "" => format!("{}: {} {call}", entry.operator_id, entry.reason),
                    note => format!("{}: {} {call}: {note}", entry.operator_id, entry.reason),
                },
            ),
            Kind::ApprovalExpired => (
                "approval.expired",
                format!("The time of {call} is over: it does not run."),
            ),
            _ => (
                "approval.requested",
                format!(
                    "{agent} of {} waits for a person to decide about {tool}, {} USD, until {}: {}{}",
                    approval.organization,
                    approval.estimate,
                    time(approval.expires_at),
                    approval.why.code(),
                    grounds(approval),
                ),
            ),
        };
        let mut data = json!({
            "approval_id": entry.approval_id,
            "organization_id": approval.organization.as_str(),
            "agent_id": agent.as_str(),
            "session_id": approval.session.as_str(),
            "call_number": approval.call_number,
            "tool_name": tool.as_str(),
            "estimated_cost_usd": approval.estimate.to_string(),
            "reason": approval.why.code(),
            "params_sha256": approval.digest.map(|digest| digest.to_string()),
            "requested_by": approval.requested_by,
            "expires_at": time(approval.expires_at),
            "status": approval.status.as_str(),
        });
        if let (Some(params), Some(data)) = (&params, data.as_object_mut()) {
            data.insert("params_json".to_owned(), params.as_str().into());
        }
        if let (Kind::ApprovalDecided, Some(data)) = (entry.kind, data.as_object_mut()) {
            data.insert("decision".to_owned(), entry.reason.as_str().into());
            data.insert("note".to_owned(), entry.detail.as_str().into());
        }
        let is_question = entry.kind == Kind::Verdict && approval.status.is_open();
        Self {
            question: is_question.then(|| (entry.approval_id.clone(), approval.info_digest.to_string())),
            params,
            ..Self::new(entry, kind, line, url, data)
        }
    }

    fn of_halt(entry: &Entry, console: Option<&str>) -> Self {
        let scope = entry.detail.split(' ').next().unwrap_or_default();
        let mode = entry.detail.split(' ').nth(1).unwrap_or_default();
        let by = &entry.operator_id;
        let (kind, line) = match entry.kind {
            // Not "stopped": the entry does not say which nodes have confirmed.
            Kind::HaltEngaged => (
                "halt.engaged",
                format!("{by} engaged a {mode} of {scope}: {}", entry.reason),
            ),
            Kind::HaltReleased => (
                "halt.released",
                format!("{by} released {scope}: {}", entry.reason),
            ),
            _ => (
                "halt.expired",
                format!("The time of the halt of {scope} is over."),
            ),
        };
        let data = json!({ "scope": scope, "reason": entry.reason, "detail": entry.detail });
        let url = console.map(|console| format!("{console}/console/stop"));
        Self::new(entry, kind, line, url, data)
    }

    fn of_alert(entry: &Entry, console: Option<&str>) -> Self {
        let (named, figures) = entry.detail.split_once(' ').unwrap_or_default();
        let (scope, meter) = named.split_once('#').unwrap_or_default();
        let line = format!(
            "The meter {meter} of {scope} has reached {}: {figures}.",
            entry.reason
        );
        let percent = entry.reason.trim_end_matches('%').parse::<u8>().ok();
        let data = json!({ "scope": scope, "meter": meter, "percent": percent, "detail": entry.detail });
        let url = console.map(|console| format!("{console}/console/budgets?scope={scope}"));
        Self::new(entry, "budget.alert", line, url, data)
    }

    fn new(entry: &Entry, kind: &'static str, line: String, url: Option<String>, mut data: Value) -> Self {
        let of_all = [
            ("audit_sequence", Value::from(entry.sequence)),
            ("operator_id", entry.operator_id.as_str().into()),
            ("url", url.as_deref().into()),
        ];
        let fields = data.as_object_mut().into_iter();
        fields.for_each(|fields| fields.extend(of_all.clone().map(|(name, value)| (name.to_owned(), value))));
        let mut body = Map::new();
        body.insert("type".to_owned(), kind.into());
        body.insert("timestamp".to_owned(), time(entry.timestamp).into());
        body.insert("data".to_owned(), data);
        Self {
            id: format!("msg_{}", hex(&entry.entry_id)),
            line: visible(&line),
            url,
            params: None,
            question: None,
            body: Value::Object(body),
        }
    }
}

/// What else a button's digest is of: a sentence for each, behind a full stop.
fn grounds(approval: &Approval) -> String {
    let it = &approval.metering;
    let sentences = [
        approval.noticed.as_ref().map(ToString::to_string),
        (!it.model.is_empty()).then(|| format!("It is for the model {}.", it.model)),
        (it.tokens > 0).then(|| format!("It holds {} tokens.", it.tokens)),
        (!it.exceeded_meter.is_empty()).then(|| format!("Too little is left: {}.", it.exceeded_meter)),
    ];
    let said = Vec::from_iter(sentences.into_iter().flatten()).join(" ");
    if said.is_empty() {
        said
    } else {
        format!(". {said}")
    }
}

/// Exactly the bytes that would run, from whichever node has them.
async fn arguments(node: &Node, id: &ApprovalId, approval: &Approval) -> Option<String> {
    let age = node.progress().log_time.since(approval.opened_at);
    for pause in LOOK_AFTER_MS {
        tokio::time::sleep(Duration::from_millis(pause)).await;
        if let Some(held) = node
            .pending_params().get(&approval.organization, id, ParamsKind::Call)
            .await
        {
            let is_whole = params::inspect(&held).digest == approval.digest;
            return String::from_utf8(held).ok().filter(|_| is_whole);
        }
        // Those of an older call are lost, and other messages wait.
        if age.secs() > 1 {
            break;
        }
    }
    None
}

/// Names, notes and reasons are other people's text: what would hide or turn the words around it is written out.
pub fn visible(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        match is_visible(c) {
            true => shown.push(c),
            false => shown.push_str(&escape(c)),
        }
    }
    shown
}

/// RFC 3339, to the second.
fn time(at: Timestamp) -> String {
    let seconds = i64::try_from(at.nanos() / 1_000_000_000).unwrap_or(i64::MAX);
    prost_types::Timestamp { seconds, nanos: 0 }.to_string()
}

#[cfg(test)]
pub mod tests {
    use audit::{Entry, Kind};
    use decision::Timestamp;

    use super::Message;

    pub fn stopped() -> Message {
        let entry = Entry {
            sequence: 7,
            entry_id: [1; 16],
            operator_id: "org/acme/operator/olga".to_owned(),
            reason: "it \u{202e}spends <!channel>".to_owned(),
            detail: "org/acme halt epoch 3".to_owned(),
            ..Entry::blank(
                Kind::HaltEngaged,
                Timestamp::from_nanos(1_700_000_000_123_456_789),
            )
        };
        Message::of_halt(&entry, Some("https://h:8443"))
    }

    pub fn asked(params: Option<String>) -> Message {
        Message {
            question: Some(("apr_1".to_owned(), "0101".to_owned())),
            params,
            ..stopped()
        }
    }

    #[test]
    fn a_message_has_its_fields_and_hides_nothing() {
        let message = stopped();
        assert_eq!(message.id, "msg_01010101010101010101010101010101");
        assert_eq!(
            message.line,
            "org/acme/operator/olga engaged a halt of org/acme: it \\u202espends <!channel>"
        );
        assert_eq!(
            message.body,
            serde_json::json!({
                "type": "halt.engaged",
                "timestamp": "2023-11-14T22:13:20Z",
                "data": {
                    "scope": "org/acme",
                    "reason": "it \u{202e}spends <!channel>",
                    "detail": "org/acme halt epoch 3",
                    "operator_id": "org/acme/operator/olga",
                    "audit_sequence": 7,
                    "url": "https://h:8443/console/stop",
                },
            })
        );
    }
}
