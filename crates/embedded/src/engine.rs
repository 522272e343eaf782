//! The state that all handles and background threads share.
//!
//! One lock protects the state machine and the audit log. Every operation goes through
//! [`Engine::execute`], which fires the timers that are due, applies the operation, notifies running
//! tools and waiting calls, and stores the audit entries, all before it returns.

use std::collections::BTreeMap;
use std::fmt;
use std::mem::DropGuard;
use std::sync::mpsc::SyncSender;
use std::time::{SystemTime, UNIX_EPOCH};

use haltgate_conversions::admin::approval::{self, ApprovalParams};
use haltgate_conversions::admin::budget;
use haltgate_conversions::session_not_found;
use haltgate_decision::identity::AgentPattern;
use haltgate_decision::params::secret::MarkedParams;
use haltgate_decision::{ApprovalId, DurationNs, NanoUsd, OrganizationId, SessionId, Timestamp};
use haltgate_guarded_call::{Stop, request_id};
use haltgate_pipeline::MemoryNode;
use haltgate_pipeline::control::SessionControlState;
use haltgate_protocol::admin::budget::set_request;
use haltgate_protocol::agent::marked_params;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::{Code, RpcError, ValidationError};
use haltgate_state_machine::command::{Principal, RecordHeartbeats};
use haltgate_state_machine::row::{ApprovalStatus, Read as _};
use haltgate_state_machine::{Command, Event, query};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::approval::Decision;
use crate::audit_log::AuditLog;

/// The most approval requests whose parameters are stored at one time.
pub(crate) const PENDING_MAX: usize = 1_024;
/// How often heartbeats are recorded. A session becomes stale after 90 seconds without one.
const HEARTBEAT_INTERVAL: DurationNs = DurationNs::from_secs(30);
/// The organization and the agent of a registration that names none, as in local mode.
const DEFAULT_ORGANIZATION: &str = "local";
const DEFAULT_AGENT: &str = "app";

/// A source of the current time.
pub(crate) struct Clock(pub Box<dyn Fn() -> SystemTime + Send + Sync>);

impl Clock {
    /// Returns the system clock, except that it keeps advancing if the system's time is set back.
    pub fn system() -> Self {
        let (start, started) = (SystemTime::now(), std::time::Instant::now());
        Self(Box::new(move || {
            let steady = start.checked_add(started.elapsed());
            SystemTime::now().max(steady.unwrap_or(start))
        }))
    }

    pub fn now(&self) -> Timestamp {
        let nanos = (self.0)()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_nanos();
        Timestamp::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Clock")
    }
}

/// Returns the identity under which the program's administrative actions are recorded.
pub(crate) fn admin_principal() -> Principal {
    Principal::cluster_wide("cluster/admin/embedded")
}

pub(crate) struct Engine {
    clock: Clock,
    pub state: Mutex<State>,
}

/// The state is omitted, because it contains the parameters of pending calls.
impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine").finish_non_exhaustive()
    }
}

pub(crate) struct State {
    pub node: MemoryNode,
    pub log: AuditLog,
    /// The budget that all sessions share.
    budget: Option<NanoUsd>,
    /// The identity of the program's agents. The first registration determines its organization.
    caller: Option<Principal>,
    /// The channel through which each guarded session learns that its tools must stop.
    stops: BTreeMap<SessionId, watch::Sender<Option<Stop>>>,
    /// The receivers that keep the sessions of `Haltgate::register` alive until they end.
    pub kept_alive: BTreeMap<SessionId, watch::Receiver<Option<Stop>>>,
    next_heartbeat: Timestamp,
    /// The parameters of each open approval request. After an edit, they are the edited parameters.
    pending: BTreeMap<ApprovalId, MarkedParams>,
    /// The requests that are waiting for the approval callback, if there is one.
    callback_queue: Option<SyncSender<ApprovalId>>,
    /// Wakes the calls that are waiting for a decision.
    pub approvals_changed: watch::Sender<()>,
    /// Whether the last handle has been dropped, after which the audit log must not grow.
    pub is_closed: bool,
}

impl Engine {
    pub fn new(
        node: MemoryNode,
        log: AuditLog,
        clock: Clock,
        budget: Option<NanoUsd>,
        callback_queue: Option<SyncSender<ApprovalId>>,
    ) -> Self {
        let state = Mutex::new(State {
            node,
            log,
            budget,
            caller: None,
            stops: BTreeMap::new(),
            kept_alive: BTreeMap::new(),
            next_heartbeat: Timestamp::ZERO,
            pending: BTreeMap::new(),
            callback_queue,
            approvals_changed: watch::Sender::new(()),
            is_closed: false,
        });
        Self { clock, state }
    }

