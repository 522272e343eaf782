//! Evaluates a [guard](haltgate_state_machine::Guard) without a cluster, by running the real state
//! machine on rows in memory.

use haltgate_conversions::agent;
use haltgate_decision::{AgentId, ApprovalId, OrganizationId, SessionId, Signals, Timestamp};
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::{RpcError, ValidationError};
use haltgate_state_machine::command::Principal;
use haltgate_state_machine::row::Read as _;
use haltgate_state_machine::{Guard, PauseScope};

use crate::MemoryNode;

/// One session on an in-memory state machine whose clock does not advance.
#[derive(Debug)]
pub struct OfflineSession {
    node: MemoryNode,
    by: Principal,
    session: SessionId,
    /// The number of calls so far. It also serves as the call number and the nonce.
    calls: u64,
}

impl OfflineSession {
    /// Opens a session under a guard, ignoring the guard's parent. There are no approvers, so a
    /// pending call does not block later calls.
    pub fn new(config: &proto::GuardConfig, organization: &str, agent: &str) -> Result<Self, RpcError> {
        Self::for_user(config, organization, agent, "", "")
    }

    /// Opens a session like [`new`](Self::new), for a team and a user. Each may be empty.
    pub fn for_user(
        config: &proto::GuardConfig,
        organization: &str,
        agent: &str,
        team: &str,
        user: &str,
    ) -> Result<Self, RpcError> {
        let invalid = |error: haltgate_decision::IdError| ValidationError::new(error.kind, error.to_string());
        let mut by = Principal::agent(
            &OrganizationId::parse(organization).map_err(invalid)?,
            &AgentId::parse(agent).map_err(invalid)?,
        );
        by.attribution = haltgate_protocol::attribution::parse(team, user, [])?.into_stored();
        let guard = Guard {
            parent: None,
            required_guard: None,
            pause_scope: PauseScope::Call,
            ..haltgate_conversions::guard_config::guard(config)?
        };
        let mut node = MemoryNode::new("offline".to_owned(), by.clone(), guard, Timestamp::ZERO)?;
        let (register, _) = agent::register(&proto::RegisterRequest::default(), by.clone())?;
        let session = node.propose(register)?.session;
        Ok(Self {
            node,
            by,
            session,
            calls: 0,
        })
    }

    /// Returns the subjects that an approver could remember so that a call needs no approval.
    pub fn offer(&self, response: &proto::PreExecResponse) -> Option<Vec<String>> {
        let id = ApprovalId::parse(&response.approval_id).ok()?;
        let offer = self.node.rows().approval(&id).ok()??.offer?;
        Some(offer.subjects.into_iter().collect())
    }

    /// Decides the next call. Returns the response and the signals, which are the risks that were
    /// found in the call's arguments. An allowed call is immediately reported as successful.
    pub fn decide(
        &mut self,
        call: proto::PreExecRequest,
    ) -> Result<(proto::PreExecResponse, Signals), RpcError> {
        self.calls += 1;
        let (session_id, call_number) = (self.session.to_string(), self.calls);
        let message = proto::PreExecRequest {
            session_id: session_id.clone(),
            call_number,
            nonce: call_number,
            ..call
        };
        // There is no audit log, so the output of earlier calls is discarded.
        self.node.take_output();
        let (response, signals) = self.node.pre_exec(self.by.clone(), &message)?;
        if response.verdict() == proto::Verdict::Allow {
            let report = proto::PostExecNotification {
                session_id,
                call_number,
                success: true,
                ..Default::default()
            };
            self.node.post_exec(self.by.clone(), &report)?;
        }
        Ok((response, signals))
    }
}
