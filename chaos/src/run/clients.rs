//! Who uses the cluster while faults strike: agents, an operator who halts them, one who keeps them short of money, and
//! people who write and read one number. Little of each, so that several clusters fit on two processors.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use client::{Pool, request_id};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use wire::proto::haltgate::admin::v1 as admin;
use wire::rpc::Unary;

use super::linearizability::{Access, Operation};
use crate::load::{Asked, Load, Pace};
use crate::rig::{ASK, PATIENCE, Rig};

pub const COST_NANOS: i64 = 1_000_000;
/// What `acme` has at first, and gets each time that it has nothing left.
pub const FUNDS_NANOS: i64 = 200 * COST_NANOS;
/// The deadline of the client library.
const HASTE: Duration = Duration::from_millis(250);
const ACME: &str = "org/acme";
/// Its limit is the number. Nobody spends it.
const REGISTER: &str = "org/register";

#[derive(Debug)]
pub struct Clients {
    patient: Load,
    hasty: Load,
    stop: Stop,
    halter: JoinHandle<Vec<Range<Instant>>>,
    treasurer: JoinHandle<()>,
    scribes: Vec<JoinHandle<Vec<Operation>>>,
}

/// All that they were told.
#[derive(Debug)]
pub struct Told {
    /// Agents that wait two seconds for a verdict.
    pub patient: Vec<Asked>,
    /// Agents with the library's deadline.
    pub hasty: Vec<Asked>,
    /// From the answer to an Engage until its Release was sent.
    pub halted: Vec<Range<Instant>>,
    pub register: Vec<Operation>,
}

impl Told {
    pub fn calls(&self) -> impl Iterator<Item = &Asked> {
        self.patient.iter().chain(&self.hasty)
    }
}

#[derive(Debug, Clone, Default)]
struct Stop(Arc<AtomicBool>);

impl Stop {
    /// Waits, and says whether to go on.
    async fn goes_on_after(&self, millis: u64) -> bool {
        sleep(Duration::from_millis(millis)).await;
        !self.0.load(Ordering::Relaxed)
    }
}

impl Clients {
    pub fn start(rig: &Rig) -> Self {
        let (cluster, stop) = (&rig.cluster, Stop::default());
        let admin = |first| {
            let mut endpoints = cluster.endpoints();
            endpoints.rotate_left(first);
            Pool::open(&endpoints, &cluster.credentials("admin")).expect("a pool")
        };
        for (scope, nanos) in [(ACME, FUNDS_NANOS), ("org/globex", 1 << 40), (REGISTER, 1)] {
            rig.runtime.block_on(insist(&admin(0), &set(scope, nanos)));
        }
        let pace = Pace {
            agents: 3,
            pause: Duration::from_millis(100),
            cost_nanos: COST_NANOS,
            repeat: true,
            settle: true,
        };
        let scribe = |first| {
            let nodes = rig.nodes().map(|node| cluster.pool_of(node, "admin")).collect();
            tokio::spawn(write_and_read(first, admin(first), nodes, stop.clone()))
        };
        Self {
            patient: Load::start(cluster, pace),
            hasty: Load::start_within(cluster, pace, HASTE),
            halter: tokio::spawn(halt(admin(1), stop.clone())),
            treasurer: tokio::spawn(grant(admin(2), stop.clone())),
            scribes: (0..3).map(scribe).collect(),
            stop,
        }
    }

    pub fn stop(self, rig: &Rig) -> Told {
        self.stop.0.store(true, Ordering::Relaxed);
        rig.runtime.block_on(async {
            let (patient, hasty) = tokio::join!(self.patient.stop(), self.hasty.stop());
            self.treasurer.await.expect("the treasurer");
            let scribes = futures::future::try_join_all(self.scribes).await;
            Told {
                patient,
                hasty,
                halted: self.halter.await.expect("the operator"),
                register: scribes.expect("the scribes").concat(),
            }
        })
    }
}

/// Sends an order under its one id until it is answered: so no outcome is unknown.
async fn insist<M: Unary + std::fmt::Debug>(pool: &Pool, order: &M) {
    let began = Instant::now();
    while let Err(status) = pool.call(order, ASK).await {
        assert!(began.elapsed() < PATIENCE * 2, "{order:?}: {status}");
        sleep(Duration::from_millis(100)).await;
    }
}

async fn halt(pool: Pool, stop: Stop) -> Vec<Range<Instant>> {
    let mut halted = Vec::new();
    // Of many lengths, or they would fall in step with the rounds.
    let mut pauses = [300, 2_300, 900, 3_100, 1_700].into_iter().cycle();
    while stop.goes_on_after(pauses.next().expect("a pause")).await {
        let engage = admin::HaltsEngageRequest {
            request_id: request_id(),
            scope: ACME.to_owned(),
            reason: "chaos".to_owned(),
            ..admin::HaltsEngageRequest::default()
        };
        insist(&pool, &engage).await;
        let from = Instant::now();
        sleep(Duration::from_millis(400)).await;
        halted.push(from..Instant::now());
        let release = admin::HaltsReleaseRequest {
            request_id: request_id(),
            scope: ACME.to_owned(),
            justification: "chaos".to_owned(),
            ..admin::HaltsReleaseRequest::default()
        };
        insist(&pool, &release).await;
    }
    halted
}

/// Only once no call fits any more: agents meet the limit again and again.
async fn grant(pool: Pool, stop: Stop) {
    while stop.goes_on_after(300).await {
        let available = account(&pool, ACME)
            .await
            .and_then(|account| account.available_nanos);
        if available.is_some_and(|nanos| nanos < COST_NANOS) {
            let grant = admin::BudgetsGrantRequest {
                request_id: request_id(),
                scope: ACME.to_owned(),
                amount_nanos: FUNDS_NANOS,
                justification: "chaos".to_owned(),
            };
            insist(&pool, &grant).await;
        }
    }
}

/// Writes a number that nobody else does, and at once reads at one node after the other.
async fn write_and_read(own: usize, pool: Pool, nodes: Vec<Pool>, stop: Stop) -> Vec<Operation> {
    let mut history = Vec::new();
    let mut numbers = (10 + i64::try_from(own).expect("a number")..).step_by(10);
    let mut nodes = nodes.iter().cycle().skip(own);
    while stop.goes_on_after(500).await {
        let (number, invoked) = (numbers.next().expect("a number"), Instant::now());
        insist(&pool, &set(REGISTER, number)).await;
        history.push((invoked..Instant::now(), Access::Write(number)));
        for node in nodes.by_ref().take(2) {
            let invoked = Instant::now();
            let limit = account(node, REGISTER).await.and_then(|account| account.limit);
            if let Some(admin::account::Limit::AmountNanos(number)) = limit {
                history.push((invoked..Instant::now(), Access::Read(number)));
            }
        }
    }
    history
}

fn set(scope: &str, nanos: i64) -> admin::BudgetsSetRequest {
    admin::BudgetsSetRequest {
        request_id: request_id(),
        scope: scope.to_owned(),
        limit: Some(admin::budgets_set_request::Limit::AmountNanos(nanos)),
        justification: "chaos".to_owned(),
    }
}

async fn account(pool: &Pool, scope: &str) -> Option<admin::Account> {
    let request = admin::BudgetsGetRequest {
        scope: scope.to_owned(),
    };
    pool.call(&request, ASK / 2).await.ok()?.account
}