    /// Runs an operation at the current time.
    ///
    /// INVARIANT: a result is returned only if its audit entries have been stored. A stop takes
    /// effect even if they cannot be.
    pub fn execute<T>(
        &self,
        operation: impl FnOnce(&mut State) -> Result<T, RpcError>,
    ) -> Result<T, RpcError> {
        let now = self.clock.now();
        // With an unfair unlock, a thread that calls in a loop could delay the kill switch indefinitely.
        let mut state = DropGuard::new(self.state.lock(), MutexGuard::unlock_fair);
        if state.is_closed {
            return Err(RpcError::unavailable("the embedded Haltgate has been dropped"));
        }
        let result = state.advance(now).and_then(|()| operation(&mut state));
        let output = state.node.take_output();
        state.publish(&output.events);
        state.log.append(output.entries)?;
        result
    }

    /// Fires the timers that are due and signs all entries. If the audit file has grown beyond
    /// `synced` bytes, this also syncs it. Returns the new number of synced bytes.
    pub fn flush(&self, synced: u64) -> Result<u64, RpcError> {
        self.execute(|_| Ok(()))?;
        let file = {
            let log = &mut self.state.lock().log;
            log.seal()?;
            log.file().filter(|(_, length)| *length > synced)
        };
        let Some((file, length)) = file else {
            return Ok(synced);
        };
        // Calls continue while the disk is busy.
        file.sync_data()
            .map_err(|cause| self.state.lock().log.fail(&cause))?;
        Ok(length)
    }
}

impl State {
    fn advance(&mut self, now: Timestamp) -> Result<(), RpcError> {
        self.node.set_time(now);
        // If a heartbeat has been missed, the process was suspended, as it is on a sleeping laptop.
        if now >= self.next_heartbeat.plus(HEARTBEAT_INTERVAL) {
            self.node.end_outage();
        }
        if now >= self.next_heartbeat {
            self.next_heartbeat = now.plus(HEARTBEAT_INTERVAL);
            self.stops.retain(|_, stop| !stop.is_closed());
            let mut sessions = self.stops.keys().cloned().collect();
            while let Some(haltgate_state_machine::Reply::HeartbeatsLeft(rest)) = self
                .node
                .apply(Command::RecordHeartbeats(RecordHeartbeats { sessions }))?
            {
                sessions = rest;
            }
        }
        self.node.fire_timers()
    }

    fn publish(&mut self, events: &[Event]) {
        for event in events {
            match event {
                Event::Engaged { .. } | Event::Released { .. } | Event::ApplicableHaltsChanged { .. } => {
                    self.stops.keys().for_each(|id| self.publish_stop(id));
                }
                Event::Tripped { session } | Event::CircuitReset { session } => self.publish_stop(session),
                Event::SessionClosed { session } => {
                    self.publish_stop(session);
                    self.kept_alive.remove(session);
                }
                Event::Approval { id, .. } => {
                    let row = self.node.rows().approval(id).ok().flatten();
                    if !row.is_some_and(|row| row.status.is_open() || row.status == ApprovalStatus::Modified)
                    {
                        self.pending.remove(id);
                    }
                    self.approvals_changed.send_replace(());
                }
                Event::Settled { .. }
                | Event::HoldExpired
                | Event::CallAborted { .. }
                | Event::SessionOpened => {}
            }
        }
    }

    fn publish_stop(&self, id: &SessionId) {
        let Some(stop) = self.stops.get(id) else {
            return;
        };
        let reason = match SessionControlState::load(self.node.rows(), id, &SessionControlState::default()) {
            Ok(control) => control.cancellation().map(|reason| reason.code().into_owned()),
            Err(_) => Some(haltgate_guarded_call::UNAVAILABLE.to_owned()),
        };
        let Some(reason) = reason else {
            return Stop::lift(stop);
        };
        stop.send_replace(Some(Stop {
            reason,
            log_index: self.node.index(),
            is_lifted: false,
        }));
    }

    /// Keeps a session alive, and publishes its stops, until the receiver is dropped.
    pub fn watch(&mut self, id: &SessionId) -> watch::Receiver<Option<Stop>> {
        let stop = self.stops.entry(id.clone()).or_default().subscribe();
        self.publish_stop(id);
        stop
    }

    /// Returns the identity of the program's agents. It exists once a session has been registered.
    pub fn caller(&self) -> Result<Principal, RpcError> {
        self.caller.clone().ok_or_else(session_not_found)
    }

    pub fn register(&mut self, mut request: proto::RegisterRequest) -> Result<SessionId, RpcError> {
        self.log.check_capacity()?;
        if self.caller.is_none() {
            self.open_organization(&request.organization_id)?;
        }
        if request.agent_id.is_empty() {
            DEFAULT_AGENT.clone_into(&mut request.agent_id);
        }
        let (register, _) = haltgate_conversions::agent::register(&request, self.caller()?)?;
        if !register.by.may_access(&register.organization) {
            let reason = "must be the same for all sessions of an embedded Haltgate, which share one budget";
            return Err(ValidationError::new("organization_id", reason).into());
        }
        Ok(self.node.propose(register)?.session)
    }

