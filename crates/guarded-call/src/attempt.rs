//! The client's side of the protocol for one call: ask, wait, ask again and report.
//!
//! [`Attempt`] performs no I/O. Every Rust client uses it to interpret responses, and supplies only
//! its own transport and its own way of waiting.

use std::time::Duration;

use haltgate_decision::Reason;
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_protocol::{Code, RpcError};

use crate::id_generation::request_id;

/// The reason for a local denial when no node could provide a verdict.
pub const UNAVAILABLE: &str = "daemon_unavailable";
/// The reason for a local denial when another attempt has already received the ALLOW for the same
/// call ID, so that the tool may already have run.
pub const ALREADY_ALLOWED: &str = "already_allowed";
/// The prefix of the reasons that a client gives to a response that is not a valid verdict.
pub const MALFORMED_REASON_PREFIX: &str = "malformed_decision:";
/// The delay before a call is sent again if it is still waiting although it has been approved.
const APPROVED_RETRY_DELAY: Duration = Duration::from_secs(1);

/// One attempt to get a call allowed and to report its outcome.
///
/// Send [`request`](Self::request), and pass the response to [`on_response`](Self::on_response),
/// which returns the next [`Step`].
#[derive(Debug)]
pub struct Attempt {
    request: sp::PreExecRequest,
    accepts_edits: bool,
    is_edited: bool,
    /// The approval request of the latest [`Step::Wait`], or an empty string.
    awaited: String,
    /// The approver's note, or an empty string.
    note: String,
}

/// The next action of a client after a response.
#[derive(Debug, PartialEq)]
pub enum Step {
    /// Start the tool now. A client that waits for anything else first must then
    /// [confirm](Attempt::confirm) the call.
    Run,
    /// Wait for an approver, pass the decision to [`Attempt::on_decision`], and ask again.
    Wait(Wait),
    /// Do not run the tool.
    Deny(Denial),
}

/// An approval request whose decision a call needs.
#[derive(Debug, PartialEq)]
pub struct Wait {
    /// The request that returns the decision.
    pub approval: sp::WaitApprovalRequest,
    /// The time to sleep first. It is zero unless the client has already waited for this approval,
    /// which happens if a pause holds back an approved call.
    pub delay: Duration,
    /// Whether the approver has already decided, so that the decision only has to be read.
    pub is_decided: bool,
}

/// The reason why a tool must not run.
#[derive(Debug, PartialEq, Eq)]
pub struct Denial {
    /// The reason code.
    pub reason: String,
    /// The class of the reason.
    pub class: sp::ReasonClass,
    /// The explanation, including the approver's note.
    pub message: String,
}

/// A rejected request keeps its error code, and every kind of outage becomes [`UNAVAILABLE`].
impl From<RpcError> for Denial {
    fn from(error: RpcError) -> Self {
        Self {
            reason: error.code.as_str().to_lowercase(),
            class: sp::ReasonClass::Refused,
            message: error.message,
        }
    }
}

impl Attempt {
    /// Starts an attempt for a client that can run the tool only with the original parameters.
    pub fn new(request: sp::PreExecRequest) -> Self {
        Self {
            request,
            accepts_edits: false,
            is_edited: false,
            awaited: String::new(),
            note: String::new(),
        }
    }

    /// Starts an attempt for a client that applies [`edited_params`](Self::edited_params).
    pub fn accepting_edits(request: sp::PreExecRequest) -> Self {
        Self {
            accepts_edits: true,
            ..Self::new(request)
        }
    }

    /// Returns the request to send next.
    pub fn request(&self) -> &sp::PreExecRequest {
        &self.request
    }

