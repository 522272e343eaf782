//! What all services of a node stand on: proposing, reading, and how every failure leaves.

pub mod emergency_stop;
pub(crate) mod proposal;

use std::hash::Hash;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use audit::signed_command::{Signature, Statement};
use channels::Channel;
use cluster::{Clock as _, MemberError, Node, Priority, QuotaPool, SystemClock, Unavailable};
use decision::SessionId;
use machine::row::{Fault, Read as _, Session};
use machine::{Command, Refusal, Reply};
use store::StateView;
use tokio::sync::watch;
use tonic::Status;
use wire::rpc::Rpc;
use wire::{Code, Leader, RpcError};

use crate::auth::admission::{Admission, RequestContext};
use crate::auth::failure_audit::AuthFailureLog;
use crate::auth::rbac::urgency;
use crate::auth::revocation::RevocationChecker;
use crate::config::Config;
use crate::identity::caller::{Caller, PresentedCredential};
use crate::limits::admin_rate::AdminRateLimiter;
use crate::limits::load_shed::LoadShedder;
use crate::limits::request_body::STREAM_BUFFER_BYTES_MAX;
use crate::limits::token_bucket::{BoundedSet, RateLimiter, rate_limited};
use crate::state::emergency_stop::EmergencyStop;
use crate::state::proposal::{Proposal, parse_reply};
use crate::telemetry::metrics::Metrics;

/// One node as its services see it: the cluster behind it, its settings, limits, keys and metrics.
pub struct ServerState {
    pub node: Node,
    pub config: Config,
    pub metrics: Metrics,
    /// Becomes true when the node stops taking work: streams that would never end do so then.
    pub draining: watch::Receiver<bool>,
    /// What agents have recorded, by identity.
    pub identities: RateLimiter<Arc<str>>,
    /// The orders and long messages of an organization's people.
    pub pace: Arc<AdminRateLimiter>,
    /// PreExec of one identity in one session.
    pub calls: RateLimiter<(Arc<str>, SessionId)>,
    /// Refuses single calls that would wait too long.
    pub overload: LoadShedder,
    /// Sessions that an identity speaks for: whose a session is never changes.
    own: BoundedSet<(Arc<str>, SessionId)>,
    /// Register by one identity from one address.
    pub registers: RateLimiter<(std::net::IpAddr, Arc<str>)>,
    /// Stops this node, whatever the cluster says.
    pub emergency: Arc<EmergencyStop>,
    /// Who is let in, and who was refused.
    pub admission: Admission,
    /// What stands between this node and its next decision; `status` keeps it current.
    readiness_failures: Mutex<Vec<String>>,
    /// Told by the leader; the others stand by.
    pub channels: Vec<Arc<Channel>>,
    /// When a drill passed last that this node ran.
    pub drilled: watch::Sender<Option<Instant>>,
    /// When the last backup began that this node sent to its end.
    pub backed_up: watch::Sender<Option<Instant>>,
    /// A call was sent back for its rules: from now on they are looked at before it is proposed.
    rules_used: AtomicBool,
}

impl ServerState {
    pub fn new(
        node: Node,
        config: Config,
        metrics: Metrics,
        draining: watch::Receiver<bool>,
        trust: Arc<RevocationChecker>,
    ) -> Self {
        Self {
            admission: Admission {
                node: node.clone(),
                metrics: metrics.clone(),
                failures: Arc::new(AuthFailureLog::default()),
                revocation: trust,
                in_flight: QuotaPool::new(config.limits.in_flight),
                stream_buffer: QuotaPool::new(STREAM_BUFFER_BYTES_MAX),
                streams: QuotaPool::new(config.limits.streams),
            },
            node,
            identities: RateLimiter::new(config.limits.calls_per_second_per_identity),
            pace: Arc::default(),
            calls: RateLimiter::new(config.limits.calls_per_second_per_session),
            overload: LoadShedder::new(Duration::from_millis(config.limits.overload_wait_ms)),
            own: BoundedSet::default(),
            registers: RateLimiter::new(config.limits.registers_per_second_per_address),
            metrics,
            draining,
            emergency: Arc::new(EmergencyStop::open(&config.node.data_dir)),
            readiness_failures: Mutex::new(vec!["starting".to_owned()]),
            channels: config
                .channel
                .iter()
                .map(|setting| Arc::new(Channel::new(setting.clone(), config.console_url())))
                .collect(),
            config,
            drilled: watch::Sender::new(None),
            backed_up: watch::Sender::new(None),
            rules_used: AtomicBool::new(false),
        }
    }

    /// Why the node is not ready, one line each; nothing where it is.
    pub fn readiness_failures(&self) -> Vec<String> {
        self.lock_obstacles().clone()
    }

    /// Replaces them; says whether they are others than before.
    pub fn set_obstacles(&self, obstacles: &[String]) -> bool {
        let mut current = self.lock_obstacles();
        let changed = *current != obstacles;
        obstacles.clone_into(&mut current);
        changed
    }

