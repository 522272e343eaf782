//! The description of a tool call, and its possible results.

use std::collections::HashMap;
use std::time::Duration;

use haltgate_decision::{Digest, NanoUsd};
use serde_json::Value;

use crate::outcome_report::Outcome;
#[cfg(doc)]
use crate::{ALREADY_ALLOWED, GuardedSession, UNAVAILABLE};

/// A tool call to pass to [`GuardedSession::run`].
#[derive(Debug, Clone)]
pub struct Call {
    pub(crate) id: Option<String>,
    pub(crate) tool: String,
    pub(crate) params: Value,
    pub(crate) secret_params: Vec<String>,
    pub(crate) estimate: Option<NanoUsd>,
    pub(crate) approval_timeout: Option<Duration>,
    pub(crate) subagent: String,
    pub(crate) model: String,
    pub(crate) tags: HashMap<String, String>,
    pub(crate) cwd: String,
    pub(crate) project_dir: String,
}

impl Call {
    /// Creates a call to `tool`. The parameters must be a JSON object.
    pub fn new(tool: impl Into<String>, params: Value) -> Self {
        Self {
            id: None,
            tool: tool.into(),
            params,
            secret_params: Vec::new(),
            estimate: None,
            approval_timeout: None,
            subagent: String::new(),
            model: String::new(),
            tags: HashMap::new(),
            cwd: String::new(),
            project_dir: String::new(),
        }
    }

    /// Marks a parameter as secret, so that approvers and notifications see it masked. `pointer` is
    /// its JSON Pointer, such as `/auth/token`.
    #[must_use]
    pub fn secret(mut self, pointer: impl Into<String>) -> Self {
        self.secret_params.push(pointer.into());
        self
    }

    /// Sets the ID of the call, which has 1 to 64 visible ASCII characters. Calls with the same ID
    /// in one session are one call, whose tool runs at most once, even in different processes. By
    /// default, each call has a new random ID.
    #[must_use]
    pub fn id(self, id: impl Into<String>) -> Self {
        Self {
            id: Some(id.into()),
            ..self
        }
    }

    /// Waits up to `timeout` for an approver if the verdict is HITL. By default, such a call
    /// returns [`RunError::Hitl`] immediately.
    #[must_use]
    pub fn wait_for_approval(self, timeout: Duration) -> Self {
        Self {
            approval_timeout: Some(timeout),
            ..self
        }
    }

    /// Names the subagent that makes the call. Repeats and loops are detected separately for each
    /// subagent, and an approval is valid only for the subagent that requested it.
    #[must_use]
    pub fn subagent(self, name: impl Into<String>) -> Self {
        Self {
            subagent: name.into(),
            ..self
        }
    }

    /// Adds a tag for rules, budgets and the audit log. A call can have up to 32 tags.
    #[must_use]
    pub fn tag(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.tags.insert(key.into(), value.into());
        self
    }

    /// Names the model that the tool uses, which policy rules and budgets can match.
    #[must_use]
    pub fn model(self, model: impl Into<String>) -> Self {
        Self {
            model: model.into(),
            ..self
        }
    }

    /// Sets the working directory of the tool, which must be an absolute path. Relative paths in
    /// the parameters are resolved against it, and an approval is valid only in this directory.
    #[must_use]
    pub fn cwd(self, directory: impl Into<String>) -> Self {
        Self {
            cwd: directory.into(),
            ..self
        }
    }

    /// Sets the directory of the agent's project, which must be an absolute path. It is the
    /// workspace of guards that have `workspace = ["."]`.
    #[must_use]
    pub fn project_dir(self, directory: impl Into<String>) -> Self {
        Self {
            project_dir: directory.into(),
            ..self
        }
    }

    /// Sets the estimated cost. It cannot lower a price that a guard lists for the tool.
    #[must_use]
    pub fn estimated(self, cost: NanoUsd) -> Self {
        Self {
            estimate: Some(cost),
            ..self
        }
    }
}

/// The reason why [`GuardedSession::run`] did not return the tool's output.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the comment on each variant describes its fields")]
pub enum RunError<E> {
    /// The tool did not run. `reason` is the cluster's denial reason, [`UNAVAILABLE`] if no node
    /// responded, [`ALREADY_ALLOWED`] if another attempt received the ALLOW, or the lowercase error
    /// code if a node rejected the request. `message` explains the denial, and includes the
    /// `message` of the policy rule that caused it.
    #[error("denied: {reason}")]
    Denied { reason: String, message: String },
    /// The tool did not run because the call requires approval for the given `reason`. The approval
    /// request `approval_id` is pending; retry the call later with the same [ID](Call::id).
    /// `message` explains the reason.
    #[error("approval required: {reason}")]
    Hitl {
        reason: String,
        message: String,
        approval_id: String,
    },
    /// The tool started, but was canceled for the given `reason`, such as a halt. The call was
    /// reported as failed.
    #[error("the tool was canceled while it was running: {reason}")]
    Aborted { reason: String },
    /// The tool ran and returned this error.
    #[error(transparent)]
    Tool(E),
}

impl<E> RunError<E> {
    /// Returns the reason string, or `None` if the error came from the tool itself.
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Denied { reason, .. } | Self::Hitl { reason, .. } | Self::Aborted { reason } => {
                Some(reason)
            }
            Self::Tool(_) => None,
        }
    }
}

/// The result of a tool, with its actual cost if that is known.
#[derive(Debug, Clone)]
pub struct ToolOutput<T> {
    pub(crate) value: T,
    pub(crate) outcome: Outcome,
}

impl<T> ToolOutput<T> {
    /// Wraps a value whose cost is unknown. The call is charged at its estimate.
    pub fn new(value: T) -> Self {
        Self {
            value,
            outcome: Outcome::default(),
        }
    }

    /// Sets the actual cost of the call.
    #[must_use]
    pub fn cost(mut self, cost: NanoUsd) -> Self {
        self.outcome.cost = Some(cost);
        self
    }

    /// Reports the input and output tokens that the tool used with `model`. Unless a
    /// [cost](Self::cost) is set, the cluster computes it from the model's price.
    #[must_use]
    pub fn tokens(mut self, model: impl Into<String>, input: u64, output: u64) -> Self {
        self.outcome.model = model.into();
        (self.outcome.tokens_in, self.outcome.tokens_out) = (input, output);
        self
    }

    /// Adds a label to the session, such as `untrusted`, which policy rules can test in later
    /// calls. A label that none of the session's guards names is ignored.
    #[must_use]
    pub fn label(mut self, label: impl Into<String>) -> Self {
        self.outcome.labels.push(label.into());
        self
    }

    /// Reports the SHA-256 digest of `result`, which itself is not sent. A call whose result has
    /// changed does not count as a repeat.
    #[must_use]
    pub fn hash_result(mut self, result: impl AsRef<[u8]>) -> Self {
        self.outcome.result_hash = Some(Digest::sha256(result.as_ref()));
        self
    }
}