    /// Interprets the response to [`request`](Self::request).
    pub fn on_response(&mut self, response: &sp::PreExecResponse) -> Step {
        let is_repeat = self.awaited == response.approval_id;
        let needs_decision = match response.verdict() {
            sp::Verdict::Hitl => true,
            // An approver has edited an earlier call that this one repeats.
            sp::Verdict::Deny if response.reason == Reason::SupersededOriginal.code() => {
                self.request.follow_approval && self.accepts_edits && !self.is_edited && !is_repeat
            }
            sp::Verdict::Allow | sp::Verdict::Deny | sp::Verdict::Unspecified => false,
        };
        if !needs_decision {
            return self.confirm(response).map_or_else(Step::Deny, |()| Step::Run);
        }
        self.awaited.clone_from(&response.approval_id);
        Step::Wait(Wait {
            approval: sp::WaitApprovalRequest {
                session_id: self.request.session_id.clone(),
                approval_id: response.approval_id.clone(),
            },
            delay: if is_repeat {
                APPROVED_RETRY_DELAY
            } else {
                Duration::ZERO
            },
            is_decided: response.verdict() != sp::Verdict::Hitl,
        })
    }

    /// Prepares the request that follows an approver's decision. The client must ask again even
    /// after an approval, because a stop may have followed it.
    pub fn on_decision(&mut self, decision: sp::WaitApprovalResponse) {
        let follows_edit =
            decision.status() == sp::ApprovalStatus::Modified && self.accepts_edits && !self.is_edited;
        if let Some(successor) = decision.successor.filter(|_| follows_edit) {
            self.request.params_json = successor.params_json;
            self.request.secret_params = successor.secret_params;
            self.request.nonce = successor.nonce;
            self.request.request_id = request_id();
            self.is_edited = true;
        }
        // With `follow_approval`, another request may have opened the approval. The cluster then
        // finds it by the tool and arguments, and would reject its ID as that of another call.
        if self.is_edited || !self.request.follow_approval {
            self.request.approval_id.clone_from(&self.awaited);
        }
        self.note = decision.note;
    }

    /// Checks that a response lets the tool start now. A client that has held an ALLOW while it
    /// waited sends [`request`](Self::request) again, and passes the new response.
    pub fn confirm(&self, response: &sp::PreExecResponse) -> Result<(), Denial> {
        match response.verdict() {
            sp::Verdict::Allow if !response.replayed => Ok(()),
            sp::Verdict::Allow => Err(Denial {
                reason: ALREADY_ALLOWED.to_owned(),
                class: sp::ReasonClass::Duplicate,
                message: "Another attempt has already been allowed, so the tool may already have run."
                    .to_owned(),
            }),
            sp::Verdict::Deny | sp::Verdict::Hitl | sp::Verdict::Unspecified => Err(Denial {
                reason: response.reason.clone(),
                class: response.reason_class(),
                message: match self.note.as_str() {
                    "" => response.human_readable_reason.clone(),
                    note => format!("{} The approver wrote: {note}", response.human_readable_reason),
                },
            }),
        }
    }

    /// Returns whether the call has needed an approver's decision.
    pub fn has_waited(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Returns the JSON parameters that the tool must use instead, if an approver edited them.
    pub fn edited_params(&self) -> Option<&[u8]> {
        self.is_edited.then_some(&self.request.params_json)
    }

    /// Returns a report that identifies this attempt. The caller adds the result and the cost.
    pub fn report(&self, execution: sp::Execution) -> sp::PostExecNotification {
        sp::PostExecNotification {
            session_id: self.request.session_id.clone(),
            call_request_id: self.request.request_id.clone(),
            attempt: self.request.attempt.clone(),
            execution: execution.into(),
            ..sp::PostExecNotification::default()
        }
    }

    /// Returns whether a denial may have replaced an ALLOW that was withheld, lost or damaged.
    /// The call then holds budget until it is reported as not started.
    pub fn may_hide_allow(response: &sp::PreExecResponse) -> bool {
        response.verdict() == sp::Verdict::Deny
            && (response.reason_class() == sp::ReasonClass::Stopped
                || response.reason.starts_with(MALFORMED_REASON_PREFIX))
    }
}

/// Returns whether a call that failed with this reason or lowercase error code can be repeated
/// after its session has been registered again.
pub fn needs_registration(reason: &str) -> bool {
    matches!(
        Reason::parse(reason),
        Some(Reason::SessionStale | Reason::SessionTerminated)
    ) || reason.eq_ignore_ascii_case(Code::SessionNotFound.as_str())
}