    /// Creates the only organization and its shared budget.
    fn open_organization(&mut self, name: &str) -> Result<(), RpcError> {
        let name = if name.is_empty() {
            DEFAULT_ORGANIZATION
        } else {
            name
        };
        let organization = OrganizationId::parse(name)
            .map_err(|error| ValidationError::new("organization_id", error.to_string()))?;
        if let Some(amount) = self.budget {
            let request = set_request(
                request_id(),
                &format!("org/{organization}/budget/total"),
                &amount.to_string(),
            );
            self.node.propose(budget::set(&request, admin_principal())?)?;
        }
        self.caller = Some(Principal {
            organization: Some(organization),
            agents: vec![AgentPattern::Prefix(String::new())],
            ..Principal::cluster_wide(format!("org/{name}/sidecar/embedded"))
        });
        Ok(())
    }

    pub fn pre_exec(&mut self, request: &proto::PreExecRequest) -> Result<proto::PreExecResponse, RpcError> {
        self.log.check_capacity()?;
        let (response, _) = self.node.pre_exec(self.caller()?, request)?;
        if response.verdict() == proto::Verdict::Hitl && !response.approval_id.is_empty() {
            self.store_pending(&response.approval_id, request)?;
        }
        Ok(response)
    }

    /// Stores the parameters of a call that has opened an approval request, and queues the request
    /// for the callback.
    fn store_pending(&mut self, id: &str, request: &proto::PreExecRequest) -> Result<(), RpcError> {
        let (id, row) = self.approval(id)?;
        let params_json = match request.model_call {
            Some(_) => haltgate_conversions::agent::model_call::PARAMS_JSON,
            None => request.params_json.as_slice(),
        };
        // The verdict can also refer to an approval request that belongs to a different call.
        let is_same_call = row.digest == haltgate_decision::params::inspect(params_json).digest;
        if !is_same_call || !row.status.is_open() || self.pending.contains_key(&id) {
            return Ok(());
        }
        let try_enqueue = |queue: &SyncSender<ApprovalId>| queue.try_send(id.clone()).is_ok();
        if self.pending.len() >= PENDING_MAX || !self.callback_queue.as_ref().is_none_or(try_enqueue) {
            let message = format!("{PENDING_MAX} calls are waiting for approval; decide some of them first");
            return Err(RpcError::new(Code::RateLimited, message));
        }
        self.pending
            .insert(id, marked_params(params_json, &request.secret_params));
        Ok(())
    }

    fn approval(&self, id: &str) -> Result<(ApprovalId, haltgate_state_machine::row::Approval), RpcError> {
        let id = approval::approval_id(id)?;
        let row = query::approval_for_waiter(self.node.rows(), &id).map_err(RpcError::internal)?;
        let row = row.ok_or_else(|| RpcError::new(Code::NotFound, format!("approval {id} not found")))?;
        Ok((id, row))
    }

    fn stored_params(&self, id: &ApprovalId, status: ApprovalStatus) -> ApprovalParams {
        let stored = self.pending.get(id).cloned().unwrap_or_default();
        let empty = MarkedParams::default();
        let (call, successor) = match status {
            ApprovalStatus::Modified => (empty, stored),
            _ => (stored, empty),
        };
        ApprovalParams { call, successor }
    }

    /// Returns an approval request as an approver sees it, with the real values of its secrets.
    pub fn approval_for_approver(&self, id: &str) -> Result<admin::Approval, RpcError> {
        let (id, row) = self.approval(id)?;
        Ok(approval::approval(&id, &row, self.stored_params(&id, row.status)))
    }

    /// Returns the outcome of an approval request, or `None` while it is open.
    pub fn approval_outcome(&self, id: &str) -> Result<Option<proto::WaitApprovalResponse>, RpcError> {
        let (id, row) = self.approval(id)?;
        let response =
            || approval::wait_response(&id, &row, self.stored_params(&id, row.status), self.node.index());
        Ok((!row.status.is_open()).then(response))
    }

    pub fn decide(&mut self, id: &str, decision: &Decision, note: String) -> Result<(), RpcError> {
        let shown = self.approval_for_approver(id)?;
        let (decision, edited) = match decision {
            Decision::Approve => (admin::ApprovalDecision::Approve, None),
            Decision::Reject => (admin::ApprovalDecision::Reject, None),
            Decision::Defer => (admin::ApprovalDecision::Defer, None),
            Decision::Edit(params) => {
                let edited = approval::restore_secrets(&shown, params.to_string().as_bytes())?;
                (admin::ApprovalDecision::Modify, Some(edited))
            }
        };
        let message = admin::ApprovalsDecideRequest {
            request_id: request_id(),
            approval_id: shown.approval_id,
            decision: decision.into(),
            info_digest: shown.info_digest,
            note,
            successor: edited.as_ref().map(|edited| proto::Successor {
                params_json: edited.json.clone(),
                ..proto::Successor::default()
            }),
            without_params: false,
            remember_seconds: 0,
        };
        let approver = Principal::cluster_wide("cluster/approver/embedded");
        let reply = self.node.propose(approval::decide(&message, approver)?)?;
        if let Some(edited) = edited.filter(|_| reply.status == ApprovalStatus::Modified) {
            self.pending.insert(reply.id, edited);
        }
        Ok(())
    }
}
