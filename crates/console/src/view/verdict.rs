//! Displays verdicts and explains their reasons in plain words.

use std::collections::BTreeMap;

use audit::facts::DecisionInputs;
use decision::{Reason, ToolName};
use maud::{Markup, html};
use wire::agent::labels::describe_findings;
use wire::proto::shackle::v1::{AuditEntry, Verdict};

use crate::view::format::{dollars, scope_name, sentence_case};
use crate::view::widgets::{Tone, badge};

/// The messages of policy rules, by rule ID.
pub type RuleMessages = BTreeMap<String, String>;

/// Returns the color and the name of a verdict.
pub const fn verdict_style(verdict: Verdict) -> Option<(Tone, &'static str)> {
    match verdict {
        Verdict::Unspecified => None,
        Verdict::Allow => Some((Tone::Good, "Allowed")),
        Verdict::Deny => Some((Tone::Bad, "Denied")),
        Verdict::Hitl => Some((Tone::Warning, "Needs approval")),
    }
}

/// Renders a verdict. The result is empty if there is none.
pub fn verdict_badge(verdict: Verdict) -> Markup {
    let style = verdict_style(verdict);
    style.map(|(tone, name)| badge(tone, name)).unwrap_or_default()
}

/// Renders an approver's decision, as an `approval_decided` entry records it in its reason.
pub fn decision_badge(decision: &str) -> Markup {
    match decision {
        "approve" => badge(Tone::Good, "Approved"),
        "modify" => badge(Tone::Good, "Approved as edited"),
        "reject" => badge(Tone::Bad, "Rejected"),
        "defer" => badge(Tone::Warning, "Deferred"),
        "escalate" => badge(Tone::Warning, "Escalated"),
        other => badge(Tone::Neutral, sentence_case(other)),
    }
}

/// Returns the model if the tool name is that of a model call.
pub fn called_model(tool_name: &str) -> Option<&str> {
    tool_name.strip_prefix(ToolName::MODEL_CALL_PREFIX)
}

/// Returns the name of the tool or model that was called.
pub fn call_name(tool_name: &str) -> &str {
    called_model(tool_name).unwrap_or(tool_name)
}

/// Explains a reason code in one sentence.
pub fn reason_text(code: &str) -> Markup {
    match Reason::parse(code) {
        Some(Reason::Policy(rule)) if rule != "error" => html! { "The rule " b { (rule) } " matched." },
        Some(Reason::Observed(inner)) => {
            html! { "Observe mode did not stop this call. " (reason_text(&inner.code())) }
        }
        // The payload names a meter as `SCOPE#METER`.
        Some(Reason::ParentGuardDenied(blocker)) if blocker.contains('#') => {
            let (scope, meter) = blocker.split_once('#').unwrap_or_default();
            html! { "The limit “" (meter) "” of " b { (scope_name(scope).0) } " has too little left." }
        }
        // The later sentences of an explanation tell the agent what to do instead.
        Some(reason) => {
            html! { (reason.explanation().split_inclusive(". ").next().unwrap_or_default().trim_end()) }
        }
        None => html! { (code) },
    }
}

/// Explains the verdict of an audit entry with the inputs that the entry records. The result is
/// empty for a call that was simply within all limits.
pub fn explanation(entry: &AuditEntry, messages: &RuleMessages) -> Markup {
    let reason = Reason::parse(&entry.reason);
    if reason == Some(Reason::WithinThresholds) {
        return Markup::default();
    }
    let decoded = wire::audit::entry(entry).ok();
    let inputs = decoded.as_ref().and_then(DecisionInputs::from_entry);
    let DecisionInputs {
        metadata, enforced, ..
    } = inputs.unwrap_or_default();
    let details = match &reason {
        Some(Reason::Policy(rule)) => {
            let signals = metadata.signals.iter();
            let signals = signals.filter(|signal| wire::agent::labels::is_relevant(*signal, &entry.reason));
            let signals: decision::Signals = signals.collect();
            html! {
                @if let Some(message) = messages.get(rule) {
                    (message)
                } @else {
                    (describe_findings(&signals.names(), &Default::default()))
                }
            }
        }
        Some(
            Reason::BudgetExhausted
            | Reason::BudgetOverrun
            | Reason::BudgetThreshold
            | Reason::CallLimitExceeded
            | Reason::OrganizationQuotaExceeded
            | Reason::ParentGuardDenied(_),
        ) => html! {
            "The call was estimated at " (dollars(enforced.estimate.nanos())) "."
            @if let Some(meter) = metadata.exceeded_meter {
                " " (meter_usage(meter))
            } @else if let Some(budget) = &enforced.budget {
                " The budget had " (dollars(budget.available.nanos())) " of " (dollars(budget.initial.nanos())) " left."
            }
        },
        Some(Reason::MaxRepeatExceeded) => html! {
            @if let Some(limit) = enforced.max_repeat { "The guard allows at most " (limit) "." }
        },
        _ => Markup::default(),
    };
    html! { (reason_text(&entry.reason)) " " (details) }
}

/// Rewords the usage that a verdict records for the meter that it would exceed.
fn meter_usage(recorded: &str) -> String {
    match recorded.split(' ').collect::<Vec<_>>().as_slice() {
        [_, "spent", spent, "held", held, "of", limit, unit, ..] => {
            let unit = unit.replace("usd", "USD");
            format!("Of {limit} {unit}, {spent} had been used and {held} was on hold.")
        }
        _ => format!("It would exceed this meter: {recorded}"),
    }
}
