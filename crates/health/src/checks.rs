//! Finds problems with credentials, guards, detectors and unresolved calls.

mod catalog;

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use haltgate_client::remote::{Authentication, Remote, RemoteOptions, RequestError};
use haltgate_coding_agents::quote;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::audit::v1::audit_stream_response::Item;
use haltgate_protocol::proto::haltgate::audit::v1::{AuditGetCheckpointRequest, AuditStreamRequest};
use haltgate_protocol::proto::shackle::v1::GuardMode;
use haltgate_terminal::output;

use crate::problem::Problem;
use crate::status;

/// API keys that expire within this period are reported, so a weekly check finds them in time.
const KEY_EXPIRY_WARNING: Duration = Duration::from_secs(7 * 86_400);
/// An agent that has made no call for this long is either unused or bypassing Haltgate.
const IDLE_THRESHOLD: Duration = Duration::from_secs(86_400);
/// The number of audit entries per request in the search for each agent's last call.
const AUDIT_PAGE_SIZE: u64 = 5_000;
/// The search stops after this many pages, and then reports no agent as idle.
const AUDIT_PAGES_MAX: usize = 100;

/// Runs every check, including those of [`status`]. A check that cannot run is itself a problem.
/// `api_key` is the key that this machine is configured with, if any.
pub async fn check_cluster(cluster: &RemoteOptions, api_key: Option<&str>) -> Vec<Problem> {
    let mut problems = status::all_problems(cluster).await.unwrap_or_else(|error| {
        let Authentication::Certificate(credentials) = &cluster.authentication else {
            let problem = format!("cannot query the cluster with this login: {error}");
            return vec![Problem::new(problem, "check your roles with `haltgate whoami`")];
        };
        vec![Problem::new(
            format!("cannot query the cluster with this certificate: {error}"),
            format!(
                "check its identity with `haltgate access pki inspect {}`, or issue an admin certificate with \
                 `haltgate access pki issue cluster/admin/NAME --dir DIR --name NAME`",
                quote(&credentials.cert.to_string_lossy())
            ),
        )]
    });
    if let Ok(remote) = cluster.connect() {
        problems.extend(check_api_keys(&remote, api_key).await);
        problems.extend(check_guards(&remote).await);
        problems.extend(check_unresolved_calls(&remote).await);
        problems.extend(check_detectors(&remote).await);
    }
    problems
}

fn unix_nanos(time: SystemTime) -> i64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
}

/// Reports the agents that have calls with an unknown outcome.
async fn check_unresolved_calls(remote: &Remote) -> Vec<Problem> {
    let request = admin::SessionsListCallsRequest {
        exclude_running: true,
        ..Default::default()
    };
    let agents = match remote.list(request).await {
        Ok(calls) => BTreeSet::from_iter(calls.into_iter().map(|call| call.agent)),
        Err(error) => return check_failed("unresolved calls", &error),
    };
    Vec::from_iter(agents.iter().map(|agent| {
        Problem::new(
            format!("{agent} is blocked by a call whose outcome is unknown"),
            format!("find the call with `haltgate session unresolved {agent}`, and reconcile it"),
        )
    }))
}

/// Reports the detectors that have missed a check-in.
async fn check_detectors(remote: &Remote) -> Vec<Problem> {
    let requirements = match remote.list(admin::DetectorsListRequest::default()).await {
        Ok(requirements) => requirements,
        Err(error) => return check_failed("detectors", &error),
    };
    let overdue = requirements.iter().filter(|requirement| requirement.overdue);
    Vec::from_iter(overdue.map(|requirement| {
        let (detector, scope) = (&requirement.detector, &requirement.scope);
        Problem::new(
            format!("the detector {detector} of {scope} is overdue"),
            "restart the detector, and check its name with `haltgate kill detector list`",
        )
    }))
}

/// Reports API keys that expire soon or are unused, and whether `configured_key` is invalid.
async fn check_api_keys(remote: &Remote, configured_key: Option<&str>) -> Vec<Problem> {
    let keys = match remote.list(admin::CredentialsListRequest::default()).await {
        Ok(keys) => keys,
        Err(error) => return check_failed("API keys", &error),
    };
    let mut problems = Vec::new();
    let warn_before = unix_nanos(SystemTime::now() + KEY_EXPIRY_WARNING);
    for key in keys.iter().filter(|key| key.expires_at_ns < warn_before) {
        let (id, identity, expires_at) = (&key.key_id, &key.identity, output::utc(key.expires_at_ns));
        problems.push(Problem::new(
            format!("API key {id} of {identity} expires at {expires_at}"),
            "issue a replacement with `haltgate access api-key issue`",
        ));
    }
    // A key has the form `hg_<id>_<secret>`.
    let id = configured_key.and_then(|key| key.strip_prefix("hg_")?.split('_').next());
    if let Some(id) = id.filter(|id| !keys.iter().any(|key| key.key_id == *id)) {
        problems.push(Problem::new(
            format!("API key {id} in HALTGATE_API_KEY is revoked, has expired or belongs to another cluster"),
            "issue a new key with `haltgate access api-key issue org/ORG/agent/AGENT`",
        ));
    }
    let idle = check_idle_agents(remote, &keys).await;
    problems.extend(idle.unwrap_or_else(|error| check_failed("recent audit entries", &error)));
    problems
}

