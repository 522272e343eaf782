//! Drills of the kill switch: over the whole cluster for operators, and of each node's own state before it is ready.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::PROBE_ORGANIZATION;
use decision::params::json::Value;
use decision::{
    AgentId, Digest, NanoUsd, OrganizationId, Reason, RequestId, SessionId, ToolName, Verdict, hex,
};
use machine::Overlay;
use machine::command::{EndSession, Engage, Params, PreExec, Principal, Register, Release};
use machine::row::{CALL_WINDOW, Fault, HaltMode, Read as _, Rows};
use machine::{Command, Reply, Scope};
use wire::agent::RuleInput;
use wire::proto::haltgate::admin::v1 as proto;
use wire::{Code, RpcError};

use crate::auth::admission::RequestContext;
use crate::pipeline::evaluate::{apply_speculatively, evaluate_call, expect_verdict};
use crate::state::{ServerState, node_id};

const AGENT: &str = "drill";
const WHY: &str = "drill";
/// How long a node has for its first DENY.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long one question to a node may take.
const QUESTION: Duration = Duration::from_secs(1);
/// Nodes whose questions are told apart.
const NODES_MAX: u64 = 32;
/// The pause between two questions to one node.
const AGAIN: Duration = Duration::from_millis(20);

/// Runs the real path: a session of the reserved organization, an engagement, calls through every node, a release. It
/// goes on to its end where the caller has gone.
pub async fn drill(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    _: proto::HaltsDrillRequest,
) -> Result<proto::HaltsDrillResponse, RpcError> {
    let (state, ctx) = (Arc::clone(state), ctx.clone());
    let whole = tokio::spawn(async move { run(&state, &ctx).await });
    whole
        .await
        .map_err(|error| RpcError::new(Code::Internal, error.to_string()))?
}

async fn run(state: &Arc<ServerState>, ctx: &RequestContext) -> Result<proto::HaltsDrillResponse, RpcError> {
    let probe = probe()?;
    let session = state.propose(ctx, register(&probe)?).await?.session;
    let begun = Instant::now();
    // As one of the drill's organization: what a cluster-wide role engages, only its signature releases.
    let by = Principal {
        organization: probe.organization.clone(),
        ..ctx.principal()
    };
    let (engaged, nodes) = tokio::join!(
        state.propose(ctx, engage(by, &session)?),
        ask_nodes(state, &probe, &session, begun),
    );
    let engaged = engaged.map(|halt| (halt, begun.elapsed()));
    // Whatever came out, and however late it is, nothing of it stays.
    let ctx = &ctx.clone().with_timeout(PATIENCE);
    let released = state.propose(ctx, release(probe.clone(), &session)?).await;
    let ended = EndSession {
        by: probe.clone(),
        session: session.clone(),
    };
    state.propose(ctx, ended).await?;
    let ((halt, engaged_after), _, nodes) = (engaged?, released?, nodes?);
    let passed = passed(&nodes);
    if passed {
        state.drilled.send_replace(Some(Instant::now()));
    }
    Ok(proto::HaltsDrillResponse {
        passed,
        engaged_after_us: micros(engaged_after),
        nodes,
        log_index: halt.place.log_index,
    })
}

/// Every node that answers has denied, and there is one.
fn passed(nodes: &[proto::NodeDrill]) -> bool {
    let denied = |node: &proto::NodeDrill| node.denied_after_us > 0;
    nodes.iter().all(|node| !node.reachable || denied(node)) && nodes.iter().any(denied)
}

