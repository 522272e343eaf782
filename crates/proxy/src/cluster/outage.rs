//! Lets callers in the cluster's shadow mode continue while the cluster is unreachable.
//!
//! The proxy keeps renewing a lease. Each renewal confirms the latest halts, and returns a *permit*
//! for each recent caller that is still in shadow mode and is not stopped. A permit is valid for
//! `shadow_outage_timeout`.
//!
//! INVARIANT: the failure of a caller's request never starts the forwarding. Only the proxy's own
//! probes do, which use separate connections and contain nothing that a caller controls.

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use haltgate_client::{Client, error_detail};
use haltgate_decision::Digest;
use haltgate_wire::agent::proxy::{CALLERS_MAX, identity_session_key};
use haltgate_wire::proto::shackle::v1 as sp;
use hyper::StatusCode;
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use crate::capacity::{Pool, Reservation};
use crate::cluster::bounded_map;
use crate::cluster::sessions::{self, Session, Sessions};
use crate::failure::Failure;
use crate::http::inbound::Caller;
use crate::telemetry::metrics::Metrics;

/// The pause between probes, and the shortest wait of a renewal for a halt.
const INTERVAL: Duration = Duration::from_millis(500);
/// The time without contact to a quorum after which the cluster counts as unreachable. This is
/// longer than an election.
const SILENCE_MIN: Duration = Duration::from_secs(2);
/// The additional time between renewals for each caller, which limits the work for the nodes.
const WAIT_PER_CALLER_MS: u32 = 2;
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a shutdown waits for the renewal in progress. It exceeds the longest wait for a halt.
const LAST_RENEWAL_WAIT_MAX: Duration = Duration::from_secs(3);
/// How long a request with a permit is retried while the probes find no outage. This allows for the
/// expiry of the leader's lease plus two rounds of probes, or for an election after a recovery.
const RETRY_PERIOD: Duration = Duration::from_secs(10);
/// How long a caller's permit is renewed after its last request.
const CALLER_IDLE_MAX: Duration = Duration::from_secs(3_600);
/// The number of forwarded requests whose usage can wait in memory.
const BACKLOG_MAX: usize = 65_536;

/// The proxy's lease, and what it knows about the cluster.
pub struct Outage {
    timeout: Duration,
    client: Client,
    instance: String,
    view: Mutex<View>,
    view_changed: Notify,
    has_new_caller: Notify,
    /// Locked during each renewal.
    renewing: tokio::sync::Mutex<()>,
    callers: Pool,
    backlog: Pool,
    forwarding: IntGauge,
    permits: IntGauge,
}

struct View {
    callers: HashMap<Digest, RecentCaller>,
    is_unreachable: bool,
    /// When the cluster last gave a verdict, or answered or refused a probe.
    contact: Instant,
    /// The halt epoch that the permits reflect.
    confirmed_epoch: u64,
    /// The highest halt epoch that a node has shown since the last renewal.
    seen_epoch: u64,
    /// The end of the time that the last renewal covers.
    until: Instant,
}

struct RecentCaller {
    names: sp::ProxyCaller,
    placeholder: Arc<Session>,
    used: Instant,
    permit: Option<Arc<Permit>>,
    _slot: Reservation,
}

/// The permission to forward one caller's requests without verdicts.
#[derive(Clone)]
pub struct Permit {
    caller: sp::ProxyCaller,
    placeholder: Arc<Session>,
    until: Instant,
    stopped_runs: HashSet<String>,
}

impl Outage {
    /// Creates the state. `client` must have its own connections and the proxy's certificate.
    pub fn new(timeout: Duration, client: Client, metrics: &Metrics) -> Self {
        let host =
            std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_else(|_| "proxy".to_owned());
        Self {
            timeout,
            client,
            // With the same name, one process could confirm a halt for another.
            instance: format!(
                "{}/{}-{:06x}",
                host.trim(),
                std::process::id(),
                haltgate_client::nonce() & 0xff_ffff
            ),
            view: Mutex::new(View {
                callers: HashMap::new(),
                is_unreachable: false,
                contact: Instant::now(),
                confirmed_epoch: 0,
                seen_epoch: 0,
                until: Instant::now(),
            }),
            view_changed: Notify::new(),
            has_new_caller: Notify::new(),
            renewing: tokio::sync::Mutex::new(()),
            callers: metrics.pool("outage_callers", CALLERS_MAX),
            backlog: metrics.pool("outage_backlog", BACKLOG_MAX),
            forwarding: metrics.outage_forwarding.clone(),
            permits: metrics.outage_permits.clone(),
        }
    }