    fn lock_obstacles(&self) -> MutexGuard<'_, Vec<String>> {
        self.readiness_failures
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a request in.
    pub fn admit(
        &self,
        caller: Option<&Arc<Caller>>,
        rpc: Rpc,
        timeout: Duration,
    ) -> Result<RequestContext, RpcError> {
        let ctx = self.admission.admit(caller, rpc, timeout)?;
        // What this node holds is not what its cluster holds: it may say so, and nothing else.
        if !matches!(rpc, Rpc::ClusterStatus | Rpc::ClusterMembers) {
            self.serves()?;
        }
        Ok(ctx)
    }

    /// Takes a question of a stream in when its turn comes: where a single call is refused, it waits. Whoever has it wait reads
    /// no further meanwhile, so that few do.
    pub async fn admit_streamed(
        &self,
        caller: &Arc<Caller>,
        session: &str,
        timeout: Duration,
    ) -> Result<RequestContext, RpcError> {
        let name = caller.quota_key.name();
        self.identities.wait(Arc::clone(&name)).await;
        if let Ok(session) = SessionId::parse(session) {
            self.calls.wait((name, session)).await;
        }
        let place = self.admission.in_flight.wait(&caller.quota_key, 1).await;
        let mut ctx = self.admission.authorize(caller, Rpc::PreExecStream, timeout)?;
        ctx.permit = Some(Arc::new(place));
        self.serves()?;
        Ok(ctx)
    }

    fn serves(&self) -> Result<(), RpcError> {
        let in_service = self.node.check_in_service();
        in_service.map_err(|reason| self.unavailable(&reason.into()))
    }

    /// Turns an agent away from a session that is another's, or that nobody has, before it costs the log an entry.
    pub async fn check_session_owner(&self, ctx: &RequestContext, id: &SessionId) -> Result<(), RpcError> {
        let own = (ctx.caller.quota_key.name(), id.clone());
        if self.own.contains(&own) {
            return Ok(());
        }
        let here = self.node.reader().glance().get::<Session>(id);
        // A session that was opened elsewhere a moment ago may not be here yet.
        let session = match here.map_err(|error| storage(&error))? {
            Some(session) => Some(session),
            None => self.read(ctx, |view| view.session(id)).await?,
        };
        let session = session.ok_or(Refusal::SessionNotFound)?;
        self.admission.check_may_act_on(ctx, id, &session)?;
        self.own.insert(own);
        Ok(())
    }

    /// Says whether any guard is known to have rules. Where none has, nobody pays for looking.
    pub fn rules_are_used(&self) -> bool {
        self.rules_used.load(Ordering::Relaxed)
    }

    /// Notes that a guard has rules.
    pub fn use_rules(&self) {
        self.rules_used.store(true, Ordering::Relaxed);
    }

    /// Has an order decided and recorded, where the caller's role reaches what it is about.
    pub async fn propose<O: Proposal>(&self, ctx: &RequestContext, order: O) -> Result<O::Answer, RpcError> {
        self.admission.check_role(ctx, order.target())?;
        if ctx.rpc.is_agents() {
            self.take(ctx, "identity", &self.identities, ctx.caller.quota_key.name())?;
        } else if ctx.identity.organization().is_some() {
            self.count_order(ctx).await?;
        }
        let urgency = match ctx.rpc {
            Rpc::PreExecStream => Priority::RetryIfFull,
            rpc => urgency(rpc),
        };
        let proposed = self
            .node
            .propose(self.signed(ctx, order.command()), urgency, ctx.time_left());
        let reply = proposed.await.map_err(|reason| self.unavailable(&reason))?;
        if let Reply::Refused(Refusal::PermissionDenied(_)) = reply {
            // The machine has recorded this one.
            let refused = &self.metrics.auth_failures_total;
            refused.with_label_values(&["session"]).inc();
        }
        parse_reply::<O>(Some(reply))
    }

    /// Of an organization's person.
    async fn count_order(&self, ctx: &RequestContext) -> Result<(), RpcError> {
        let (person, now) = (ctx.caller.quota_key.name(), Instant::now());
        let certificates = ctx.signature.iter().flat_map(|signature| &signature.certificates);
        let bytes = certificates.map(|der| der.len()).sum();
        let turn = self.pace.check_command(person, ctx.rpc, bytes, ctx.time_left(), now);
        let limit = if ctx.rpc.stops() { "admin_stop" } else { "admin" };
        let refused = &self.metrics.rate_limited_total;
        let wait = turn.inspect_err(|_| refused.with_label_values(&[limit]).inc())?;
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        Ok(())
    }

    /// A browser has no script to sign with: it shows its secret, and the node that it has shown it to signs.
    fn signed(&self, ctx: &RequestContext, mut command: Command) -> Command {
        if let PresentedCredential::Console(_, key) = &ctx.caller.credential
            && let Some(order) = machine::signed_command::of(&command)
            && let Some(by) = command.by_mut()
        {
            let statement = Statement {
                cluster: self.node.cluster_id(),
                by: by.name.clone(),
                at: SystemClock::default().now(),
                order,
            };
            by.signature = Some(Box::new(Signature::of_browser(key, &statement)));
        }
        command
    }