/// Asks every node side by side until it denies.
async fn ask_nodes(
    state: &Arc<ServerState>,
    probe: &Principal,
    session: &SessionId,
    begun: Instant,
) -> Result<Vec<proto::NodeDrill>, RpcError> {
    let members = state.node.status().members;
    let asking = members.into_iter().zip(1..).map(|(known, place)| async move {
        let mut told = proto::NodeDrill {
            node_id: node_id(&known.member),
            ..Default::default()
        };
        // Numbers and nonces of its own for each node, so that no question is another's retry, and all in one window.
        for number in (0..CALL_WINDOW / NODES_MAX).map(|round| round * NODES_MAX + place) {
            if begun.elapsed() >= PATIENCE {
                break;
            }
            let call = call(probe, session, number)?;
            let call = Command::PreExec(state.read_local(|view| judged(view, call))?);
            let answer = state
                .node
                .probe(known.raft_id, known.member.clone(), &call, QUESTION)
                .await;
            told.reachable = answer.outcome.is_ok();
            let reply = match answer.outcome {
                Ok(Reply::Verdict(reply)) => reply,
                // A guard was put meanwhile, or this node has not opened the session yet.
                Ok(Reply::Reevaluate(_)) => {
                    told.answer = "the rules above the drill are others now".to_owned();
                    tokio::time::sleep(AGAIN).await;
                    continue;
                }
                Ok(other) => {
                    told.answer = format!("{other:?}");
                    break;
                }
                Err(reason) => {
                    told.answer = reason.to_string();
                    tokio::time::sleep(AGAIN).await;
                    continue;
                }
            };
            told.answer = format!("{} {}", reply.verdict, reply.reason);
            // A wider halt that is in force speaks before the drill's own.
            let denies = reply.verdict == Verdict::Deny && matches!(reply.reason, Reason::RunHalted(_));
            // Its own state has it too, not only the leader's that decided.
            if denies && answer.halt_epoch >= reply.place.halt_epoch {
                told.denied_after_us = micros(begun.elapsed());
                break;
            }
            tokio::time::sleep(AGAIN).await;
        }
        Ok(told)
    });
    futures::future::join_all(asking).await.into_iter().collect()
}

/// The same on this node's own state, of which nothing is kept: before a node is ready, its kill switch has to hold.
pub fn self_test<R: Rows>(rows: &R) -> Result<Result<(), String>, Fault> {
    if rows.cluster()?.is_none() {
        return Ok(Err("the cluster is being formed".to_owned()));
    }
    Ok(halted_on(rows)?.map_err(|what| format!("the drill of this node's kill switch failed: {what}")))
}

fn halted_on<R: Rows>(rows: &R) -> Result<Result<(), RpcError>, Fault> {
    let mut working = Overlay::over(rows);
    let (probe, register) = match probe().and_then(|probe| Ok((probe.clone(), register(&probe)?))) {
        Ok(named) => named,
        Err(failure) => return Ok(Err(failure)),
    };
    let session = match apply_speculatively(&mut working, 0, register)? {
        Ok(registered) => registered.session,
        // A node that joins a drained cluster opens no session either.
        Err(failure) if failure.code == Code::FailedPrecondition => return Ok(Ok(())),
        Err(failure) => return Ok(Err(failure)),
    };
    let root = Principal::of_cluster(format!("cluster/admin/{AGENT}"));
    let (engage, question) = match (engage(root, &session), call(&probe, &session, 1)) {
        (Ok(engage), Ok(question)) => (engage, question),
        (Err(failure), _) | (_, Err(failure)) => return Ok(Err(failure)),
    };
    if let Err(failure) = apply_speculatively(&mut working, 0, engage)? {
        return Ok(Err(failure));
    }
    let question = judged(&working, question)?;
    Ok(
        match apply_speculatively(&mut working, 0, question)?.and_then(expect_verdict) {
            Ok(reply) if reply.verdict == Verdict::Deny && matches!(reply.reason, Reason::RunHalted(_)) => {
                Ok(())
            }
            Ok(reply) => Err(RpcError::new(
                Code::Internal,
                format!("a halted session was answered {} {}", reply.verdict, reply.reason),
            )),
            Err(failure) => Err(failure),
        },
    )
}

fn micros(span: Duration) -> u64 {
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX).max(1)
}

/// What a name that is written in the program is not, is a bug.
fn named<T, E: std::fmt::Display>(parsed: Result<T, E>) -> Result<T, RpcError> {
    parsed.map_err(|error| RpcError::new(Code::Internal, error.to_string()))
}

fn probe() -> Result<Principal, RpcError> {
    let organization = named(OrganizationId::parse(PROBE_ORGANIZATION))?;
    Ok(Principal::agent(&organization, &named(AgentId::parse(AGENT))?))
}

fn register(probe: &Principal) -> Result<Register, RpcError> {
    Ok(Register {
        by: probe.clone(),
        organization: named(OrganizationId::parse(PROBE_ORGANIZATION))?,
        agent: named(AgentId::parse(AGENT))?,
        resume: None,
        request: None,
        metadata: BTreeMap::new(),
        guard: None,
        session_key: None,
        shared_session: None,
        software: None,
    })
}