    /// Returns whether the proxy would forward requests if the cluster were unreachable now.
    pub fn has_lease(&self) -> bool {
        Instant::now() < self.view.lock().until
    }

    /// Probes the nodes and renews the lease while `work` runs, and then ends the lease.
    pub async fn run_during(self: &Arc<Self>, work: impl Future<Output = ()>) {
        tracing::warn!(instance = self.instance, timeout = ?self.timeout, "callers in shadow mode do not fail closed");
        let finished = async {
            work.await;
            // An abandoned renewal could be committed after the lease has ended, and recreate it.
            let _guard = tokio::time::timeout(LAST_RENEWAL_WAIT_MAX, self.renewing.lock()).await;
        };
        tokio::select! {
            () = finished => {}
            never = Box::pin(self.keep_probing()) => match never {},
            never = Box::pin(self.keep_renewing()) => match never {},
        }
        let end = sp::RenewProxyLeaseRequest {
            instance: self.instance.clone(),
            ..Default::default()
        };
        if let Err(status) = Box::pin(self.client.call(&end, RENEWAL_TIMEOUT)).await {
            tracing::warn!(
                instance = self.instance,
                error = status.message(),
                "cannot tell the cluster that this proxy has stopped; `haltgate kill engage` will list \
                 it as unconfirmed until its lease expires"
            );
        }
    }

    async fn keep_probing(self: &Arc<Self>) -> Infallible {
        loop {
            let (mut answers, mut has_contact) = (self.client.probe_nodes(SILENCE_MIN), false);
            while !has_contact && let Some(answer) = answers.next().await {
                has_contact = self.view.lock().record_probe(answer);
            }
            self.update(|view| view.is_unreachable = !has_contact && view.contact.elapsed() >= SILENCE_MIN);
            // A slower node can still report a stop, but a frozen one must not delay the next round.
            let outage = Arc::clone(self);
            tokio::spawn(async move {
                while let Some(answer) = answers.next().await {
                    outage.view.lock().record_probe(answer);
                }
            });
            sleep(INTERVAL).await;
        }
    }

    async fn keep_renewing(&self) -> Infallible {
        let mut is_urgent = true;
        loop {
            let _guard = self.renewing.lock().await;
            let (ids, mut request) = self.next_renewal();
            let delay =
                Duration::from_millis((u32::try_from(ids.len()).unwrap_or(0) * WAIT_PER_CALLER_MS).into());
            let may_wait = !std::mem::take(&mut is_urgent);
            if may_wait {
                request.wait_ms = u32::try_from((INTERVAL + delay).as_millis()).unwrap_or(0);
            }
            let new_caller = async {
                sleep(delay).await;
                self.has_new_caller.notified().await;
            };
            let result = tokio::select! {
                result = Box::pin(self.client.call(&request, RENEWAL_TIMEOUT)) => result,
                () = new_caller, if may_wait => {
                    is_urgent = true;
                    continue;
                }
            };
            match result {
                Ok(response) => self.update(|view| view.record_renewal(ids, response, self.timeout)),
                Err(status) => {
                    tracing::warn!(
                        error = status.message(),
                        "cannot renew the lease for `shadow_outage_timeout`"
                    );
                    sleep(INTERVAL).await;
                }
            }
        }
    }

    fn next_renewal(&self) -> (Vec<Digest>, sp::RenewProxyLeaseRequest) {
        let view = self.view.lock();
        let (ids, callers) = view
            .callers
            .iter()
            .map(|(id, caller)| (*id, caller.names.clone()))
            .unzip();
        let request = sp::RenewProxyLeaseRequest {
            instance: self.instance.clone(),
            outage_timeout_ms: u64::try_from(self.timeout.as_millis()).unwrap_or(0),
            halt_epoch: view.confirmed_epoch,
            wait_ms: 0,
            callers,
        };
        (ids, request)
    }

    /// Changes the view, and wakes the requests that depend on it.
    fn update(&self, change: impl FnOnce(&mut View)) {
        let mut view = self.view.lock();
        change(&mut view);
        let is_forwarding = view.is_forwarding();
        if self.forwarding.get() != i64::from(is_forwarding) {
            let action = if is_forwarding { "started" } else { "stopped" };
            tracing::warn!("{action} forwarding requests in shadow mode without the cluster");
        }
        self.forwarding.set(is_forwarding.into());
        let permits = view.callers.values().filter(|caller| caller.permit.is_some());
        self.permits.set(i64::try_from(permits.count()).unwrap_or(0));
        drop(view);
        self.view_changed.notify_waiters();
    }

