//! Conversion for `Guards.Check`, which evaluates a hypothetical call without changing any state.
//!
//! The call is evaluated as a PreExec request, which is the request that an agent sends to ask
//! whether it may call a tool.

use haltgate_decision::{AgentId, Attribution, Digest, GuardId, NanoUsd, OrganizationId, SessionId};
use haltgate_protocol::agent::verdict;
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_protocol::proto::shackle::v1 as shackle;
use haltgate_protocol::validate::{ValidationError, id, optional, reject};
use haltgate_state_machine::guard::evaluate::RuleEvaluation;
use haltgate_state_machine::reply::VerdictReply;
use haltgate_state_machine::{GuardPath, Scope};

use crate::guard_config::effective_config;

/// The session or agent that would make the call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// An existing session.
    Session(SessionId),
    /// A session that an agent would open now.
    Agent {
        /// The organization of the agent.
        organization: OrganizationId,
        /// The ID of the agent.
        agent: AgentId,
        /// The named guard under which the agent would register.
        guard: Option<GuardId>,
        /// The team and the user of the session.
        attribution: Option<Box<Attribution>>,
    },
}

/// Parses a `Guards.Check` request into its subject and an equivalent PreExec request. The session
/// ID, call number and nonce of that request are placeholders.
///
/// # Errors
/// Fails if the subject is missing or invalid. The call itself is validated later, when the PreExec
/// request is parsed.
pub fn check(
    message: proto::GuardsCheckRequest,
) -> Result<(Subject, shackle::PreExecRequest), ValidationError> {
    use proto::guards_check_request::Subject as ProtoSubject;
    let guard = optional("guard_id", &message.guard_id, GuardId::parse)?;
    let attribution = haltgate_protocol::attribution::parse(&message.team, &message.user, [])?.into_stored();
    let subject = match message.subject {
        Some(ProtoSubject::SessionId(session)) => {
            if guard.is_some() {
                return reject(
                    "guard_id",
                    "must be empty if session_id is set, because the session already has its guards",
                );
            }
            if attribution.is_some() {
                return reject("team", "and user must be empty if session_id is set");
            }
            Subject::Session(id("session_id", SessionId::parse(&session))?)
        }
        Some(ProtoSubject::Agent(agent)) => match agent.parse() {
            Ok(Scope::Agent(organization, agent)) => Subject::Agent {
                organization,
                agent,
                guard,
                attribution,
            },
            Ok(_) | Err(_) => {
                return reject("agent", "must be org/ORG/agent/AGENT");
            }
        },
        None => return reject("subject", "is required; set either session_id or agent"),
    };
    // A call needs either parameters or their digest. If there are no parameters, use a digest that
    // no real call has, so that the call is not counted as a repeat of an earlier one.
    let tool_params_hash = match message.params_json.as_slice() {
        [] => Digest::sha256(b"haltgate check").as_bytes().to_vec(),
        _ => Vec::new(),
    };
    let call = shackle::PreExecRequest {
        session_id: "check".to_owned(),
        call_number: 1,
        tool_name: message.tool_name,
        tool_params_hash,
        nonce: 1,
        tags: message.tags,
        cwd: message.cwd,
        project_dir: message.project_dir,
        model: message.model,
        estimated_tokens: message.estimated_tokens,
        params_json: message.params_json,
        estimated_cost_nanos: message.estimated_cost_nanos,
        ..shackle::PreExecRequest::default()
    };
    Ok((subject, call))
}

/// The result of evaluating a hypothetical call.
#[derive(Debug, Clone)]
pub struct CheckResult {
    /// The verdict that the call would receive.
    pub reply: VerdictReply,
    /// The amount that the call would reserve, or zero if it would be denied.
    pub hold: NanoUsd,
    /// The guards that apply to the call.
    pub guard_path: GuardPath,
    /// The results of the policy rules and of the inspectors, which detect risks in parameters.
    pub evaluation: RuleEvaluation,
    /// The Raft log index at which the state was read.
    pub log_index: u64,
}

/// Builds the response to a `Guards.Check` request.
pub fn check_response(result: &CheckResult) -> proto::GuardsCheckResponse {
    let CheckResult {
        reply,
        hold,
        guard_path,
        evaluation,
        log_index,
    } = result;
    let guards = guard_path.guards().iter();
    let reasons = std::iter::once(&reply.reason).chain(&reply.also);
    proto::GuardsCheckResponse {
        verdict: verdict(reply.verdict).into(),
        reason: reply.reason.code().into_owned(),
        all_reasons: reasons.map(|reason| reason.code().into_owned()).collect(),
        blocked_by_scope: reply.blocked_by.clone().unwrap_or_default(),
        hold_nanos: hold.nanos(),
        signals: evaluation.findings.signals.names(),
        labels: haltgate_protocol::agent::labels::counts(&evaluation.findings.labels),
        explanation: crate::agent::pre_exec_response(reply).human_readable_reason,
        points: evaluation.points,
        level: evaluation.level,
        guards: guards.map(|(scope, _)| scope.to_string()).collect(),
        effective: Some(effective_config(guard_path.effective())),
        log_index: *log_index,
    }
}
