//! Organizations whose agents and operator know what they were told. Everyone else's orders are about others.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use decision::{
    AgentId, Digest, NanoUsd, OrganizationId, RequestId, SessionId, SessionKey, ToolName, Verdict,
};
use machine::command::{
    EndSession, Engage, Limit, Params, PostExec, PreExec, Principal, PutGuard, Register, Release, Request,
    SetBudget,
};
use machine::row::HaltMode;
use machine::{AccountId, Command, Guard, GuardScope, LatchScope, Reply, Scope};
use rand::{Rng as _, RngExt as _};
use tests::sim::{Asker, SimResult};

pub const ORGANIZATION: &str = "initech";
pub const HASTY: &str = "hooli";
pub const LATCHED: &str = "umbrella";
pub const LIMIT: NanoUsd = NanoUsd::new(1_500_000_000);
pub const PRICE: NanoUsd = NanoUsd::new(50_000_000);
/// Clients ask and faults strike until then: 10,000 steps.
pub const TROUBLE: Duration = Duration::from_secs(20);

/// An agent that registers, calls, reports, and asks again when it heard nothing.
pub async fn agent(mut asker: Asker) -> SimResult {
    let organization = OrganizationId::parse(ORGANIZATION)?;
    let agent = AgentId::parse(&format!("bot-{}", asker.number))?;
    let by = Principal::agent(&organization, &agent);
    let mut number = 0;
    'sessions: while turmoil::sim_elapsed().unwrap_or_default() < TROUBLE {
        // Some name their run, and leave the numbers to the cluster.
        let key = match asker.rng.random_bool(0.5) {
            true => Some(SessionKey::parse(&format!("run-{:x}", asker.rng.next_u64()))?),
            false => None,
        };
        let mut register = Register {
            session_key: key.clone(),
            ..registration(&mut asker, &organization, &agent)?
        };
        let command = Command::Register(register.clone());
        let Some(Reply::Registered(registered)) = asker.ask(&command, TROUBLE).await else {
            tokio::time::sleep(Duration::from_millis(200)).await;
            continue;
        };
        if key.is_some() {
            register.request = Some(request(&mut asker)?);
            let again = asker.ask(&Command::Register(register), TROUBLE).await;
            if let Some(Reply::Registered(again)) = again
                && again.session != registered.session
                // A session that was silent for hours is over.
                && !asker.has_time_leapt()
            {
                return Err(format!("{key:?} is {} and {}", registered.session, again.session).into());
            }
        }
        let mut first_nonce = None;
        for _ in 0..40 {
            if turmoil::sim_elapsed().unwrap_or_default() >= TROUBLE {
                break 'sessions;
            }
            number += 1;
            // Without an id it is sent once: nobody could tell it from another.
            let request = match asker.rng.random_bool(0.7) {
                true => Some(request(&mut asker)?),
                false => None,
            };
            let is_known = request.is_some();
            let is_numbered = key.is_none() || !is_known;
            let fresh = u64::from(asker.rng.next_u32()).max(1);
            let is_replay = is_known && asker.rng.random_bool(0.1);
            let nonce = if is_replay {
                *first_nonce.get_or_insert(fresh)
            } else {
                fresh
            };
            let call = PreExec {
                call_number: if is_numbered { number } else { 0 },
                // Few different ones, so that loops are met too.
                digest: Some(Digest::of(&[asker.rng.random_range(0..4)])),
                nonce: if is_numbered { nonce } else { 0 },
                request,
                ..plain_call(&by, &registered.session, number)?
            };
            let command = Command::PreExec(call);
            let answer = match is_known {
                true => asker.ask(&command, TROUBLE).await,
                false => asker.attempt(&command).await,
            };
            // Now and then the answer "was lost": the same request again.
            if is_known && asker.rng.random_bool(0.3) {
                asker.attempt(&command).await;
            }
            let Some(Reply::Verdict(answer)) = answer else {
                continue;
            };
            number = number.max(answer.call_number);
            if answer.verdict == Verdict::Allow && asker.rng.random_bool(0.7) {
                settle(&mut asker, &by, &registered.session, answer.call_number).await?;
                if is_known && asker.rng.random_bool(0.3) {
                    asker.attempt(&command).await;
                }
            }
            if answer.reason == decision::Reason::CircuitOpen {
                continue 'sessions;
            }
            tokio::time::sleep(Duration::from_millis(asker.rng.random_range(10..400))).await;
        }
    }
    Ok(())
}

/// An agent that nothing stops, and that has a call without a request id under way whenever a leader dies.
pub async fn hasty(mut asker: Asker) -> SimResult {
    let (organization, agent) = (OrganizationId::parse(HASTY)?, AgentId::parse("bot")?);
    let by = Principal::agent(&organization, &agent);
    fund(&mut asker, &organization, Limit::Unlimited).await?;
    loop {
        let register = Command::Register(registration(&mut asker, &organization, &agent)?);
        let Some(Reply::Registered(registered)) = asker.ask(&register, TROUBLE).await else {
            return Ok(());
        };
        for number in (1..16).take_while(|_| turmoil::sim_elapsed().unwrap_or_default() < TROUBLE) {
            asker
                .attempt(&Command::PreExec(plain_call(&by, &registered.session, number)?))
                .await;
        }
    }
}

