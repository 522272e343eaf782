//! Formats replies, audit entries and rows as script output.

use std::collections::BTreeMap;

use haltgate_audit::Entry;
use haltgate_decision::{NanoUsd, Timestamp};
use haltgate_state_machine::Refusal;
use haltgate_state_machine::query::{self, BlockCause};
use haltgate_state_machine::reply::{Reply, VerdictReply};
use haltgate_state_machine::row::{Cluster, Key, Requester, Row};

use super::usage::{format_usage_key, is_usage};

pub fn format_reply(reply: &Reply) -> String {
    match reply {
        Reply::Done(_) => "done".to_owned(),
        Reply::NeedsSecondApprover(_) => "needs a second user".to_owned(),
        Reply::Registered(registered) => format!(
            "{} guard version {}",
            registered.session, registered.guard.version
        ),
        Reply::Verdict(reply) => verdict(reply),
        Reply::Settled(settled) => format!(
            "settled charged {} remaining {}{}{}",
            settled.charged,
            amount(settled.remaining),
            if settled.replayed { " replayed" } else { "" },
            String::from_iter(settled.warnings.iter().map(|warning| format!(" | {warning}")))
        ),
        Reply::Guard(guard, _) => format!("guard version {}", guard.version),
        Reply::Bundle(versions, _) => format!("guard versions {versions:?}"),
        Reply::Halt(halt) => format!(
            "{} {} for {:?} epoch {}{}",
            if halt.engaged { "engaged" } else { "released" },
            format!("{:?}", halt.mode).to_lowercase(),
            halt.reason,
            halt.position.halt_epoch,
            if halt.needs_second_approver {
                ", a second user must confirm"
            } else {
                ""
            }
        ),
        Reply::Reevaluate(_) => "reevaluate".to_owned(),
        Reply::OtherVersion(active) => format!("version {active} is active"),
        Reply::Redeemed(redeemed) => match &redeemed.refused {
            None if redeemed.replayed => "redeemed replayed".to_owned(),
            None => "redeemed".to_owned(),
            Some(reason) => format!("not redeemed: {reason}"),
        },
        Reply::Session(status, _) => format!("session {status:?}"),
        Reply::HeartbeatsLeft(sessions) => format!("{} heartbeats left", sessions.len()),
        Reply::TimersFired(more_due) => format!("timers fired, more due: {more_due}"),
        Reply::Approval(approval) => {
            let successor = approval.successor.as_ref();
            format!(
                "{} {:?}{}",
                approval.id,
                approval.status,
                successor.map_or(String::new(), |value| format!(
                    " n={} nonce={}",
                    value.call_number, value.nonce
                ))
            )
        }
        Reply::Issued(issued) => format!("key {} until {}", issued.id, seconds(issued.expires_at)),
        Reply::Refused(refusal) => format!("{}: {refusal}", refusal_name(refusal)),
    }
}

/// Formats a verdict with its reason, any secondary reasons (each after a `+`), and the optional
/// parts of the reply.
pub fn verdict(reply: &VerdictReply) -> String {
    let mut text = format!("{} {}", reply.verdict, reply.reason);
    for also in &reply.also {
        text.push_str(&format!(" +{also}"));
    }
    text.push_str(&format!(
        " | left {} repeats {}",
        amount(reply.remaining),
        reply.repeats
    ));
    if let Some(id) = &reply.approval_id {
        text.push_str(&format!(" {id}"));
    }
    if let Some(scope) = &reply.blocked_by {
        text.push_str(&format!(" blocked by {scope}"));
    }
    if let Some(wait) = reply.retry_after {
        text.push_str(&format!(" retry after {}", seconds(Timestamp::ZERO.plus(wait))));
    }
    if let Some(tokens) = reply.max_output_tokens {
        text.push_str(&format!(" output {tokens}"));
    }
    if reply.is_strict.is_some() {
        text.push_str(" strict");
    }
    if let Some(owner) = reply.shadow_owner {
        text.push_str(&format!(" shadow {owner}"));
    }
    if reply.authorization.is_some() {
        text.push_str(" ticket");
    }
    for warning in &reply.warnings {
        text.push_str(&format!(" warning {}", warning.as_str()));
    }
    if let Some(findings) = &reply.findings {
        text.push_str(&format!(" | {findings}"));
    }
    if reply.replayed {
        text.push_str(&format!(" replayed from #{}", reply.position.sequence));
    }
    text
}

/// Returns the name of the refusal's variant, which is the start of its `Debug` output.
pub fn refusal_name(refusal: &Refusal) -> String {
    let name = format!("{refusal:?}");
    name.split('(').next().unwrap_or_default().to_owned()
}

/// Formats an audit entry as its number and kind, followed by the fields that are set.
pub fn format_entry(entry: &Entry) -> String {
    let mut fields = vec![format!("#{} {}", entry.sequence, entry.kind)];
    let call = (entry.call_number != 0).then(|| format!("call {}", entry.call_number));
    let balance_change = (entry.budget_before != entry.budget_after)
        .then(|| format!("{} → {}", entry.budget_before, entry.budget_after));
    let operator = (!entry.operator_id.is_empty()).then(|| format!("by {}", entry.operator_id));
    let details =
        [entry.reason.clone(), entry.detail.to_string()].map(|text| (!text.is_empty()).then_some(text));
    fields.extend(entry.verdict.map(|verdict| verdict.to_string()));
    fields.extend(
        call.into_iter()
            .chain(balance_change)
            .chain(operator)
            .chain(details.into_iter().flatten()),
    );
    fields.join(" · ")
}