    /// Reads what was answered by anyone before this call.
    pub async fn read<T>(
        &self,
        ctx: &RequestContext,
        read: impl FnOnce(&StateView<'_>) -> Result<T, Fault>,
    ) -> Result<T, RpcError> {
        let read = self.node.read(ctx.time_left(), read).await;
        read.map_err(|reason| self.unavailable(&reason))?
            .map_err(|fault| storage(&fault))
    }

    /// The same, and the log index that it was read at.
    pub async fn read_at<T>(
        &self,
        ctx: &RequestContext,
        read: impl FnOnce(&StateView<'_>, u64) -> Result<T, Fault>,
    ) -> Result<(T, u64), RpcError> {
        self.read(ctx, |view| {
            let index = log_index(view);
            Ok((read(view, index)?, index))
        })
        .await
    }

    /// Reads what this node has applied.
    pub fn read_local<T>(
        &self,
        read: impl FnOnce(&StateView<'_>) -> Result<T, Fault>,
    ) -> Result<T, RpcError> {
        let read = self.node.reader().at(read);
        read.map_err(|error| storage(&error))?
            .map_err(|fault| storage(&fault))
    }

    /// Takes a token of a limit, or refuses until there is one. A question of a stream has waited for its own.
    pub fn take<K: Hash + Eq>(
        &self,
        ctx: &RequestContext,
        name: &'static str,
        limit: &RateLimiter<K>,
        key: K,
    ) -> Result<(), RpcError> {
        if ctx.rpc == Rpc::PreExecStream {
            return Ok(());
        }
        let Err(wait) = limit.take(key, Instant::now()) else {
            return Ok(());
        };
        self.metrics.rate_limited_total.with_label_values(&[name]).inc();
        Err(rate_limited(name, wait))
    }

    /// Waits until this node has applied a log entry; gives up quietly at the deadline.
    pub async fn wait_applied(&self, ctx: &RequestContext, log_index: u64) -> bool {
        let mut progress = self.node.reader().progress();
        let applied = progress.wait_for(|progress| progress.applied_index >= log_index);
        matches!(tokio::time::timeout(ctx.time_left(), applied).await, Ok(Ok(_)))
    }

    /// What the cluster could not do. None of it is a verdict.
    pub fn unavailable(&self, unavailable: &Unavailable) -> RpcError {
        self.metrics
            .unavailable_total
            .with_label_values(&[unavailable.as_str()])
            .inc();
        let retry_after_ms = match unavailable {
            Unavailable::Overloaded | Unavailable::NoClock => 50,
            Unavailable::NoLeader | Unavailable::NoQuorum => self.config.timing.election_min_ms,
            Unavailable::Deadline
            | Unavailable::LeaderChanged
            | Unavailable::TooLarge { .. }
            | Unavailable::Storage(_)
            | Unavailable::OutOfService(_)
            | Unavailable::Stopped(_) => 0,
        };
        let code = match unavailable {
            Unavailable::TooLarge { .. } => Code::MessageTooLarge,
            _ => Code::DaemonUnavailable,
        };
        RpcError::new(code, unavailable.to_string()).retry_after_ms(retry_after_ms)
    }

    /// Why a change of membership was not made.
    pub fn membership_error(&self, error: &MemberError) -> RpcError {
        let code = match error {
            MemberError::AlreadyInCluster { .. } | MemberError::Rejected(_) => Code::FailedPrecondition,
            MemberError::Unreachable { .. } => Code::DaemonUnavailable,
            MemberError::Unknown(_) => Code::NotFound,
            MemberError::Unavailable(unavailable) => return self.unavailable(unavailable),
            MemberError::Store(_) => Code::DaemonUnavailable,
        };
        RpcError::new(code, error.to_string())
    }

    /// The status of a failure: with its detail, and where the leader is.
    pub fn status(&self, failure: RpcError) -> Status {
        failure.led_by(self.leader()).to_status()
    }

    fn leader(&self) -> Option<Leader> {
        let status = self.node.status();
        let (_, member) = status.leader?;
        Some(Leader {
            node_id: node_id(&member),
            grpc_addr: member.client,
            term: status.term,
        })
    }
}

impl std::fmt::Debug for ServerState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Door")
            .field("node", &self.config.node.id)
            .finish_non_exhaustive()
    }
}

/// A configured node id: members are named by it.
pub fn node_id(member: &store::Member) -> u64 {
    member.name.parse().unwrap_or(0)
}

/// The log index that a view shows the state of.
pub fn log_index(view: &StateView<'_>) -> u64 {
    view.applied().map_or(0, |id| id.index)
}

fn storage(error: &impl std::fmt::Display) -> RpcError {
    RpcError::new(Code::DaemonUnavailable, format!("storage refused: {error}"))
}