    async fn wait_for<T>(&self, condition: impl Fn() -> Option<T>) -> T {
        loop {
            let changed = self.view_changed.notified();
            if let Some(value) = condition() {
                return value;
            }
            changed.await;
        }
    }
}

impl View {
    fn is_forwarding(&self) -> bool {
        self.is_unreachable && self.seen_epoch <= self.confirmed_epoch && Instant::now() < self.until
    }

    /// Records the result of a probe, and returns whether it rules out an outage.
    fn record_probe(&mut self, answer: Result<sp::ProbeNodeResponse, Status>) -> bool {
        let (has_contact, is_stop) = match answer {
            Ok(node) => {
                self.seen_epoch = self.seen_epoch.max(node.halt_epoch);
                (!node.lacks_quorum || node.emergency_stop, node.emergency_stop)
            }
            Err(status) => (
                error_detail(&status).is_some(),
                status.code() == Code::Unauthenticated,
            ),
        };
        // After this, the node may be shut down or refuse the handshake, which looks like an outage.
        if is_stop {
            self.until = Instant::now();
        }
        if has_contact {
            self.contact = Instant::now();
        }
        has_contact
    }

    fn record_renewal(&mut self, ids: Vec<Digest>, response: sp::RenewProxyLeaseResponse, timeout: Duration) {
        (self.confirmed_epoch, self.seen_epoch) = (response.halt_epoch, response.halt_epoch);
        self.until = Instant::now() + timeout;
        for (id, permit) in ids.into_iter().zip(response.permits) {
            if let Some(mut recent) = self.callers.remove(&id)
                && let Some(caller) = permit.caller
                && recent.used.elapsed() < CALLER_IDLE_MAX
            {
                recent.permit = Some(Arc::new(Permit {
                    caller,
                    placeholder: Arc::clone(&recent.placeholder),
                    until: Instant::now() + timeout.min(Duration::from_millis(permit.expires_in_ms)),
                    stopped_runs: permit.stopped_runs.into_iter().collect(),
                }));
                self.callers.insert(id, recent);
            }
        }
    }
}

/// Tells one request whether it may continue without the cluster. The default never does.
#[derive(Clone, Default)]
pub struct Fallback(Option<Arc<FallbackState>>);

struct FallbackState {
    outage: Arc<Outage>,
    /// The digest of the whole API key and of the names.
    id: Digest,
    names: sp::ProxyCaller,
    run: String,
}

/// A request that is forwarded without a verdict, and its place in the backlog.
pub struct UnfundedCall {
    pub caller: sp::ProxyCaller,
    /// Identifies the run in place of a session ID.
    pub run: String,
    _slot: Reservation,
}

impl Fallback {
    pub fn new(outage: Option<&Arc<Outage>>, caller: &Caller) -> Self {
        // The cluster has no record of a JWT, so it cannot issue a permit for one.
        let outage = outage.filter(|_| caller.claims.is_none());
        Self(outage.zip(caller.api_key.as_ref()).map(|(outage, key)| {
            let key = key.expose();
            Arc::new(FallbackState {
                outage: Arc::clone(outage),
                id: bounded_map::key(&[key, &caller.agent, &caller.team, &caller.user, &caller.guard]),
                names: sp::ProxyCaller {
                    key_id: sessions::key_id(key).to_owned(),
                    agent_id: caller.agent.clone(),
                    team: caller.team.clone(),
                    user: caller.user.clone(),
                    guard_id: caller.guard.clone(),
                    ..Default::default()
                },
                run: sessions::session_key(caller, key),
            })
        }))
    }

