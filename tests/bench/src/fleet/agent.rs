//! An agent, which opens a session and then makes calls and reports their outcomes.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use haltgate_client::call_id;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, Interval, interval_at, sleep, sleep_until};

use crate::sdk_requests::SdkCall;

use super::client::{Client, random_part};
use super::connection::{Cluster, Failure, Request};
use super::event::{Kind, Log};
use super::watcher::{Watcher, events_request};

// These are the delays of `sdk/python/haltgate/_transport/outbox.py`.
const MIN_REPORT_DELAY: Duration = Duration::from_millis(100);
const MAX_REPORT_DELAY: Duration = Duration::from_secs(5);

/// The calls that each agent makes.
#[derive(Debug, Clone, clap::Args)]
pub struct Workload {
    /// The time between two calls of an agent, in milliseconds. Without it, each line of standard
    /// input makes one free agent start a call.
    #[arg(long)]
    interval_ms: Option<NonZeroU64>,
    /// The estimate of each call, in US dollars.
    #[arg(long)]
    estimate: String,
    /// The reported cost of each call, in US dollars.
    #[arg(long)]
    cost: String,
}

pub struct Agent {
    cluster: Arc<Cluster>,
    client: Client,
    workload: Workload,
    log: Log,
    session_key: String,
    needs_poll: Arc<Notify>,
}

#[derive(Deserialize)]
struct Registration {
    session: String,
}

#[derive(Deserialize)]
struct Decision {
    verdict: String,
    reason: String,
}

impl Agent {
    pub fn new(cluster: Arc<Cluster>, workload: Workload, log: Log) -> Self {
        Self {
            client: Client::new(Arc::clone(&cluster), log),
            cluster,
            workload,
            log,
            session_key: call_id(),
            needs_poll: Arc::default(),
        }
    }

    /// Makes calls, even during a halt, until the sender of `stopped` is dropped.
    pub async fn run(mut self, start_at: Instant, arrivals: Arc<Notify>, mut stopped: watch::Receiver<()>) {
        sleep_until(start_at).await;
        // The schedule does not depend on the responses, so a slow cluster gets no less load.
        let mut schedule = self.workload.interval_ms.map(|milliseconds| {
            let interval = Duration::from_millis(milliseconds.get());
            interval_at(start_at + random_part(interval), interval)
        });
        let mut session = self.open_session().await;
        loop {
            let is_poll = tokio::select! {
                biased;
                _ = stopped.changed() => return,
                () = next_call(schedule.as_mut(), &arrivals) => false,
                () = self.needs_poll.notified() => true,
            };
            match &session {
                Some(session) if is_poll => self.poll(session).await,
                Some(session) => self.call(session).await,
                None => session = self.open_session().await,
            }
        }
    }

    async fn open_session(&mut self) -> Option<String> {
        let started = SystemTime::now();
        let body = json!({ "session_key": self.session_key }).to_string();
        let request = Request::post("/v1/sessions".to_owned(), body);
        let response = self.client.send(&request).await;
        let Registration { session } = response
            .inspect_err(|failure| self.log.record(Kind::CallFailed, started, failure))
            .ok()?;
        self.log.record(Kind::SessionOpened, started, &session);
        let watcher = Watcher {
            cluster: Arc::clone(&self.cluster),
            session: session.clone(),
            needs_poll: Arc::clone(&self.needs_poll),
            log: self.log,
        };
        tokio::spawn(watcher.run());
        Some(session)
    }

    /// Adds the load of a poll. Its result is ignored, because a halt must arrive on the stream.
    async fn poll(&mut self, session: &str) {
        let (started, request) = (SystemTime::now(), events_request("/v1/events/poll", session));
        if self.client.send::<IgnoredAny>(&request).await.is_ok() {
            self.log.record(Kind::Polled, started, "");
        }
    }

    async fn call(&mut self, session: &str) {
        let call = SdkCall::new(session);
        let params = json!({ "limit": 50, "query": call.id }).to_string();
        let body = call.body("web_search", &params, &self.workload.estimate, None);
        let mut request = Request::post(call.path.clone(), body);
        request.idempotency_key = Some(call.id.clone());
        let started = SystemTime::now();
        match self.client.send::<Decision>(&request).await {
            Ok(decision) if decision.verdict == "ALLOW" => {
                self.log.record(Kind::Allowed, started, "");
                let started = SystemTime::now();
                return match self.report(&call, call.success(&self.workload.cost)).await {
                    Ok(()) => self.log.record(Kind::Reported, started, ""),
                    Err(failure) => self.log.record(Kind::ReportFailed, started, failure),
                };
            }
            Ok(decision) => self.log.record(Kind::Denied, started, decision.reason),
            Err(failure) => self.log.record(Kind::CallFailed, started, failure),
        }
        if self.client.failures > 0 {
            // A lost response may have been an ALLOW. A rejection only means that it was not.
            let _ = self.report(&call, call.not_started()).await;
        }
    }

    /// Sends an outcome until the cluster accepts or rejects it.
    async fn report(&mut self, call: &SdkCall, outcome: String) -> Result<(), Failure> {
        let request = Request::post(call.outcome_path(), outcome);
        let mut delay = MIN_REPORT_DELAY;
        loop {
            match self.client.send::<IgnoredAny>(&request).await {
                Err(failure) if failure.retry_after().is_some() => sleep(delay).await,
                result => return result.map(|_| ()),
            }
            delay = MAX_REPORT_DELAY.min(delay * 2);
        }
    }
}

/// Waits until the agent's next call is due. Canceling the wait loses no call.
async fn next_call(schedule: Option<&mut Interval>, arrivals: &Notify) {
    if let Some(schedule) = schedule {
        schedule.tick().await;
    } else {
        arrivals.notified().await;
    }
}
