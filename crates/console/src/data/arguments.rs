//! Loads the recorded arguments of calls.
//!
//! The audit log records every request that returns arguments. A page that shows them must
//! therefore load them in as few requests as possible, and must not refresh itself.

use haltgate_protocol::proto::haltgate::admin::v1::{ArgumentsGetRequest, RecordedCall};
use haltgate_protocol::proto::shackle::v1::AuditEntry;
use haltgate_protocol::rpc::Rpc;
use maud::{Markup, html};

use crate::auth::PageContext;
use crate::view::params;
use crate::view::widgets::{Tone, banner, collapsible};

/// The most calls that one request may name.
const CALLS_PER_REQUEST_MAX: usize = 200;

/// The recorded arguments of some calls.
#[derive(Debug, Default)]
pub struct RecordedArguments {
    calls: Vec<RecordedCall>,
    /// A sentence that explains why some or all arguments could not be loaded.
    problem: Option<String>,
}

impl RecordedArguments {
    /// Loads the arguments of calls in one session.
    pub async fn for_calls(ctx: &PageContext, session_id: &str, mut call_numbers: Vec<u64>) -> Self {
        call_numbers.sort_unstable();
        call_numbers.dedup();
        let requests = call_numbers
            .chunks(CALLS_PER_REQUEST_MAX)
            .map(|chunk| ArgumentsGetRequest {
                session_id: session_id.to_owned(),
                call_numbers: chunk.to_vec(),
                ..Default::default()
            });
        Self::load(ctx, Vec::from_iter(requests)).await
    }

    /// Loads the arguments of the calls that belong to approval requests.
    pub async fn for_approvals(ctx: &PageContext, mut approval_ids: Vec<String>) -> Self {
        approval_ids.sort_unstable();
        approval_ids.dedup();
        let requests = approval_ids
            .chunks(CALLS_PER_REQUEST_MAX)
            .map(|chunk| ArgumentsGetRequest {
                approval_ids: chunk.to_vec(),
                ..Default::default()
            });
        Self::load(ctx, Vec::from_iter(requests)).await
    }

    async fn load(ctx: &PageContext, requests: Vec<ArgumentsGetRequest>) -> Self {
        let mut loaded = Self::default();
        for request in requests {
            if !ctx.can_call(Rpc::ArgumentsGet) {
                let problem = "Your role cannot see recorded arguments. Approvers, auditors and admins can.";
                loaded.problem = Some(problem.to_owned());
                break;
            }
            match ctx.call(request).await {
                Ok(response) => {
                    loaded.calls.extend(response.calls);
                    if !response.unreachable_nodes.is_empty() {
                        let nodes = response.unreachable_nodes.join(", ");
                        loaded.problem = Some(format!(
                            "Some arguments may be missing, because these nodes did not respond: {nodes}."
                        ));
                    }
                }
                Err(failure) => {
                    loaded.problem = Some(format!("The arguments could not be loaded: {}.", failure.message));
                }
            }
        }
        loaded
    }

    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// Renders the reason why arguments could not be loaded, if there is one.
    pub fn problem(&self) -> Option<Markup> {
        self.problem
            .as_ref()
            .map(|problem| banner(Tone::Neutral, problem))
    }

    /// Renders the arguments of an entry's call for a row of a list. For the approval of an edited
    /// call, it renders both versions.
    pub fn summary(&self, entry: &AuditEntry) -> Option<Markup> {
        let call = self.calls.iter().find(|call| {
            let is_same_call = call.session_id == entry.session_id && call.call_number == entry.call_number;
            is_same_call || !entry.approval_id.is_empty() && call.approval_id == entry.approval_id
        })?;
        let original = expandable(&call.params_json, call.truncated);
        let edited = expandable(&call.edited_params_json, call.edited_truncated);
        let is_edited = !call.edited_params_json.is_empty();
        if is_edited && entry.reason == "modify" {
            return Some(
                html! { span.note { "Requested" } (original) span.note { "Edited by the approver" } (edited) },
            );
        }
        if is_edited && entry.reason == "hitl_transition:modify_successor" {
            return Some(edited);
        }
        // A call that reuses a number or an approval can have different arguments than the record.
        (call.params_hash == entry.tool_params_hash).then_some(original)
    }

    /// Renders the complete arguments of the only call that was requested, or explains their
    /// absence.
    pub fn details(&self) -> Markup {
        let Some(call) = self.calls.first() else {
            return self
                .problem()
                .unwrap_or_else(|| html! { p.quiet { (NOT_RECORDED) } });
        };
        html! {
            (complete(&call.params_json, call.truncated))
            @if !call.edited_params_json.is_empty() {
                h3 { "As edited by the approver" }
                (complete(&call.edited_params_json, call.edited_truncated))
            }
            @if !call.purpose.is_empty() {
                h3 { "Purpose, as written by the agent" }
                p { (call.purpose) }
            }
        }
    }
}

/// Explains why a call has no arguments.
pub const NOT_RECORDED: &str = "The arguments were not recorded, have expired or were erased. The guard \
    setting audit.record_arguments selects the calls that keep them.";

fn expandable(json: &[u8], is_truncated: bool) -> Markup {
    html! {
        (params::summary(json))
        @if is_truncated || !params::fits_summary(json) { (collapsible("All arguments", complete(json, is_truncated))) }
    }
}

fn complete(json: &[u8], is_truncated: bool) -> Markup {
    html! {
        @if is_truncated { p.quiet { "Long values were shortened when they were recorded." } }
        (params::render(json))
    }
}
