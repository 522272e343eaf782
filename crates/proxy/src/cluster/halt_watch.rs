//! Notifies open requests when their session is stopped.
//!
//! A node limits the number of `WatchControl` streams, so the sessions of one API key share a
//! stream. A stream's sessions are fixed. To add one, the proxy opens a new stream and then closes
//! the old one. It also does that every few seconds, which detects a frozen node or a revoked key.
//!
//! The proxy never needs to know that a stop has been lifted. Each stop has the log index at which
//! it was in effect, and applies to the requests whose verdict is not newer than that.
//!
//! The streams have their own connections, so they cannot delay verdicts. A request does not wait
//! for its stream, because a stream starts with the stops that are in effect.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use haltgate_client::Client;
use haltgate_decision::Digest;
use haltgate_protocol::proto::shackle::v1 as sp;
use hyper::StatusCode;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Status, Streaming};

use crate::cluster::sessions::Session;
use crate::failure::Failure;
use crate::http::workload_token::{self, Claims};

/// The most sessions in one stream. Adding a session reopens the stream, which reads them all again.
const GROUP_SIZE_MAX: usize = 1_000;
/// How long a session stays in its stream after the start of its last request.
const LINGER: Duration = Duration::from_secs(10);
/// The time after which a stream is replaced.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);
/// The time after which an attempt to open a stream and read the current state fails.
/// It exceeds the client's own timeout, so that a refusal is not mistaken for silence.
const OPEN_TIMEOUT: Duration = Duration::from_millis(5_500);
/// The shortest time between two streams, during which new sessions are collected. It is repeated
/// for each hundred sessions, because the node reads all of them for a new stream.
const REOPEN_DELAY: Duration = Duration::from_millis(25);
/// An attempt that takes longer than this shows that the process was suspended.
const SUSPENDED_AFTER: Duration = OPEN_TIMEOUT.saturating_add(Duration::from_secs(1));
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The longest time without a stream while a node refuses it, which a caller could provoke in order
/// to miss a halt.
const REFUSAL_MAX: Duration = Duration::from_secs(10);

type Events = Streaming<sp::WatchControlResponse>;

/// The groups of watched sessions of each identity.
#[derive(Clone)]
pub struct HaltWatch {
    groups: Arc<Mutex<HashMap<Digest, Vec<Arc<Group>>>>>,
    /// The time without a stream after which requests are cut, because a halt could go unnoticed.
    outage_timeout: Duration,
}

/// The sessions that share a stream.
#[derive(Default)]
struct Group {
    members: Mutex<HashMap<String, Member>>,
    has_new_member: Notify,
}

struct Member {
    /// Each open request has a receiver.
    control: watch::Sender<Control>,
    used: Instant,
}

/// The stop state of one session.
#[derive(Default)]
struct Control {
    /// The latest halt, and the log index at which it was in effect.
    halt: Option<(u64, Failure)>,
    /// The same for the end of the session or an open circuit breaker.
    abort: Option<(u64, Failure)>,
    /// The latest loss of the stream, and its time.
    loss: Option<(Instant, Failure)>,
}

/// Notifies one request that it must stop.
pub struct StopSignal {
    pub ignores_abort: bool,
    control: watch::Receiver<Control>,
    /// The log index and the time of the request's verdict, once it has one.
    verdict: Option<(u64, Instant)>,
    /// See [`Session::settlement_claims`].
    settlement_claims: Option<Claims>,
}

impl StopSignal {
    /// Makes the signal report the stops that follow a verdict at `log_index`.
    pub fn report_stops_after(&mut self, log_index: u64) {
        self.verdict = Some((log_index, Instant::now()));
    }

    /// Completes when the request must stop.
    pub async fn stopped(&mut self) -> Failure {
        match self.settlement_claims.as_ref().map(Claims::time_until_report) {
            None => self.stopped_by_cluster().await,
            Some(Err(failure)) => failure,
            Some(Ok(time_left)) => Box::pin(timeout(time_left, self.stopped_by_cluster()))
                .await
                .unwrap_or_else(|_| workload_token::expired()),
        }
    }

    /// Completes at the next sign of a stop, for a request that has no verdict to compare it with.
    pub async fn changed(&mut self) {
        let _ = self.control.changed().await;
    }

