//! The summary that `haltgate run` prints to standard error after the command has ended.

use decision::NanoUsd;
use proxy::Totals;

use crate::output::{self, one_line};

pub fn print(totals: &Totals, budget: Option<NanoUsd>, session_id: &str, is_local: bool) {
    let costs = totals.models.values().map(|model| model.cost);
    let spent = costs.fold(NanoUsd::ZERO, NanoUsd::saturating_add);
    let of_budget = budget.map(|budget| format!(" of ${budget}")).unwrap_or_default();
    let mut lines = vec![format!("\nHaltgate: this run spent ${spent}{of_budget}.")];
    for (name, model) in &totals.models {
        let part = |count: u64, label: &str| match count {
            0 => String::new(),
            _ => format!(" ({count} {label})"),
        };
        lines.push(format!(
            "  {}: ${} for {}{}, {} input tokens{}, {} output tokens",
            one_line(name),
            model.cost,
            count(model.calls, "call"),
            part(model.estimated_calls, "estimated"),
            model.input_tokens,
            part(model.cache_read_tokens, "cached"),
            model.output_tokens,
        ));
    }
    for ((name, reason), denials) in &totals.denials {
        let (calls, name, reason) = (count(*denials, "call"), one_line(name), one_line(reason));
        lines.push(format!("  Denied {calls} to {name}: {reason}"));
    }
    let haltgate = if is_local { "haltgate local" } else { "haltgate" };
    let condition = if is_local {
        ""
    } else {
        " (with a user's certificate)"
    };
    lines.push(format!("Open the console{condition}: {haltgate} console"));
    lines.push(format!(
        "Show this run{condition}: {haltgate} session show {session_id}"
    ));
    output::report(&lines.join("\n"));

    for (name, _) in totals.models.iter().filter(|(_, model)| model.has_fallback_price) {
        output::warning(&format!(
            "{} is not in the price table, so it was charged at the fallback price, which is deliberately high",
            one_line(name)
        ));
        output::hint("docs/concepts/model-calls.md explains how to set a model's price");
    }
    if totals.requests == 0 {
        output::warning("no model request came through the proxy, so nothing was counted or limited");
        output::hint(
            "if the command did call a model, it ignores variables such as OPENAI_BASE_URL and ANTHROPIC_BASE_URL; \
             see docs/how-to/cap-llm-spend.md",
        );
    }
}

fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
