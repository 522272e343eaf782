//! Evaluates a guard without a cluster, by running the real state machine on rows in memory.
//!
//! A guard is a set of limits and policy rules for an agent's tool calls. An overlay keeps changes
//! in memory on top of a base state, which is empty here.

use std::collections::BTreeMap;

use decision::inspect::Inspectors;
use decision::{AgentId, OrganizationId, SessionId, Signals, Verdict};
use machine::command::{Init, Principal};
use machine::row::{Key, Row};
use machine::{Batch, Command, Guard, Overlay, PauseScope, Position, Reply, VERSION};
use wire::proto::shackle::v1 as proto;
use wire::{RpcError, ValidationError, agent};

use crate::state::typed_proposal::Proposal;
use crate::verdict_pipeline::evaluate::{apply_speculatively, evaluate_call, expect_verdict};

static NO_ROWS: BTreeMap<Key, Row> = BTreeMap::new();

/// One session on an in-memory state machine whose clock does not advance.
#[derive(Debug)]
pub struct OfflineSession {
    rows: Overlay<'static, BTreeMap<Key, Row>>,
    by: Principal,
    session: SessionId,
    /// The number of calls so far. It also serves as the call number, nonce and log index.
    calls: u64,
}

impl OfflineSession {
    /// Opens a session under a guard, ignoring the guard's parent. There are no approvers, so a
    /// pending call does not block later calls.
    pub fn new(config: &proto::GuardConfig, organization: &str, agent: &str) -> Result<Self, RpcError> {
        let invalid = |error: decision::IdError| ValidationError::new(error.kind, error.to_string());
        let by = Principal::agent(
            &OrganizationId::parse(organization).map_err(invalid)?,
            &AgentId::parse(agent).map_err(invalid)?,
        );
        // Initialize a cluster whose default guard is the guard under test, and then open a
        // session.
        let init = Init {
            chain_id: "offline".to_owned(),
            by: by.clone(),
            default_guard: Guard {
                parent: None,
                required_guard: None,
                pause_scope: PauseScope::Call,
                ..wire::guard_config::guard(config)?
            },
            allow_unbudgeted_organizations: true,
            authorities: None,
        };
        let batch = Batch {
            proposed: Default::default(),
            seed: [0; 16],
            version: VERSION,
            authenticated_by_node: Vec::new(),
            clock: None,
            commands: vec![Command::Init(init)],
        };
        let mut rows = Overlay::over(&NO_ROWS);
        let applied = machine::apply(&mut rows, Position { term: 0, index: 0 }, &batch);
        if let Some(Reply::Refused(refusal)) = applied.map_err(RpcError::internal)?.replies.pop() {
            return Err(refusal.into());
        }
        let (register, _) = agent::register(&proto::RegisterRequest::default(), by.clone())?;
        let registered = apply_speculatively(&mut rows, 0, register).map_err(RpcError::internal)??;
        let session = registered.session;
        Ok(Self {
            rows,
            by,
            session,
            calls: 0,
        })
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
        let parsed = agent::pre_exec(&message, self.by.clone())?;
        let mut call = parsed.call;
        let rules = evaluate_call(&self.rows, &call, &parsed.rule_input, &mut Inspectors::default());
        call.rules = rules.map_err(RpcError::internal)?;
        let inspections = call.rules.iter().flat_map(|facts| &facts.inspected);
        let signals = inspections.map(|inspection| inspection.signals).collect();
        let reply = expect_verdict(self.apply(call)?)?;
        if reply.verdict == Verdict::Allow {
            let report = proto::PostExecNotification {
                session_id,
                call_number,
                success: true,
                ..Default::default()
            };
            self.apply(agent::report::parse(&report, self.by.clone())?.report)?;
        }
        Ok((agent::pre_exec_response(&reply), signals))
    }

    fn apply<P: Proposal>(&mut self, proposal: P) -> Result<P::Output, RpcError> {
        apply_speculatively(&mut self.rows, self.calls, proposal).map_err(RpcError::internal)?
    }
}