    /// Learns from the verdict for a model call whether the caller should have a permit.
    pub fn observe(&self, session: &Session, result: &Result<sp::PreExecResponse, Failure>) {
        let Some(FallbackState {
            outage,
            id,
            names,
            run,
        }) = self.0.as_deref()
        else {
            return;
        };
        let mut view = outage.view.lock();
        let is_eligible = match result {
            Ok(verdict) => {
                view.contact = Instant::now();
                view.seen_epoch = view.seen_epoch.max(verdict.halt_epoch);
                // The next renewal shows whether a denial concerns more than this run.
                if verdict.verdict() != sp::Verdict::Allow {
                    if let Some(permit) = view.callers.get_mut(id).and_then(|recent| recent.permit.as_mut()) {
                        Arc::make_mut(permit).stopped_runs.insert(run.clone());
                    }
                    return;
                }
                verdict.shadow_mode() == sp::ShadowMode::Cluster && verdict.forward_unchanged
            }
            Err(failure) if failure.status == StatusCode::UNAUTHORIZED => false,
            Err(_) => return,
        };
        if !is_eligible {
            view.callers.remove(id);
        } else if let Some(recent) = view.callers.get_mut(id) {
            recent.used = Instant::now();
        } else if let Ok(slot) = outage.callers.reserve(session.key.consumer(), 1) {
            let recent = RecentCaller {
                names: names.clone(),
                placeholder: Arc::new(session.placeholder()),
                used: Instant::now(),
                permit: None,
                _slot: slot,
            };
            view.callers.insert(*id, recent);
            outage.has_new_caller.notify_one();
        } else {
            tracing::warn!("the limit `outage_callers` is reached, so further callers fail closed");
        }
    }

    /// Returns the permit that covers this request, even if the cluster is reachable.
    pub fn permit(&self) -> Option<Arc<Permit>> {
        let state = self.0.as_ref()?;
        let view = state.outage.view.lock();
        let permit = view.callers.get(&state.id)?.permit.as_ref()?;
        // The proxy does not know whether the key is a personal key.
        let runs = [state.run.as_str(), identity_session_key(&state.run)];
        let is_stopped = runs.iter().any(|run| permit.stopped_runs.contains(*run));
        let is_valid = Instant::now() < permit.until.min(view.until) && !is_stopped;
        (is_valid && (!view.is_unreachable || view.is_forwarding())).then(|| Arc::clone(permit))
    }

    /// Returns the permit if the request must continue without the cluster now.
    pub fn active_permit(&self) -> Option<Arc<Permit>> {
        let is_forwarding = self.0.as_ref()?.outage.view.lock().is_forwarding();
        self.permit().filter(|_| is_forwarding)
    }

    /// Completes when the request must continue without the cluster.
    pub async fn activated(&self) -> Arc<Permit> {
        match &self.0 {
            Some(state) => state.outage.wait_for(|| self.active_permit()).await,
            None => std::future::pending().await,
        }
    }

    /// Completes when no permit covers the request.
    pub async fn withdrawn(&self) {
        if let Some(state) = &self.0 {
            state
                .outage
                .wait_for(|| self.permit().is_none().then_some(()))
                .await;
        }
    }

    /// Sends an idempotent request to the cluster, but skips or abandons it if the caller must
    /// continue without the cluster.
    pub async fn try_cluster<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        send: impl Fn() -> F,
    ) -> Result<Result<T, Failure>, Arc<Permit>> {
        tokio::select! {
            biased;
            permit = self.activated() => Err(permit),
            result = self.retry(send) => Ok(result),
        }
    }

    /// Retries an unanswered request if the caller has a permit. An outage can outlast the request's
    /// timeout and still end before the probes confirm it.
    async fn retry<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        send: impl Fn() -> F,
    ) -> Result<T, Failure> {
        let started = Instant::now();
        loop {
            match Box::pin(send()).await {
                Err(failure)
                    if failure.is_outage()
                        && !failure.is_overload
                        && started.elapsed() < RETRY_PERIOD
                        && self.permit().is_some() => {}
                result => return result,
            }
            sleep(INTERVAL).await;
        }
    }

    /// Does the same as [`Sessions::get`], but returns a [placeholder](Session::placeholder) if the
    /// session would have to be registered during an outage.
    pub async fn session(
        &self,
        sessions: &Sessions,
        caller: &Caller,
        outdated: Option<&Arc<Session>>,
    ) -> Result<Arc<Session>, Failure> {
        if let Some(permit) = self.active_permit() {
            let cached = sessions.cached(caller);
            return Ok(cached.unwrap_or_else(|| Arc::clone(&permit.placeholder)));
        }
        self.try_cluster(|| sessions.get(caller, outdated))
            .await
            .unwrap_or_else(|permit| Ok(Arc::clone(&permit.placeholder)))
    }

    /// Reserves room for the usage of a request, or fails if it could not be reported later.
    pub fn admit(&self, permit: &Permit, model: &str) -> Result<UnfundedCall, Failure> {
        let state = self.0.as_ref().ok_or_else(Failure::internal)?;
        haltgate_wire::agent::proxy::model(model).map_err(Failure::invalid_request)?;
        let caller = permit.caller.clone();
        Ok(UnfundedCall {
            _slot: state
                .outage
                .backlog
                .reserve(permit.placeholder.key.consumer(), 1)?,
            run: bounded_map::key(&[&caller.team, &caller.user, &state.run]).to_string(),
            caller,
        })
    }
}

