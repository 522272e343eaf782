//! Obtains the hold of a model call, and describes its outcome.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use haltgate_client::{Attempt, Step};
use haltgate_decision::NanoUsd;
use haltgate_model_api::{CacheWrite, Grant, Request, Usage};
use haltgate_protocol::proto::shackle::v1 as sp;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::conversation::Conversation;
use crate::cluster::halt_watch::HaltWatch;
use crate::cluster::interrupts::Interrupts;
use crate::cluster::queue::Queue;
use crate::cluster::reports::Reporter;
use crate::cluster::sessions::{Session, Sessions};
use crate::cluster::verdicts;
use crate::failure::Failure;
use crate::http::inbound::Caller;

/// The wait after which the user is told why a call is slow.
const LONG_WAIT: Duration = Duration::from_secs(3);

/// The budget that is reserved for an allowed model call.
pub struct Hold {
    pub session: Arc<Session>,
    pub grant: Grant,
    /// Whether the model has no known price.
    pub has_fallback_price: bool,
    /// The tightest balance before this call.
    pub balance: Option<Box<sp::BalanceStatus>>,
    attempt: Attempt,
    ttl: Duration,
    created: Instant,
}

/// Describes a request to the cluster, without its prompt.
pub fn model_call(request: &Request) -> sp::ModelCall {
    let cache_write = match request.cache_write {
        CacheWrite::None => sp::CacheWrite::None,
        CacheWrite::Default => sp::CacheWrite::Default,
        CacheWrite::Long => sp::CacheWrite::Long,
    };
    sp::ModelCall {
        input_tokens: request.input_tokens,
        max_input_tokens: request.max_input_tokens,
        max_output_tokens: request.longest_output(),
        min_output_tokens: request.min_output_tokens,
        unseen_input: request.has_unseen_input,
        unbounded: request.is_unbounded,
        context_reads: request.context_reads,
        fee_nanos: request.fee.nanos(),
        awaited_balances: Vec::new(),
        candidates: request.candidates,
        exclusive: true,
        cache_write: cache_write.into(),
        provider: request.provider.price_provider().to_owned(),
        price_context: request.price_context.clone().into_iter().collect(),
        hosted_tools: request.hosted_tools.clone(),
        usage_details: request.usage_details.clone().into_iter().collect(),
    }
}

/// Obtains holds.
pub struct Holds<'a> {
    pub sessions: &'a Sessions,
    pub reporter: &'a Reporter,
    pub halt_watch: &'a HaltWatch,
    pub conversation: &'a Conversation,
    pub tags: &'a HashMap<String, String>,
    pub verdict_permits: &'a Semaphore,
    pub queue: &'a Queue,
    /// Called whenever a call has waited for [`LONG_WAIT`].
    pub on_long_wait: &'a (dyn Fn() + Sync),
    pub verdict_duration: &'a prometheus::Histogram,
}

impl Holds<'_> {
    /// Obtains an ALLOW for a model call. This waits for the holds of other calls and for an
    /// approver if necessary. From then on, `interrupts` reports the stops of the session.
    pub async fn reserve(
        &self,
        caller: &Caller,
        mut session: Arc<Session>,
        (request, model_call, body_bytes): (&Request, sp::ModelCall, usize),
        interrupts: &mut Interrupts,
    ) -> Result<Hold, Failure> {
        let mut call = sp::PreExecRequest {
            session_id: session.id.clone(),
            request_id: haltgate_client::call_id(),
            attempt: haltgate_client::attempt_token(),
            model: request.model.clone(),
            model_call: Some(model_call),
            enclosing_sessions: caller.enclosing_sessions.clone(),
            subagent: caller.subagent.clone(),
            tags: self.tags.clone(),
            conversation: self.conversation.markers(None),
            follow_approval: true,
            ..sp::PreExecRequest::default()
        };
        let (mut ticket, mut queued_at) = (self.queue.ticket(&session.id), None);
        let mut attempt = Attempt::new(call.clone());
        let mut has_registered = false;
        loop {
            let permit = interrupts
                .guard(async { Ok(self.verdict_permits.acquire().await) })
                .await?;
            let timer = self.verdict_duration.start_timer();
            let awaited = if caller.must_not_wait {
                Vec::new()
            } else {
                ticket.awaited_balances()
            };
            let result = verdicts::request(&session, self.reporter, &attempt, awaited).await;
            timer.observe_duration();
            drop(permit);
            let failure = match result.map(|verdict| (attempt.on_response(&verdict), verdict)) {
                Ok((Step::Run, verdict)) => {
                    watch_from(self.halt_watch, (&session, caller), &verdict, interrupts);
                    // An ordinary budget sets a limit only if it cannot pay for the longest answer.
                    let is_limited = verdict.strict || verdict.max_output_tokens < request.longest_output();
                    return Ok(Hold {
                        session,
                        grant: Grant {
                            output_limit: (is_limited && request.can_edit_body())
                                .then_some(verdict.max_output_tokens),
                            is_strict: verdict.strict,
                        },
                        has_fallback_price: verdict
                            .warnings
                            .iter()
                            .any(|warning| warning == "fallback_price"),
                        balance: verdict.balance.map(Box::new),
                        attempt,
                        ttl: Duration::from_millis(verdict.hold_ttl_ms),
                        created: Instant::now(),
                    });
                }
                Ok((Step::Wait(wait), verdict)) if !caller.handles_approvals => {
                    watch_from(self.halt_watch, (&session, caller), &verdict, interrupts);
                    ticket.leave();
                    verdicts::wait_for_approval(&session, &mut attempt, wait, interrupts).await?;
                    continue;
                }
                Ok((Step::Wait(_) | Step::Deny(_), verdict)) => Failure::denied(&verdict),
                Err(failure) => failure,
            };
            if let Some(balance) = failure.held_balance.filter(|_| !caller.must_not_wait) {
                ticket.join(balance, session.key.consumer(), body_bytes)?;
                let queued_at = *queued_at.get_or_insert_with(Instant::now);
                // After a stop, the next attempt is denied.
                let mut stop = self.halt_watch.subscribe(&session, &session.id);
                let time_out = async {
                    sleep_until(queued_at + LONG_WAIT).await;
                    (self.on_long_wait)();
                    // A call that starts just before its client gives up is billed, and so is its retry.
                    let wait_max = caller.timeout.map_or(Duration::MAX, |timeout| timeout / 2);
                    sleep(wait_max.saturating_sub(queued_at.elapsed())).await;
                    Failure::queue_timeout(wait_max)
                };
                let wait = async {
                    tokio::select! {
                        () = ticket.turn() => Ok(()),
                        () = stop.changed() => Ok(()),
                        failure = time_out => Err(failure),
                    }
                };
                interrupts.guard(Box::pin(wait)).await?;
                continue;
            }
            match failure.code.as_str() {
                "invalid_api_key" if caller.claims.as_ref().is_some_and(|claims| claims.is_expired()) => {
                    let message =
                        "The workload token expired while the request was waiting. Send the request again.";
                    return Err(Failure::unavailable("proxy_unavailable", message));
                }
                _ if failure.needs_registration() && !has_registered => {
                    has_registered = true;
                    session = self.sessions.get(caller, Some(&session)).await?;
                    // A session that an operator has terminated is not replaced.
                    if failure.code == "session_terminated" && session.id == call.session_id {
                        return Err(failure);
                    }
                    call.session_id = session.id.clone();
                    call.request_id = haltgate_client::call_id();
                    attempt = Attempt::new(call.clone());
                }
                _ => return Err(failure),
            }
        }
    }
}

