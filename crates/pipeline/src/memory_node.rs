//! Runs the pipeline and the state machine on rows in memory, without Raft.

use std::collections::BTreeMap;

use haltgate_audit::Entry;
use haltgate_conversions::agent::report::{self, ParsedReport};
use haltgate_conversions::refusal_error;
use haltgate_decision::{Signals, Timestamp, Verdict};
use haltgate_inspect::Inspectors;
use haltgate_protocol::RpcError;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_state_machine::command::{Init, PreExec, Principal};
use haltgate_state_machine::row::{Key, Read as _, Row};
use haltgate_state_machine::{
    Batch, Change, Command, Event, Guard, Overlay, Position, Reply, VERSION, query,
};

use crate::evaluate::{Protected, dry_run, evaluate_call, expect_verdict};
use crate::prices::PriceTable;
use crate::proposal::{Proposal, parse_reply};
use crate::request::{self, ReportedModel};

/// A single state machine in memory. Each command is applied before its method returns.
///
/// The owner supplies the time with [`set_time`](Self::set_time), and must collect the audit
/// entries and events with [`take_output`](Self::take_output). It also authenticates callers.
#[derive(Debug)]
pub struct MemoryNode {
    rows: BTreeMap<Key, Row>,
    prices: PriceTable,
    now: Timestamp,
    /// The number of commands that have been applied, which serves as the log index.
    index: u64,
    /// The state machine treats a new term as the end of an outage.
    term: u64,
    /// A secret from which each command's seed is derived. The state machine hashes the seed, so
    /// adding a counter is enough, and saves a system call for each command.
    seed: u128,
    output: Output,
}

/// The audit entries and events of the commands that a [`MemoryNode`] has applied.
#[derive(Debug, Default)]
pub struct Output {
    /// The new audit entries, in order. They are linked, but not signed.
    pub entries: Vec<Entry>,
    /// The state changes, in order.
    pub events: Vec<Event>,
}

impl MemoryNode {
    /// Initializes a state machine in which `guard` applies to every session, and organizations
    /// need no budget. `chain_id` names its audit log.
    ///
    /// # Errors
    /// Fails if the state machine rejects the guard.
    pub fn new(chain_id: String, by: Principal, guard: Guard, now: Timestamp) -> Result<Self, RpcError> {
        let mut node = Self {
            rows: BTreeMap::new(),
            prices: PriceTable::built_in(),
            now,
            index: 0,
            term: 1,
            seed: u128::from_le_bytes(crate::random_bytes()),
            output: Output::default(),
        };
        node.apply(Command::Init(Init {
            chain_id,
            by,
            default_guard: guard,
            allow_unbudgeted_organizations: true,
        }))?;
        Ok(node)
    }

    /// Returns the current state.
    pub fn rows(&self) -> &BTreeMap<Key, Row> {
        &self.rows
    }

    /// Returns the log index of the last command.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Sets the time of later commands. The time never moves backward.
    pub fn set_time(&mut self, now: Timestamp) {
        self.now = self.now.max(now);
    }

    /// Declares that the node has not been running, so that the time until now does not count as
    /// idle time of its sessions. A cluster does the same after it has elected a leader.
    pub fn end_outage(&mut self) {
        self.term = self.term.saturating_add(1);
    }

    /// Fires all timers that are due, such as the expiry of holds and approval requests.
    pub fn fire_timers(&mut self) -> Result<(), RpcError> {
        while haltgate_state_machine::is_due(&self.rows, self.now).map_err(RpcError::internal)? {
            self.apply(Command::FireTimers)?;
        }
        Ok(())
    }

    /// Removes and returns the output since the previous call.
    pub fn take_output(&mut self) -> Output {
        std::mem::take(&mut self.output)
    }

    /// Decides a call. Also returns the signals, which are the risks that were found in its
    /// parameters. The response has no ticket.
    pub fn pre_exec(
        &mut self,
        by: Principal,
        message: &proto::PreExecRequest,
    ) -> Result<(proto::PreExecResponse, Signals), RpcError> {
        let parsed = request::parse_call(message, by, &self.prices)?;
        let call = parsed.call;
        let rules = evaluate_call(
            &self.rows,
            &call,
            &parsed.rule_input,
            &Protected::default(),
            &mut Inspectors::default(),
        );
        let rules = rules.map_err(RpcError::internal)?;
        let inspections = rules.iter().flat_map(|facts| &facts.inspected);
        let signals = inspections.map(|inspection| inspection.signals).collect();
        let reply = match parsed.dry_run {
            true => dry_run(&self.rows, self.index, &call, rules).map_err(RpcError::internal)??,
            false => expect_verdict(self.propose(PreExec { rules, ..call })?)?,
        };
        let mut response = haltgate_conversions::agent::pre_exec_response(&reply);
        response.request_id.clone_from(&message.request_id);
        if let (Verdict::Hitl, Some(id)) = (reply.verdict, &reply.approval_id)
            && let Some(approval) = self.rows.approval(id).map_err(RpcError::internal)?
        {
            response.approval_expires_at_ns = haltgate_protocol::agent::nanoseconds(approval.expires_at);
        }
        Ok((response, signals))
    }

    /// Settles a call with the outcome and the cost in its report.
    pub fn post_exec(
        &mut self,
        by: Principal,
        message: &proto::PostExecNotification,
    ) -> Result<(), RpcError> {
        let ParsedReport {
            mut report, details, ..
        } = report::parse(message, by)?;
        if request::quote_report(&mut report, &details, &self.prices) == ReportedModel::Unlisted {
            let hold = query::reported_hold(&self.rows, &report).map_err(RpcError::internal)?;
            request::quote_requested_model(
                &mut report,
                &details,
                &self.prices,
                hold.and_then(|hold| hold.model),
            );
        }
        self.propose(report).map(drop)
    }

    /// Applies a command and returns its typed result.
    pub fn propose<P: Proposal>(&mut self, proposal: P) -> Result<P::Output, RpcError> {
        parse_reply::<P>(self.apply(proposal.command())?)
    }

    /// Applies a command, and fails if the state machine refuses it.
    pub fn apply(&mut self, command: Command) -> Result<Option<Reply>, RpcError> {
        let index = self.index.saturating_add(1);
        let batch = Batch {
            proposed: self.now,
            seed: self.seed.wrapping_add(index.into()).to_le_bytes(),
            version: VERSION,
            authenticated_by_node: Vec::new(),
            commands: vec![command],
        };
        let mut overlay = Overlay::over(&self.rows);
        let applied = haltgate_state_machine::apply(
            &mut overlay,
            Position {
                term: self.term,
                index,
            },
            &batch,
        );
        let mut applied = applied.map_err(RpcError::internal)?;
        for change in overlay.into_changes() {
            match change {
                Change::Put(key, row) => self.rows.insert(key, row),
                Change::Delete(key) => self.rows.remove(&key),
            };
        }
        self.index = index;
        self.output.entries.append(&mut applied.entries);
        self.output.events.append(&mut applied.events);
        match applied.replies.pop() {
            Some(Reply::Refused(refusal)) => Err(refusal_error(refusal)),
            reply => Ok(reply),
        }
    }
}
