//! The `Account` service, with which signed-in users see their activity.
//!
//! No request names a user. Every query is built from the caller's own [`User`] row, so a member
//! cannot select another user's data.

use std::sync::Arc;

use haltgate_audit::Kind;
use haltgate_conversions::admin::{self, account};
use haltgate_conversions::agent::session::{self, DetailLevel};
use haltgate_conversions::audit_search::{Filter, FindSessions, Search};
use haltgate_decision::{DurationNs, SessionId, SessionKey, Verdict};
use haltgate_protocol::RpcError;
use haltgate_protocol::agent::nanoseconds;
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_protocol::proto::haltgate::audit::v1::AuditSession;
use haltgate_protocol::proto::shackle::v1::AuditEntry;
use haltgate_search::{AuditIndex, IndexError};
use haltgate_state_machine::query::{self, Page};
use haltgate_state_machine::row::Read as _;
use haltgate_state_machine::row::user::User;
use haltgate_store::StateReader;

use super::audit::{index_problem, query_index};
use super::usage;
use crate::auth::admission::RequestContext;
use crate::auth::rbac::describe_allowed;
use crate::state::ServerState;
use crate::state::cluster_access::log_index;

/// The page of runs and of denials that a response contains.
const NEWEST: Page<u64> = Page {
    limit: 20,
    after: None,
};
const DAY_NANOS: i64 = 86_400 * 1_000_000_000;

pub async fn get(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::AccountGetRequest,
) -> Result<proto::AccountGetResponse, RpcError> {
    let member = ctx.identity.to_string();
    let user = state.cluster.read(ctx, |view| view.get::<User>(&member)).await?;
    let user = user.filter(|_| ctx.caller.is_signed_in());
    let user = user.ok_or_else(|| state.admission.deny(ctx, "role", describe_allowed(ctx.rpc)))?;
    let issuers = state.cluster.read_local(|view| query::issuers(view))?;
    let issuer = issuers.into_iter().find(|(id, _)| id.name == user.issuer.name);
    let settings = issuer.and_then(|(_, issuer)| issuer.login);
    let interval = settings
        .as_ref()
        .map_or(DurationNs::from_secs(0), |login| login.sign_in_interval);
    let activity = match message.omit_activity {
        true => proto::AccountGetResponse::default(),
        false => Box::pin(activity(state, ctx, &user)).await?,
    };
    Ok(proto::AccountGetResponse {
        user: user.name.to_string(),
        organization_id: user.organization.to_string(),
        team: user.team.as_ref().map(ToString::to_string).unwrap_or_default(),
        agent_id: user.agent.to_string(),
        issuer: user.issuer.name.to_string(),
        sign_in_due_ns: nanoseconds(user.sign_in_deadline(interval)),
        proxy_url: settings.and_then(|login| login.proxy_url).unwrap_or_default(),
        identities: user.identities,
        ..activity
    })
}

/// Returns a response that has only the user's spend, balances, runs and denials.
async fn activity(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    user: &User,
) -> Result<proto::AccountGetResponse, RpcError> {
    let slot = tokio::time::timeout(ctx.time_left(), state.account_queries.acquire()).await;
    let _slot = slot.map_err(|_| RpcError::unavailable("the node is busy with other accounts; try again"))?;
    let (now, condition) = (state.cluster.now(), format!("user={}", user.name));
    let midnight = nanoseconds(now) / DAY_NANOS * DAY_NANOS;
    let request = proto::UsageGetRequest {
        scope: format!("org/{}", user.organization),
        since_ns: (midnight - 29 * DAY_NANOS).max(0),
        interval: proto::UsageInterval::Day.into(),
        filter: vec![condition.clone()],
        ..Default::default()
    };
    let spend = usage::get(state, ctx, request).await?;
    let today = spend.rows.into_iter().find(|row| row.start_ns == midnight);
    let filter = Filter {
        organization: Some(user.organization.clone()),
        attributes: vec![condition],
        sessions_only: true,
        ..Filter::default()
    };
    let found = query_index(state, ctx, move |index, log| history(index, log, &filter)).await;
    // The balances explain most denials, so they are returned even if the index has failed.
    let (history, index_problem) = match found {
        Ok((history, _)) => (history, index_problem(state)),
        Err(failure) => (History::default(), failure.message),
    };
    state.cluster.read_local(|view| {
        let holder = user.key_holder();
        let balances =
            query::caller_balances(view, &user.organization, &user.agent, holder.attribution(), now)?;
        let balances = balances.iter().map(|balance| proto::Balance {
            // `amount` includes the override, whose other fields are meant for operators.
            active_override: None,
            ..admin::budget::balance(balance)
        });
        let mut runs = Vec::new();
        for summary in history.sessions {
            let stored = match SessionId::parse(&summary.session_id) {
                Ok(id) => query::session_view(view, &id, log_index(view))?,
                Err(_) => None,
            };
            runs.push(account::run(
                summary,
                stored.map(|stored| session::state(&stored, DetailLevel::Summary)),
            ));
        }
        Ok(proto::AccountGetResponse {
            today: Some(today.unwrap_or_default()),
            last_30_days: spend.total,
            balances: balances.collect(),
            runs,
            denials: account::denials(history.denials),
            index_problem,
            ..Default::default()
        })
    })
}

/// What the search index has about a user, newest first.
#[derive(Default)]
struct History {
    sessions: Vec<AuditSession>,
    denials: Vec<AuditEntry>,
}

fn history(index: &AuditIndex, log: &StateReader, own: &Filter) -> Result<History, IndexError> {
    let newest = |kind, verdict| -> Result<Vec<AuditEntry>, IndexError> {
        let search = Search {
            filter: Filter {
                kind: Some(kind),
                verdict,
                ..own.clone()
            },
            oldest_first: false,
            page: NEWEST,
        };
        let hits = index.search(log, &search)?.hits;
        Ok(hits.into_iter().filter_map(|hit| hit.entry).collect())
    };
    let mut sessions = Vec::new();
    for opened in newest(Kind::SessionRegistered, None)? {
        let request = FindSessions {
            query: SessionKey::parse(&opened.session_id).ok(),
            exact: true,
            anywhere: false,
            organization: own.organization.clone(),
            agent: None,
            page: NEWEST,
        };
        // The query also finds another user's session that has this ID as its name.
        let found = index.find_sessions(&request)?.sessions;
        sessions.extend(
            found
                .into_iter()
                .find(|found| found.session_id == opened.session_id),
        );
    }
    let denials = newest(Kind::Verdict, Some(Verdict::Deny))?;
    Ok(History { sessions, denials })
}