impl Hold {
    /// Renews the hold after each third of its lifetime, until the future is dropped.
    pub async fn renew(&self) -> ! {
        let call = self.attempt.request();
        let heartbeat = sp::Heartbeat {
            session_id: self.session.id.clone(),
            renew_holds: vec![call.request_id.clone()],
            attempt: call.attempt.clone(),
            ..sp::Heartbeat::default()
        };
        verdicts::renew(&self.session.settlement_client, &heartbeat, self.ttl).await
    }

    /// Returns the number of answers, each of which can reach the output limit.
    pub fn candidates(&self) -> u64 {
        self.attempt
            .request()
            .model_call
            .as_ref()
            .map_or(1, |call| call.candidates.into())
    }

    /// Returns the output limit if it is lower than the requested one.
    pub fn lowered_limit(&self) -> Option<u64> {
        let requested = self.attempt.request().model_call.as_ref()?.max_output_tokens;
        self.grant.output_limit.filter(|limit| *limit < requested)
    }

    /// Returns the report for a request that the provider has rejected or never received.
    pub fn not_started(&self) -> sp::PostExecNotification {
        self.attempt.report(sp::Execution::NotStarted)
    }

    /// Returns the time since the cluster granted the hold.
    pub fn age(&self) -> Duration {
        self.created.elapsed()
    }

    /// Returns the report for a request that the provider has accepted.
    pub fn used(&self, usage: &Usage, is_complete: bool) -> sp::PostExecNotification {
        let provider = self
            .attempt
            .request()
            .model_call
            .as_ref()
            .map(|call| call.provider.clone());
        sp::PostExecNotification {
            success: is_complete,
            duration_ms: i64::try_from(self.age().as_millis()).unwrap_or(i64::MAX),
            model_used: usage.model.clone(),
            provider: provider.unwrap_or_default(),
            tokens_in: usage.input_tokens,
            tokens_cached: usage.cache_read_tokens,
            tokens_cache_write: usage.cache_write_tokens,
            tokens_out: usage.output_tokens,
            usage_details: usage.details.clone().into_iter().collect(),
            price_context: usage.price_context.clone().into_iter().collect(),
            stated_cost_nanos: usage.stated_cost.map(NanoUsd::nanos),
            fee_nanos: usage.fee.nanos(),
            usage_estimated: usage.is_estimated,
            ..self.attempt.report(sp::Execution::Completed)
        }
    }
}

/// Makes `interrupts` report the stops that follow `verdict`. A stream starts with the stops that
/// are in effect, so the request need not wait for it.
fn watch_from(
    halt_watch: &HaltWatch,
    (session, caller): (&Session, &Caller),
    verdict: &sp::PreExecResponse,
    interrupts: &mut Interrupts,
) {
    let sdk_session = caller.sdk_session.as_ref().filter(|id| **id != session.id);
    interrupts.stops = [Some(&session.id), sdk_session].map(|id| {
        let mut stop = halt_watch.subscribe(session, id?);
        stop.report_stops_after(verdict.log_index);
        Some(stop)
    });
}