fn engage(by: Principal, session: &SessionId) -> Result<Engage, RpcError> {
    Ok(Engage {
        by,
        scope: Scope::Session(session.clone()),
        reason: WHY.to_owned(),
        incident_id: String::new(),
        request: request(session, "engage")?,
        mode: HaltMode::Halt,
        ttl: None,
        two_person: false,
    })
}

fn release(by: Principal, session: &SessionId) -> Result<Release, RpcError> {
    Ok(Release {
        by,
        scope: Scope::Session(session.clone()),
        justification: WHY.to_owned(),
        request: request(session, "release")?,
        incident_id: String::new(),
    })
}

fn call(probe: &Principal, session: &SessionId, number: u64) -> Result<PreExec, RpcError> {
    Ok(PreExec {
        by: probe.clone(),
        session: session.clone(),
        call_number: number,
        tool: named(ToolName::parse(AGENT))?,
        digest: Some(Digest::of(&number.to_be_bytes())),
        params: Params::Clear,
        estimate: Some(NanoUsd::ZERO),
        nonce: number,
        request: None,
        parent_guard: None,
        approval: None,
        numbers: Vec::new(),
        rules: None,
        any_case: false,
        streaks_any_case: None,
        follows: None,
        model: None,
        tokens: None,
    })
}

/// The call with what the rules above its session say of it: a guard for everybody may have some.
fn judged<R: Rows>(rows: &R, call: PreExec) -> Result<PreExec, Fault> {
    let nothing = RuleInput {
        tags: &HashMap::new(),
        params: Some(Value::Object(Vec::new())),
    };
    let rules = evaluate_call(rows, &call, &nothing, &mut Default::default())?;
    Ok(PreExec { rules, ..call })
}

/// One a session and order: sessions of drills are new each time.
fn request(session: &SessionId, order: &str) -> Result<machine::command::Request, RpcError> {
    let digest = Digest::of(format!("{session} {order}").as_bytes());
    let id = hex(digest.as_bytes().get(..16).unwrap_or_default());
    Ok(machine::command::Request {
        id: named(RequestId::parse(&id))?,
        payload: digest,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use decision::policy::{Effect, Rule};
    use decision::{RuleId, Timestamp};
    use machine::command::{Init, Principal};
    use machine::row::{Key, Row};
    use machine::{Batch, Command, Guard, Position};
    use machine::{Change, Overlay};

    use super::self_test;

    /// A guard for everybody with a rule: whoever is asked by other rules than these is asked again.
    fn ruled() -> Guard {
        Guard {
            rules: vec![Rule::new(
                RuleId::parse("no-delete").unwrap(),
                Effect::Deny { trips: false },
            )],
            ..Guard::default()
        }
    }

    #[test]
    fn a_fresh_state_passes_its_drill_and_one_without_a_cluster_does_not() {
        assert!(self_test(&BTreeMap::<Key, Row>::new()).unwrap().is_err());
        for default_guard in [Guard::default(), ruled()] {
            passes(default_guard);
        }
    }

    fn passes(default_guard: Guard) {
        let mut rows: BTreeMap<Key, Row> = BTreeMap::new();
        let batch = Batch {
            proposed: Timestamp::from_nanos(1),
            seed: [1; 16],
            version: machine::VERSION,
            authenticated_by_node: Vec::new(),
            clock: None,
            commands: vec![Command::Init(Init {
                chain_id: "c".to_owned(),
                by: Principal::of_cluster("cluster/admin/root"),
                default_guard,
                allow_unbudgeted_organizations: false,
                was_fixtures: Default::default(),
                authorities: None,
            })],
        };
        let mut working = Overlay::over(&rows);
        machine::apply(&mut working, Position { term: 1, index: 1 }, &batch).unwrap();
        for change in working.into_changes() {
            if let Change::Put(key, row, _) = change {
                rows.insert(key, row);
            }
        }
        let before = rows.clone();
        assert_eq!(self_test(&rows).unwrap(), Ok(()));
        assert_eq!(rows, before, "nothing is kept");
    }
}
