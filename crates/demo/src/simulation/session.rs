//! Runs a task as an agent would: it requests a verdict for each step, and reports the outcome of
//! the steps that are allowed.

use std::collections::VecDeque;

use haltgate_client::{Client, request_id};
use haltgate_protocol::proto::shackle::v1::{self as sp, ApprovalStatus, Verdict};

use crate::error::DemoError;
use crate::simulation::clock::DemoClock;
use crate::simulation::tasks::{Action, Review, Step, Task, WORKSPACE};

/// The output limit that the agents request for each model call.
const MAX_OUTPUT_TOKENS: u64 = 8_192;

/// An open session and the steps that remain.
pub struct Session {
    client: Client,
    id: String,
    steps: VecDeque<Step>,
    /// The request for the first step, if that step is waiting for approval.
    waiting: Option<sp::PreExecRequest>,
}

impl Session {
    pub async fn open(client: &Client, task: Task) -> Result<Self, DemoError> {
        let request = sp::RegisterRequest {
            session_key: task.name,
            framework: task.agent.framework().to_owned(),
            ..sp::RegisterRequest::default()
        };
        Ok(Self {
            id: client.register_request(request).await?.session_id,
            client: client.clone(),
            steps: task.steps.into(),
            waiting: None,
        })
    }

    /// Runs steps until one requires approval, and returns the ID of its approval request. Returns
    /// `None` when the session has ended.
    ///
    /// The agent continues after a denied tool call, but it cannot continue without its model.
    pub async fn advance(&mut self, clock: &DemoClock) -> Result<Option<String>, DemoError> {
        while let Some(step) = self.steps.pop_front() {
            let request = self.waiting.take().unwrap_or_else(|| self.request(&step));
            let response = self.client.pre_exec(request.clone()).await?;
            match (response.verdict(), &step.action) {
                (Verdict::Allow, _) => {
                    clock.wait(step.millis).await;
                    self.client.post_exec(&report(&step, &response)).await?;
                }
                (Verdict::Hitl, _) => {
                    self.steps.push_front(step);
                    self.waiting = Some(request);
                    return Ok(Some(response.approval_id));
                }
                (_, Action::Model { .. }) => break,
                (_, Action::Tool { .. }) => clock.wait(1_000).await,
            }
        }
        self.client.end_session(&self.id).await?;
        Ok(None)
    }

    /// Returns the scripted decision for the step that is waiting for approval.
    pub fn review(&self) -> Option<Review> {
        self.steps.front()?.review
    }

    /// Waits until an approval request is decided or ends. If the approver edited the call, the
    /// edited call replaces it.
    pub async fn wait_for_decision(&mut self, approval_id: String) -> Result<(), DemoError> {
        let request = sp::WaitApprovalRequest {
            session_id: self.id.clone(),
            approval_id,
        };
        let mut updates = self.client.subscribe(&request).await?;
        while let Some(update) = updates.message().await? {
            let status = update.status();
            if let (Some(successor), Some(waiting)) = (update.successor, &mut self.waiting) {
                waiting.request_id = request_id();
                (waiting.call_number, waiting.nonce) = (successor.call_number, successor.nonce);
                waiting.params_json = successor.params_json;
            }
            if !matches!(
                status,
                ApprovalStatus::Pending | ApprovalStatus::Deferred | ApprovalStatus::Escalated
            ) {
                return Ok(());
            }
        }
        Err(DemoError::ApprovalStreamEnded)
    }

    fn request(&self, step: &Step) -> sp::PreExecRequest {
        let call = sp::PreExecRequest {
            session_id: self.id.clone(),
            request_id: request_id(),
            ..sp::PreExecRequest::default()
        };
        match &step.action {
            Action::Model { name, input, .. } => sp::PreExecRequest {
                model: (*name).to_owned(),
                model_call: Some(sp::ModelCall {
                    input_tokens: *input,
                    max_output_tokens: MAX_OUTPUT_TOKENS,
                    ..sp::ModelCall::default()
                }),
                ..call
            },
            Action::Tool { name, params } => sp::PreExecRequest {
                tool_name: (*name).to_owned(),
                params_json: params.to_string().into_bytes(),
                estimated_cost_nanos: Some(step.estimate_nanos),
                cwd: WORKSPACE.to_owned(),
                ..call
            },
        }
    }
}

/// Returns the report for a step that was allowed. The node computes the cost of a model call.
fn report(step: &Step, verdict: &sp::PreExecResponse) -> sp::PostExecNotification {
    let outcome = sp::PostExecNotification {
        session_id: verdict.session_id.clone(),
        call_number: verdict.call_number,
        success: step.error.is_none(),
        error_message: step.error.unwrap_or_default().to_owned(),
        duration_ms: i64::try_from(step.millis).unwrap_or_default(),
        ..sp::PostExecNotification::default()
    };
    match step.action {
        Action::Model { name, input, output } => sp::PostExecNotification {
            model_used: name.to_owned(),
            tokens_in: input,
            tokens_cached: input / 4,
            tokens_out: output,
            ..outcome
        },
        Action::Tool { .. } => sp::PostExecNotification {
            actual_cost_nanos: Some(step.cost_nanos),
            ..outcome
        },
    }
}