/// Reports agents whose key is more than a day old and that have made no call in the last day.
async fn check_idle_agents(
    remote: &Remote,
    keys: &[admin::Credential],
) -> Result<Vec<Problem>, RequestError> {
    let since = unix_nanos(SystemTime::now() - IDLE_THRESHOLD);
    // An agent's identity has the form `org/ORG/agent/AGENT`, so its third part is the role.
    let old_keys = keys
        .iter()
        .filter(|key| key.issued_at_ns < since && key.identity.split('/').nth(2) == Some("agent"));
    let agents = old_keys.clone().map(|key| key.identity.clone()).collect();
    let idle = agents_without_verdict(remote, agents, since).await?;
    let problems = old_keys.filter(|key| idle.contains(&key.identity)).map(|key| {
        let (id, agent) = (&key.key_id, &key.identity);
        Problem::new(
            format!("{agent} has made no calls for a day, so it is either unused or bypassing Haltgate"),
            format!("if it is unused, run `haltgate access api-key revoke {id} --reason idle`"),
        )
    });
    Ok(problems.collect())
}

/// Returns the agents whose calls have no verdict (decision) after `since`, in Unix nanoseconds.
/// This searches the audit log backward, because closed sessions are deleted within an hour.
/// Returns no agents if the search reaches its page limit.
async fn agents_without_verdict(
    remote: &Remote,
    mut agents: BTreeSet<String>,
    since: i64,
) -> Result<BTreeSet<String>, RequestError> {
    if agents.is_empty() {
        return Ok(agents);
    }
    let response = remote.call(AuditGetCheckpointRequest::default()).await?;
    let mut to_sequence = response.checkpoint.unwrap_or_default().size;
    for _ in 0..AUDIT_PAGES_MAX {
        let previous_page_end = to_sequence.saturating_sub(AUDIT_PAGE_SIZE);
        let page = AuditStreamRequest {
            from_sequence: previous_page_end.saturating_add(1),
            follow: false,
            to_sequence,
            sign: false,
        };
        let (mut items, mut is_last_page) = (remote.subscribe(page).await?, previous_page_end == 0);
        while let Some(message) = items.message().await? {
            match message.item {
                Some(Item::Entry(entry)) if entry.timestamp_ns < since => is_last_page = true,
                Some(Item::Entry(entry)) if entry.kind == "verdict" => {
                    agents.remove(&format!("org/{}/agent/{}", entry.organization_id, entry.agent_id));
                }
                _ => {}
            }
        }
        if is_last_page || agents.is_empty() {
            return Ok(agents);
        }
        to_sequence = previous_page_end;
    }
    Ok(BTreeSet::new())
}

/// Reports a check that could not run, so that empty output always means that every check passed.
fn check_failed(subject: &str, error: &dyn std::error::Error) -> Vec<Problem> {
    let fix = "when the cluster is available, run `haltgate status check` again as an admin";
    vec![Problem::new(format!("cannot read the {subject}: {error}"), fix)]
}

/// Reports guards that describe none of the tools being called, and guards in observe mode or
/// shadow mode, which only record the calls that they would have stopped.
async fn check_guards(remote: &Remote) -> Vec<Problem> {
    let guards = match remote.list(admin::GuardsListRequest::default()).await {
        Ok(guards) => guards,
        Err(error) => return check_failed("guards", &error),
    };
    let has_mode =
        |guard: &admin::Guard, mode| guard.config.as_ref().is_some_and(|config| config.mode() == mode);
    let observing = guards.iter().filter(|guard| has_mode(guard, GuardMode::Observe)).map(|guard| {
        Problem::new(
            format!("guard {} is in observe mode, so it is not enforced", guard.scope),
            format!(
                "enforce it with \
                 `haltgate guard show {0} | sed '/^ *mode *=/s/observe/enforce/' | haltgate guard set {0} /dev/stdin`",
                guard.scope
            ),
        )
    });
    let in_shadow_mode = guards
        .iter()
        .filter(|guard| has_mode(guard, GuardMode::Shadow))
        .map(|guard| {
            Problem::new(
                format!(
                    "{} is in shadow mode, so its limits are not enforced",
                    guard.scope
                ),
                format!("enforce them with `haltgate guard shadow off {}`", guard.scope),
            )
        });
    let mut problems = Vec::from_iter(observing.chain(in_shadow_mode));
    let undescribed = catalog::check(remote, &guards).await;
    problems.extend(undescribed.unwrap_or_else(|error| check_failed("recent audit entries", &error)));
    problems
}