    async fn stopped_by_cluster(&mut self) -> Failure {
        while let Some((log_index, time)) = self.verdict {
            {
                let control = self.control.borrow_and_update();
                let abort = control.abort.iter().filter(|_| !self.ignores_abort);
                let stop = control
                    .halt
                    .iter()
                    .chain(abort)
                    .filter(|(index, _)| *index >= log_index);
                let loss = control.loss.iter().filter(|(lost, _)| *lost >= time);
                if let Some(failure) = stop.map(|stop| &stop.1).chain(loss.map(|loss| &loss.1)).next() {
                    return failure.clone();
                }
            }
            if self.control.changed().await.is_err() {
                return Failure::lost_contact();
            }
        }
        std::future::pending().await
    }
}

impl HaltWatch {
    pub fn new(outage_timeout: Duration) -> Self {
        Self {
            groups: Arc::default(),
            outage_timeout,
        }
    }

    /// Watches the session `id` with the credentials of `session`, for as long as the signal exists.
    pub fn subscribe(&self, session: &Session, id: &str) -> StopSignal {
        let mut identities = self.groups.lock();
        let groups = identities.entry(session.key.digest).or_default();
        let existing = groups.iter().find(|group| group.members.lock().contains_key(id));
        let existing = existing.or_else(|| {
            groups
                .iter()
                .find(|group| group.members.lock().len() < GROUP_SIZE_MAX)
        });
        let group = existing.cloned().unwrap_or_else(|| {
            let group = Arc::new(Group::default());
            groups.push(Arc::clone(&group));
            tokio::spawn(self.clone().run(
                session.key.digest,
                Arc::clone(&group),
                session.watch_client.clone(),
            ));
            group
        });
        StopSignal {
            settlement_claims: session.settlement_claims.clone(),
            ..group.subscribe(id)
        }
    }

    /// Keeps a stream open for a group until the group is empty.
    async fn run(self, identity: Digest, group: Arc<Group>, client: Client) {
        let (mut events, mut connected, mut linger) = (None, Instant::now(), LINGER);
        let (mut refused, mut may_retry): (Option<Instant>, _) = (None, true);
        while let Some(sessions) = self.remove_idle(identity, &group, linger) {
            let delay = REOPEN_DELAY * u32::try_from(sessions.len().div_ceil(100)).unwrap_or(1);
            let (started, open) = (
                Instant::now(),
                timeout(OPEN_TIMEOUT, group.open(&client, sessions)),
            );
            let opened = group.follow_during(&mut events, open).await;
            match opened.unwrap_or_else(|_| Err(Status::unavailable("the watch for halts timed out"))) {
                Ok(opened) => {
                    (events, refused, may_retry) = (Some(opened), None, true);
                    group.follow_during(&mut events, sleep(delay)).await;
                    tokio::select! {
                        () = group.follow(&mut events) => {}
                        () = group.has_new_member.notified() => {}
                        () = sleep(REFRESH_INTERVAL) => {}
                    }
                    (connected, linger) = (Instant::now(), LINGER);
                }
                // This timeout says nothing about the cluster, and the next stream reports any halt.
                Err(_) if may_retry && started.elapsed() > SUSPENDED_AFTER => may_retry = false,
                Err(status) => {
                    let failure = Failure::from(status);
                    refused = refused.or_else(|| failure.is_overload.then(Instant::now));
                    let is_overdue = connected.elapsed() >= self.outage_timeout
                        || refused.is_some_and(|since| since.elapsed() >= REFUSAL_MAX);
                    if failure.status == StatusCode::UNAUTHORIZED {
                        group.report_loss(&failure);
                    } else if is_overdue {
                        tracing::warn!(
                            code = failure.code,
                            "cannot watch for halts; cutting open requests"
                        );
                        group.report_loss(&Failure::lost_contact());
                    }
                    // An idle session that no longer exists would make every attempt fail.
                    linger = Duration::ZERO;
                    group.follow_during(&mut events, sleep(RETRY_DELAY)).await;
                }
            }
        }
    }