#[cfg(test)]
mod tests {
    use haltgate_wire::{Code, RpcError};

    use super::{
        Arc, CALLER_IDLE_MAX, Caller, Client, Digest, Failure, Fallback, HashMap, Instant, Metrics, Mutex,
        Outage, Session, Status, View, sp,
    };
    use crate::cluster::tenants::Tenants;
    use crate::config::Secret;

    /// Returns the fallback of a caller with a permit, at a proxy whose probes find no outage.
    fn permitted() -> Fallback {
        let client = Client::connect(&["unix:///unused".to_owned()], "".as_ref()).unwrap();
        let outage = Arc::new(Outage::new(
            CALLER_IDLE_MAX,
            client.clone(),
            &Metrics::new().unwrap(),
        ));
        let caller = Caller {
            api_key: Some(Secret::new("key")),
            ..Caller::default()
        };
        let (fallback, tenants) = (Fallback::new(Some(&outage), &caller), Tenants::default());
        let session = Session {
            has_personal_key: false,
            id: "session".to_owned(),
            watch_client: client.clone(),
            approval_client: client.clone(),
            approval_waits: outage.backlog.clone(),
            settlement_client: client.clone(),
            client,
            key: tenants.key("key"),
            organization: tenants.organization("acme".to_owned()),
            run: Digest::sha256(b"run"),
            settlement_claims: None,
        };
        let verdict = sp::PreExecResponse {
            verdict: sp::Verdict::Allow.into(),
            shadow_mode: sp::ShadowMode::Cluster.into(),
            forward_unchanged: true,
            ..Default::default()
        };
        fallback.observe(&session, &Ok(verdict));
        let (ids, mut request) = outage.next_renewal();
        let response = sp::RenewProxyLeaseResponse {
            halt_epoch: 0,
            permits: vec![sp::OutagePermit {
                caller: request.callers.pop(),
                expires_in_ms: u64::MAX,
                stopped_runs: Vec::new(),
            }],
        };
        outage.update(|view| view.record_renewal(ids, response, CALLER_IDLE_MAX));
        fallback
    }

    #[tokio::test]
    async fn request_with_a_permit_survives_an_outage_that_the_probes_miss() {
        let overload = Failure {
            is_overload: true,
            ..Failure::lost_contact()
        };
        for (fallback, failure, succeeds) in [
            (permitted(), Failure::lost_contact(), true),
            (permitted(), overload, false),
            (permitted(), Failure::stopped("run_halted", ""), false),
            (Fallback::default(), Failure::lost_contact(), false),
        ] {
            let first = Mutex::new(Some(failure));
            let send = || std::future::ready(first.lock().take().map_or(Ok(()), Err));
            let result = fallback.try_cluster(send).await;
            assert_eq!(result.ok().map(|answer| answer.is_ok()), Some(succeeds));
        }
    }

    #[test]
    fn only_silence_or_a_lost_quorum_is_an_outage() {
        let node = |lacks_quorum, emergency_stop, halt_epoch| {
            Ok(sp::ProbeNodeResponse {
                lacks_quorum,
                emergency_stop,
                halt_epoch,
            })
        };
        let refusal = |code| Err(RpcError::new(code, "refused").to_status());
        // The flags say whether the proxy forwards after the answer, and if the node then falls silent.
        for (answer, expected) in [
            (Err(Status::unavailable("connection refused")), [true, true]),
            (node(true, false, 7), [true, true]),
            (node(false, false, 7), [false, true]),
            (refusal(Code::DaemonUnavailable), [false, true]),
            (refusal(Code::RateLimited), [false, true]),
            (refusal(Code::Unauthenticated), [false, false]),
            (node(true, true, 7), [false, false]),
            (node(true, false, 8), [false, false]),
        ] {
            let mut view = View {
                callers: HashMap::new(),
                is_unreachable: false,
                contact: Instant::now(),
                confirmed_epoch: 7,
                seen_epoch: 7,
                until: Instant::now() + CALLER_IDLE_MAX,
            };
            let forwards = [answer.clone(), Err(Status::unavailable("timed out"))].map(|answer| {
                view.is_unreachable = !view.record_probe(answer);
                view.is_forwarding()
            });
            assert_eq!(forwards, expected, "{answer:?}");
        }
    }
}
