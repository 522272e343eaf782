//! Shows how the draft in the guard editor would have decided recorded calls.

use haltgate_protocol::admin::policy_simulation::VERDICTS;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::shackle::v1::GuardConfig;
use haltgate_protocol::rpc::Rpc;
use haltgate_protocol::{RpcError, ValidationError};
use maud::{Markup, html};

use crate::auth::PageContext;
use crate::view::format::{counted, now, number};
use crate::view::table::{Column, table};
use crate::view::url::entry_url;
use crate::view::verdict::{call_name, reason_text, verdict_badge};
use crate::view::widgets::{Tone, action_button, badge, banner, card, empty_state, select};

const RANGES: [(&str, &str); 4] = [
    ("1h", "Last hour"),
    ("24h", "Last 24 hours"),
    ("7d", "Last 7 days"),
    ("30d", "Last 30 days"),
];
const DEFAULT_RANGE: &str = "7d";
/// The number of examples for each kind of change.
const EXAMPLES: u32 = 3;

/// Renders the fields that start a simulation.
pub fn controls(since: &str) -> Markup {
    let content = html! {
        p.quiet { "See which past calls would have received another verdict with the text in the editor." }
        (select("Time range", "since", &RANGES, if since.is_empty() { DEFAULT_RANGE } else { since }))
        (action_button("simulate", "", "Simulate"))
    };
    card("Simulate on recorded calls", Markup::default(), content)
}

/// Runs a simulation and renders its result.
pub async fn run(
    ctx: &PageContext,
    scope: &str,
    config: GuardConfig,
    since: &str,
) -> Result<Markup, RpcError> {
    let since_ns = haltgate_http_api::parse_time(since, now())
        .ok_or_else(|| ValidationError::new("since", "must be an age such as 7d"))?;
    let request = admin::GuardsSimulateRequest {
        scope: scope.to_owned(),
        config: Some(config),
        since_ns,
        until_ns: 0,
        examples: EXAMPLES,
    };
    let response = ctx.call(request).await?;
    let (calls, changed) = (
        response.count(|_| true),
        response.count(admin::SimulatedCalls::is_changed),
    );
    let content = html! {
        @for warning in &response.warnings { (banner(Tone::Warning, warning)) }
        @if calls == 0 {
            (empty_state("No recorded calls", "This guard applied to no calls in the time range."))
        } @else {
            p { b { (number(changed)) " of " (counted(calls, "call")) " would get another verdict." } }
            @for (_, calls, explanation) in response.causes() {
                p { (counted(calls, "call")) " could not be decided. " (explanation) }
            }
            (matrix(&response))
        }
    };
    Ok(html! {
        (card("Simulation", html! { span.quiet { "Nothing was saved" } }, content))
        @if response.groups.iter().any(|group| group.recorded != group.predicted) {
            (card("Examples", Markup::default(), examples(ctx, &response)))
        }
    })
}

fn matrix(response: &admin::GuardsSimulateResponse) -> Markup {
    let columns = [
        Column::primary("Recorded verdict"),
        Column::number("Would be allowed"),
        Column::number("Would need approval"),
        Column::number("Would be denied"),
        Column::number("Undecidable"),
    ];
    let rows = VERDICTS.map(|recorded| {
        let [allow, hitl, deny, undecidable] = response.row(recorded).map(|calls| html! { (number(calls)) });
        [verdict_badge(recorded), allow, hitl, deny, undecidable]
    });
    table(columns, rows, Markup::default())
}

fn examples(ctx: &PageContext, response: &admin::GuardsSimulateResponse) -> Markup {
    let columns = [
        Column::primary("Call"),
        Column::text("Agent"),
        Column::text("Recorded"),
        Column::text("With the draft"),
        Column::wide("Reason"),
    ];
    let different = response
        .groups
        .iter()
        .filter(|group| group.recorded != group.predicted);
    let rows = different.flat_map(|group| {
        group.examples.iter().map(move |call| {
            let (verdict, reason) = match group.is_changed() {
                true => (verdict_badge(group.predicted()), reason_text(&call.predicted_reason)),
                false => (badge(Tone::Neutral, "Undecidable"), html! { code { (group.undecidable) } }),
            };
            [
                html! {
                    @let name = call_name(&call.tool_name);
                    @if ctx.can_call(Rpc::AuditGetEntry) { a href=(entry_url(call.sequence)) { (name) } } @else { (name) }
                    " " span.quiet { "entry " (call.sequence) }
                },
                html! { (call.agent_id) },
                verdict_badge(group.recorded()),
                verdict,
                reason,
            ]
        })
    });
    table(columns, rows, Markup::default())
}
