//! The hook's replies (docs/reference/hooks.md).

use haltgate_terminal::output;
use serde_json::{Value, json};

use crate::agent::{AgentRef, BLOCK_STATUS};
use crate::tool_event::{end_turn, error_message};

/// The answer to an event. A `message` is for the model, and a `notice` is for the user.
#[derive(Debug, PartialEq, Eq)]
pub enum Reply {
    /// The hook does not block the tool. The agent's own permission rules still apply.
    Pass,
    /// The agent must ask the user.
    Ask(String),
    Deny(String),
    /// The call is denied until it has been approved.
    Pending {
        message: String,
        notice: String,
    },
    /// The call is denied, and the agent should end its turn.
    Stop {
        message: String,
        notice: String,
    },
    /// The event is not in the agent's format, so another agent may have sent it.
    Unreadable(String),
}

impl Reply {
    /// Returns the denial for a call that got no verdict.
    pub fn failure(code: &str, detail: &str) -> Self {
        Self::Deny(error_message(code, detail))
    }

    /// Writes the reply, and returns the exit status.
    pub fn send(&self, agent: AgentRef) -> i32 {
        let (response, status) = self.response(agent);
        let is_written = response.is_none_or(|response| output::respond(&response));
        if status == 0 && is_written {
            return 0;
        }
        // Codex ignores the blocking status unless there is text on standard error.
        output::report(&self.summary());
        BLOCK_STATUS
    }

    /// Returns the text for standard error. `Pass` needs one only if writing the reply failed.
    pub fn summary(&self) -> String {
        match self {
            Self::Pass => "the hook could not write its reply".to_owned(),
            Self::Ask(message)
            | Self::Deny(message)
            | Self::Pending { message, .. }
            | Self::Stop { message, .. } => message.clone(),
            Self::Unreadable(reason) => {
                error_message("invalid_event", &format!("the hook's event is invalid: {reason}"))
            }
        }
    }

    /// Returns the JSON for standard output, and the exit status.
    fn response(&self, agent: AgentRef) -> (Option<Value>, i32) {
        let message = self.summary();
        let decision = |name: &str| agent.decision(name, &message);
        let has_user_fields = agent.profile().has_user_fields;
        let response = match self {
            Self::Pass => return (agent.pass_response(), 0),
            Self::Ask(_) => return (Some(decision("ask")), 0),
            Self::Unreadable(_) => return (Some(decision("deny")), BLOCK_STATUS),
            Self::Stop { notice, .. } if has_user_fields => end_turn(decision("deny"), notice),
            Self::Pending { notice, .. } if has_user_fields => {
                let mut response = decision("deny");
                output::add_fields(&mut response, json!({ "systemMessage": notice }));
                response
            }
            Self::Deny(_) | Self::Pending { .. } | Self::Stop { .. } => decision("deny"),
        };
        (Some(response), agent.profile().denial_status)
    }
}