    /// Removes the idle sessions of a group and returns the others. If there are none, it removes
    /// the group.
    fn remove_idle(&self, identity: Digest, group: &Arc<Group>, linger: Duration) -> Option<Vec<String>> {
        let mut identities = self.groups.lock();
        let mut members = group.members.lock();
        members.retain(|_, member| member.control.receiver_count() > 0 || member.used.elapsed() < linger);
        if !members.is_empty() {
            return Some(members.keys().cloned().collect());
        }
        let groups = identities.get_mut(&identity)?;
        groups.retain(|other| !Arc::ptr_eq(other, group));
        if groups.is_empty() {
            identities.remove(&identity);
        }
        None
    }
}

impl Group {
    fn subscribe(&self, session: &str) -> StopSignal {
        let mut members = self.members.lock();
        let member = members.entry(session.to_owned()).or_insert_with(|| {
            self.has_new_member.notify_one();
            Member {
                control: watch::Sender::default(),
                used: Instant::now(),
            }
        });
        member.used = Instant::now();
        StopSignal {
            control: member.control.subscribe(),
            ignores_abort: false,
            verdict: None,
            settlement_claims: None,
        }
    }

    /// Opens a stream, and applies the stops that are already in effect.
    async fn open(&self, client: &Client, session_ids: Vec<String>) -> Result<Events, Status> {
        let mut events = client
            .watch_control(sp::WatchControlRequest { session_ids })
            .await?;
        while let Some(event) = events.message().await? {
            if event.kind() == sp::ControlKind::Ready {
                return Ok(events);
            }
            self.apply(&event);
        }
        Err(Status::unavailable("the node closed the watch for halts"))
    }

    /// Applies the events of a stream until it ends.
    async fn follow(&self, events: &mut Option<Events>) {
        while let Some(stream) = events {
            match stream.message().await {
                Ok(Some(event)) => self.apply(&event),
                Ok(None) | Err(_) => *events = None,
            }
        }
    }

    /// Applies the events of a stream until `work` completes.
    async fn follow_during<T>(&self, events: &mut Option<Events>, work: impl Future<Output = T>) -> T {
        let follow = async {
            self.follow(events).await;
            std::future::pending::<!>().await
        };
        tokio::select! {
            biased;
            never = follow => never,
            output = work => output,
        }
    }

    fn apply(&self, event: &sp::WatchControlResponse) {
        // A pause lets open requests finish.
        if matches!(event.kind(), sp::ControlKind::Halt | sp::ControlKind::Abort)
            && let Some(member) = self.members.lock().get(&event.session_id)
        {
            member.control.send_modify(|control| {
                let is_cancellation = event.kind() == sp::ControlKind::Abort;
                let stop = if is_cancellation {
                    &mut control.abort
                } else {
                    &mut control.halt
                };
                if stop.as_ref().is_none_or(|(index, _)| *index < event.log_index) {
                    let failure = Failure {
                        is_cancellation,
                        ..Failure::stopped(&event.reason, &event.note)
                    };
                    *stop = Some((event.log_index, failure));
                }
            });
        }
    }

    fn report_loss(&self, failure: &Failure) {
        for member in self.members.lock().values() {
            let loss = Some((Instant::now(), failure.clone()));
            member.control.send_modify(|control| control.loss = loss);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use haltgate_protocol::proto::shackle::v1::{ControlKind, WatchControlResponse};

    use super::Group;

    #[test]
    fn request_stops_only_for_a_halt_or_abort_of_its_session_after_its_verdict() {
        use ControlKind::{Abort, Halt, Pause, Resume};

        // The request belongs to the session `a`, and its verdict has the log index 7.
        for (events, is_stopped) in [
            (&[(Halt, "a", 7)][..], true),
            (&[(Abort, "a", 8)], true),
            (&[(Halt, "a", 8), (Resume, "a", 9)], true),
            (&[(Halt, "a", 8), (Halt, "a", 6)], true),
            (&[(Halt, "a", 6)], false),
            (&[(Halt, "b", 8)], false),
            (&[(Pause, "a", 8)], false),
        ] {
            let group = Group::default();
            let (mut signal, _other) = (group.subscribe("a"), group.subscribe("b"));
            for &(kind, session, log_index) in events {
                group.apply(&WatchControlResponse {
                    kind: kind.into(),
                    session_id: session.to_owned(),
                    log_index,
                    ..WatchControlResponse::default()
                });
            }
            signal.report_stops_after(7);
            assert_eq!(
                signal.stopped().now_or_never().is_some(),
                is_stopped,
                "{events:?}"
            );
        }
    }
}
