//! Prints what is blocked now, with the command that lifts each block.

use haltgate_protocol::admin::block_title;
use haltgate_protocol::proto::haltgate::admin::v1::{Block, SessionsListBlockedResponse};
use haltgate_terminal::output::{self, outln};
use serde_json::{Value, json};

use crate::command::context::program;

/// The number of blocks of one kind in the text output. Any others are only counted.
const SHOWN_PER_KIND_MAX: usize = 10;

pub fn print(blocked: &SessionsListBlockedResponse) {
    for same_kind in blocked.blocks.chunk_by(|a, b| a.kind == b.kind) {
        same_kind.iter().take(SHOWN_PER_KIND_MAX).for_each(print_block);
        if let more @ 1.. = same_kind.len().saturating_sub(SHOWN_PER_KIND_MAX) {
            outln!("\nblocked: {more} more of this kind; list them with `--output json`");
        }
    }
    if blocked.incomplete {
        output::warning("there are too many blocks or sessions, so some blocks may be missing");
    }
}

fn print_block(block: &Block) {
    let line = |label: &str, text: &str| outln!("{label:>7}: {}", output::one_line(text));
    let subject = match block.value.as_str() {
        _ if block.budget.is_empty() || !block.session_id.is_empty() => block.scope.clone(),
        "" => block.budget.clone(),
        value => format!("{value} in {}", block.budget),
    };
    outln!("");
    line("blocked", &subject);
    line("why", &format!("{}: {}", block_title(block), block.reason));
    for (label, nanos) in [("since", block.since_ns), ("until", block.until_ns)] {
        if nanos > 0 {
            line(label, &output::utc(nanos));
        }
    }
    if !block.blocked_by.is_empty() {
        line("by", &block.blocked_by);
    }
    line("lift", &command(block));
}

/// Returns the fields that the JSON output of `haltgate status` has for the blocks.
pub fn json_fields(blocked: &SessionsListBlockedResponse) -> Value {
    let blocks = blocked.blocks.iter().map(|block| {
        json!({
            "kind": block.kind().as_str_name().trim_start_matches("BLOCK_KIND_").to_lowercase(),
            "scope": block.scope, "session": block.session_id, "budget": block.budget, "value": block.value,
            "halt_mode": block.halt_mode, "reason": block.reason, "by": block.blocked_by,
            "since_ns": block.since_ns, "until_ns": block.until_ns, "command": command(block),
        })
    });
    json!({ "blocked": Vec::from_iter(blocks), "blocked_incomplete": blocked.incomplete })
}

fn command(block: &Block) -> String {
    block.command.replacen("haltgate", &program(), 1)
}