pub fn amount(amount: Option<NanoUsd>) -> String {
    amount.map_or("-".to_owned(), |amount| amount.to_string())
}

pub fn seconds(time: Timestamp) -> String {
    let span = time.since(Timestamp::ZERO);
    match span.nanos() % 1_000_000_000 {
        0 => format!("{}s", span.secs()),
        rest => format!("{}s+{rest}ns", span.secs()),
    }
}

/// Formats the number of rows in each nonempty table, except for the usage totals.
pub fn tables(rows: &BTreeMap<Key, Row>) -> String {
    let mut counts = BTreeMap::<String, u64>::new();
    for key in rows.keys().filter(|key| !is_usage(key)) {
        let name = format!("{key:?}");
        let name = name.split('(').next().unwrap_or_default().to_owned();
        *counts.entry(name).or_default() += 1;
    }
    counts
        .iter()
        .map(|(name, count)| format!("{name} {count}\n"))
        .collect()
}

impl super::Script {
    /// Lists what is blocked, as a user of an organization or a cluster-wide user sees it.
    pub fn blocked(&self, organization: Option<&str>) -> String {
        let blocked = query::blocked(&self.rows, &crate::queries::principal(organization), self.now).unwrap();
        let lines = blocked.blocks.iter().map(|block| match &block.cause {
            BlockCause::Trip(reason, at) => {
                format!("  {}: tripped by {reason} at {}\n", block.scope, seconds(*at))
            }
            BlockCause::Pause(pause) => format!(
                "  {}: paused by {} for {:?}\n",
                block.scope, pause.by, pause.reason
            ),
            other => format!("  {}: {other:?}\n", block.scope),
        });
        format!("blocked:\n{}", String::from_iter(lines))
    }

    /// Formats the part of the state that `subject` names, for the `dump` command.
    pub fn dump(&self, subject: &str) -> String {
        if matches!(subject, "balances" | "estimated" | "exhausted") {
            return self.dump_balances(subject);
        }
        let mut output = String::new();
        for (key, row) in &self.rows {
            let line = match (subject, key, row) {
                ("session", Key::Session(id), Row::Session(session)) => format!(
                    "{id}: {:?} calls {} highest {} last seen {} trip {} waits {}",
                    session.status,
                    session.total_calls,
                    session.highest_call,
                    seconds(session.last_activity),
                    session
                        .trip
                        .as_ref()
                        .map_or("-".to_owned(), |trip| trip.reason.to_string()),
                    session.waiting.first().map_or(0, |waiting| waiting.call_number),
                ),
                ("labels", Key::Session(id), Row::Session(session)) => {
                    let combined =
                        haltgate_state_machine::guard::evaluate::labels(&self.rows, session, self.now)
                            .unwrap();
                    format!(
                        "{id}: [{}], with its agent's [{combined}]",
                        session.labels.clone().unwrap_or_default()
                    )
                }
                ("runs", Key::Run(id), Row::Run(run)) => format!(
                    "{id}: open {} halted {} paused {} tripped {} labels [{}] expires {}",
                    run.is_open,
                    run.halt.is_some(),
                    run.pause.is_some(),
                    run.trip.is_some(),
                    run.labels.clone().unwrap_or_default(),
                    run.expires_at.map_or("never".to_owned(), seconds),
                ),
                ("calls", Key::Call(_, number), Row::Call(call)) => {
                    format!("{number}: nonce {} {:?}", call.nonce, call.phase)
                }
                ("holds", Key::Hold(_, number), Row::Hold(hold)) => format!(
                    "{number}: {} open {} charged {} until {}",
                    hold.amount,
                    hold.open,
                    hold.charged,
                    seconds(hold.expires_at)
                ),
                ("halts", Key::Halt(scope), Row::Halts(halts)) => {
                    Vec::from_iter(halts.all.iter().map(|halt| {
                        format!(
                            "{scope}: engaged {} for {:?} by {} epoch {}, {} changes",
                            halt.engaged,
                            halt.reason,
                            halt.by,
                            halt.epoch,
                            halt.history.len()
                        )
                    }))
                    .join("\n")
                }
                ("channels", Key::Channel(name), Row::ChannelCursor(channel)) => {
                    format!("{name}: delivered to {}", channel.delivered_to)
                }
                ("usage", key, _) if is_usage(key) => format_usage_key(key),
                ("timers", Key::Timer(at, timer), _) if !is_usage(key) => {
                    format!("{}: {timer:?}", seconds(*at))
                }
                ("requests", Key::Request(Requester::Session(_), id), _) => format!("{id}"),
                _ => continue,
            };
            output.push_str(&line);
            output.push('\n');
        }
        // Print the decision inputs of the newest audit entry that records any.
        if let ("facts", Some(entry)) = (subject, self.entries.iter().rfind(|entry| entry.facts.is_some())) {
            let lines = haltgate_audit::facts::lines(entry).unwrap().into_iter();
            output = lines.map(|(name, value)| format!("{name}: {value}\n")).collect();
        }
        if subject == "tables" {
            output = tables(&self.rows);
        }
        if let ("time", Some(Row::Cluster(Cluster { now, halt_epoch, .. }))) =
            (subject, self.rows.get(&Key::Cluster))
        {
            output = format!("log time {} halt epoch {halt_epoch}\n", seconds(*now));
        }
        output
    }
}