/// An agent that trips, under a guard that latches it for that, and tries to get away by one new session after another.
pub async fn latched(mut asker: Asker) -> SimResult {
    let (organization, agent) = (OrganizationId::parse(LATCHED)?, AgentId::parse("bot")?);
    let by = Principal::agent(&organization, &agent);
    fund(&mut asker, &organization, Limit::Unlimited).await?;
    let put = Command::PutGuard(PutGuard {
        by: Principal::of_cluster("cluster/admin/op"),
        scope: GuardScope::Organization(organization.clone()),
        guard: Guard {
            latch_scope: LatchScope::Agent,
            max_total_calls: Some(1),
            ..Guard::default()
        },
        request: request(&mut asker)?,
        justification: String::new(),
    });
    asker.ask(&put, TROUBLE).await;
    loop {
        let register = Command::Register(registration(&mut asker, &organization, &agent)?);
        let Some(Reply::Registered(registered)) = asker.ask(&register, TROUBLE).await else {
            return Ok(());
        };
        let session = registered.session;
        for number in 1..=2 {
            asker
                .attempt(&Command::PreExec(plain_call(&by, &session, number)?))
                .await;
        }
        let by = by.clone();
        asker
            .attempt(&Command::EndSession(EndSession { by, session }))
            .await;
        tokio::time::sleep(Duration::from_millis(asker.rng.random_range(500..3_000))).await;
    }
}

fn registration(
    asker: &mut Asker,
    organization: &OrganizationId,
    agent: &AgentId,
) -> Result<Register, Box<dyn Error>> {
    Ok(Register {
        by: Principal::agent(organization, agent),
        organization: organization.clone(),
        agent: agent.clone(),
        resume: None,
        request: Some(request(asker)?),
        metadata: BTreeMap::new(),
        guard: None,
        session_key: None,
        shared_session: None,
        software: None,
    })
}

fn plain_call(by: &Principal, session: &SessionId, number: u64) -> Result<PreExec, Box<dyn Error>> {
    Ok(PreExec {
        by: by.clone(),
        session: session.clone(),
        call_number: number,
        tool: ToolName::parse("search")?,
        digest: Some(Digest::of(&number.to_be_bytes())),
        params: Params::Clear,
        estimate: Some(PRICE),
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

async fn fund(asker: &mut Asker, organization: &OrganizationId, limit: Limit) -> SimResult {
    let fund = Command::SetBudget(SetBudget {
        by: Principal::of_cluster("cluster/admin/op"),
        account: AccountId::Organization(organization.clone()),
        limit,
        request: request(asker)?,
        justification: String::new(),
    });
    while !matches!(asker.ask(&fund, TROUBLE).await, Some(Reply::Account(..)) | None) {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

async fn settle(asker: &mut Asker, by: &Principal, session: &SessionId, number: u64) -> SimResult {
    let report = Command::PostExec(PostExec {
        by: by.clone(),
        session: session.clone(),
        call_number: number,
        actual: Some(NanoUsd::new(asker.rng.random_range(0..=PRICE.nanos()))),
        success: asker.rng.random_bool(0.8),
        error_signal: false,
        partial: false,
        request: None,
        tokens_in: 0,
        tokens_out: 0,
        model: None,
        result: None,
        call: None,
        usage: None,
        labels: None,
    });
    asker.ask(&report, TROUBLE).await;
    if asker.rng.random_bool(0.2) {
        asker.attempt(&report).await;
    }
    Ok(())
}

/// An operator who funds the organization, and stops and releases it.
pub async fn operator(mut asker: Asker) -> SimResult {
    let by = Principal::of_cluster("cluster/admin/op");
    let organization = OrganizationId::parse(ORGANIZATION)?;
    fund(&mut asker, &organization, Limit::Amount(LIMIT)).await?;
    let scope = Scope::Organization(organization);
    while turmoil::sim_elapsed().unwrap_or_default() + Duration::from_secs(6) < TROUBLE {
        let pause = asker.rng.random_range(1_000..6_000);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        let engage = Command::Engage(Engage {
            by: by.clone(),
            scope: scope.clone(),
            reason: "drill".to_owned(),
            incident_id: String::new(),
            request: request(&mut asker)?,
            mode: HaltMode::Halt,
            ttl: None,
            two_person: false,
        });
        asker.ask(&engage, TROUBLE).await;
        tokio::time::sleep(Duration::from_millis(asker.rng.random_range(200..2_000))).await;
        let release = Command::Release(Release {
            by: by.clone(),
            scope: scope.clone(),
            justification: "drill over".to_owned(),
            request: request(&mut asker)?,
            incident_id: String::new(),
        });
        asker.ask(&release, TROUBLE).await;
    }
    Ok(())
}

fn request(asker: &mut Asker) -> Result<Request, Box<dyn Error>> {
    let id = format!("{:016x}", asker.rng.next_u64());
    Ok(Request {
        payload: Digest::of(id.as_bytes()),
        id: RequestId::parse(&id)?,
    })
}
