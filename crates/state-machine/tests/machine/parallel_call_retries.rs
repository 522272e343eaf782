//! Checks that each of the parallel calls in a model turn is allowed exactly once.
//!
//! Two of the calls require approval. The test resends all calls repeatedly and in random order
//! while the approvals are decided, as agent frameworks do.

use std::collections::BTreeMap;

use haltgate_decision::identity::AgentPattern;
use haltgate_decision::{AgentId, Digest, NanoUsd, OrganizationId, RequestId, SessionId, ToolName, Verdict};
use haltgate_state_machine::command::{
    ApprovalDecision, Decide, Init, Params, PreExec, Principal, Register, Request,
};
use haltgate_state_machine::reply::Reply;
use haltgate_state_machine::row::{ApprovalStatus, Key, Row};
use haltgate_state_machine::{Command, Guard};
use proptest::prelude::*;

use crate::log_batches::{batch, run};

/// The number of parallel calls.
const CALLS: u64 = 8;
/// The numbers of the calls that require approval.
const NEEDS_APPROVAL: [u64; 2] = [3, 6];

struct TestCluster {
    rows: BTreeMap<Key, Row>,
    index: usize,
    /// The number of ALLOW entries in the audit log for each call number.
    allow_counts: BTreeMap<u64, u32>,
}

impl TestCluster {
    fn apply(&mut self, command: Command) -> Reply {
        self.index += 1;
        let batch = batch(self.index, u64::try_from(self.index).unwrap(), vec![command]);
        let mut applied = run(&mut self.rows, &[], self.index, &batch);
        for entry in &applied.entries {
            if entry.verdict == Some(Verdict::Allow) {
                *self.allow_counts.entry(entry.call_number).or_default() += 1;
            }
        }
        applied.replies.pop().unwrap()
    }

    /// Approves one pending approval. Returns `false` if there is none.
    fn approve(&mut self) -> bool {
        let pending = self.rows.iter().find_map(|(key, row)| match (key, row) {
            (Key::Approval(id), Row::Approval(approval)) if approval.status == ApprovalStatus::Pending => {
                Some((id.clone(), approval.info_digest))
            }
            _ => None,
        });
        let Some((approval, info_digest)) = pending else {
            return false;
        };
        let decide = Command::Decide(Decide {
            by: principal("org/acme/approver/ada", &[]),
            request: request(&format!("decide-{approval}")),
            approval,
            decision: ApprovalDecision::Approve,
            info_digest,
            note: String::new(),
        });
        let reply = self.apply(decide);
        assert!(matches!(reply, Reply::Approval(_)), "{reply:?}");
        true
    }
}

fn principal(name: &str, agents: &[&str]) -> Principal {
    let agents = agents
        .iter()
        .map(|agent| AgentPattern::Exact(AgentId::parse(agent).unwrap()));
    Principal {
        name: name.to_owned(),
        organization: name
            .starts_with("org/")
            .then(|| OrganizationId::parse("acme").unwrap()),
        agents: agents.collect(),
        credential: None,
        certificate_keys: None,
        proxy: None,
        attribution: None,
        issuer: None,
    }
}

fn request(id: &str) -> Request {
    Request {
        id: RequestId::parse(id).unwrap(),
        payload: Digest::sha256(id.as_bytes()),
    }
}

fn cluster_with_session() -> (TestCluster, SessionId) {
    let mut cluster = TestCluster {
        rows: BTreeMap::new(),
        index: 0,
        allow_counts: BTreeMap::new(),
    };
    cluster.apply(Command::Init(Init {
        chain_id: "chain".into(),
        by: principal("cluster/admin/root", &[]),
        default_guard: Guard::default(),
        allow_unbudgeted_organizations: true,
    }));
    let registered = cluster.apply(Command::Register(Register {
        by: principal("org/acme/agent/bot-1", &["bot-1"]),
        organization: OrganizationId::parse("acme").unwrap(),
        agent: AgentId::parse("bot-1").unwrap(),
        resume: None,
        request: None,
        metadata: BTreeMap::new(),
        guard: None,
        session_key: None,
        shared_session: false,
        limits: None,
        software: None,
        project_dir: None,
        attribution: None,
    }));
    let Reply::Registered(registered) = registered else {
        panic!("{registered:?}")
    };
    (cluster, registered.session)
}

fn call(session: &SessionId, number: u64, with_ids: bool) -> Command {
    // A call with an opaque context always requires approval.
    let (tool, params) = if NEEDS_APPROVAL.contains(&number) {
        ("pay", Params::Opaque)
    } else {
        ("read", Params::Inspectable)
    };
    Command::PreExec(PreExec {
        params,
        estimate: Some(NanoUsd::new(1)),
        request: with_ids.then(|| request(&format!("r{number}"))),
        ..PreExec::new(
            principal("org/acme/agent/bot-1", &["bot-1"]),
            session.clone(),
            number,
            ToolName::parse(tool).unwrap(),
            Some(Digest::sha256(&number.to_be_bytes())),
        )
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    // `order` has each call number three times, shuffled. `decided_at` has the positions in `order`
    // at which an approver acts. `with_ids` is whether the calls have request IDs.
    fn each_parallel_call_is_allowed_exactly_once(
        order in Just((0..3 * CALLS).map(|index| index % CALLS + 1).collect::<Vec<_>>()).prop_shuffle(),
        decided_at in proptest::collection::vec(0..24_usize, 2),
        with_ids: bool,
    ) {
        let (mut cluster, session) = cluster_with_session();
        for (index, number) in order.iter().enumerate() {
            if decided_at.contains(&index) {
                cluster.approve();
            }
            cluster.apply(call(&session, *number, with_ids));
        }
        // Eventually all approvals are granted, and the framework keeps resending the calls.
        for _ in 0..4 {
            while cluster.approve() {}
            for number in 1..=CALLS {
                cluster.apply(call(&session, number, with_ids));
            }
        }
        let once: BTreeMap<u64, u32> = (1..=CALLS).map(|number| (number, 1)).collect();
        prop_assert_eq!(cluster.allow_counts, once);
    }
}
