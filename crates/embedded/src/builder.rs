//! Validates the options of an embedded Haltgate, and starts it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};
use std::{fmt, io, thread};

use haltgate_audit::Signer;
use haltgate_decision::{ApprovalId, NanoUsd};
use haltgate_pipeline::{MemoryNode, random_bytes};
use haltgate_protocol::RpcError;
use haltgate_protocol::proto::shackle::v1::{ApprovalStatus, BudgetScope, GuardConfig, ToolList};
use haltgate_state_machine::command::RegisterKey;
use haltgate_state_machine::row::Read;
use haltgate_state_machine::{Command, Guard};

use crate::approval::{ApprovalRequest, Decision};
use crate::audit_log::{AuditLog, Storage};
use crate::engine::{Clock, Engine, PENDING_MAX, admin_principal};
use crate::haltgate::Haltgate;

/// The default number of open sessions. It is higher than in a cluster, which has many tenants.
const SESSIONS_DEFAULT: u32 = 100_000;
/// The default size of an audit log in memory.
const AUDIT_MEMORY_DEFAULT: usize = 256 << 20;
/// How often the background thread fires timers, signs audit entries and syncs the audit file.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(100);

type Callback = Box<dyn FnMut(&ApprovalRequest) -> Decision + Send>;

/// The options of an embedded [`Haltgate`]. Without any, the default guard applies, which stops
/// loops but has no budget and allows every tool.
#[derive(Default)]
#[must_use]
pub struct Builder {
    guard: Option<GuardSource>,
    budget: Option<NanoUsd>,
    allowed_tools: Option<Vec<String>>,
    callback: Option<Callback>,
    audit_file: Option<PathBuf>,
    audit_memory_limit: Option<usize>,
    signer: Option<Signer>,
    clock: Option<Clock>,
}

enum GuardSource {
    File(PathBuf),
    Toml(String),
    Config(Box<GuardConfig>),
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder").finish_non_exhaustive()
    }
}

/// The reason why an embedded Haltgate could not be started.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    /// The guard or an option is invalid. The message names the field.
    #[error("invalid configuration: {0}")]
    Invalid(String),
    /// The guard file could not be read.
    #[error("cannot read the guard file {path}: {cause}", path = .0.display(), cause = .1)]
    GuardFile(PathBuf, io::Error),
    /// The audit file could not be created.
    #[error(
        "cannot create the audit file {path}: {cause}; each run needs a new file in a writable directory",
        path = .0.display(),
        cause = .1
    )]
    AuditFile(PathBuf, io::Error),
    /// A background thread could not be started, or the first audit entries could not be written.
    #[error("cannot start the embedded Haltgate: {0}")]
    Start(String),
}

impl Haltgate {
    /// Returns a builder with the default options.
    pub fn builder() -> Builder {
        Builder::default()
    }
}

impl Builder {
    /// Reads the guard from a TOML file, which has the format that `haltgate guard` commands use.
    /// A guard is a set of limits and policy rules, and applies to each session.
    pub fn guard_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.guard = Some(GuardSource::File(path.into()));
        self
    }

    /// Sets the guard from the text of a guard file.
    pub fn guard_toml(mut self, text: impl Into<String>) -> Self {
        self.guard = Some(GuardSource::Toml(text.into()));
        self
    }

    /// Sets the guard from its fields.
    pub fn guard(mut self, config: GuardConfig) -> Self {
        self.guard = Some(GuardSource::Config(Box::new(config)));
        self
    }

    /// Sets a budget that all sessions share. It must be positive, and applies in addition to the
    /// budgets of the guard and of each run.
    pub fn budget(mut self, budget: NanoUsd) -> Self {
        self.budget = Some(budget);
        self
    }

    /// Allows only the tools with these names or patterns, such as `read_*`. It is an error if the
    /// guard also sets `allowed_tools`.
    pub fn allowed_tools(mut self, tools: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.allowed_tools = Some(tools.into_iter().map(Into::into).collect());
        self
    }

    /// Sets the function that decides approval requests. It runs on its own thread for one request
    /// at a time, and may block. If it panics or returns an invalid edit, the call is rejected.
    ///
    /// A call waits for the decision only if it uses
    /// [`Call::wait_for_approval`](crate::Call::wait_for_approval).
    pub fn on_approval(
        mut self,
        callback: impl FnMut(&ApprovalRequest) -> Decision + Send + 'static,
    ) -> Self {
        self.callback = Some(Box::new(callback));
        self
    }

    /// Writes the audit log to a new file instead of keeping it in memory. Each entry is written
    /// before its verdict is returned, and is signed and synced about 100 ms later. After a failed
    /// write, every call is denied.
    pub fn audit_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.audit_file = Some(path.into());
        self
    }

    /// Sets the size in bytes at which an audit log in memory is full, and new calls are denied. The
    /// default is 256 MiB.
    pub fn audit_memory_limit(mut self, bytes: usize) -> Self {
        self.audit_memory_limit = Some(bytes);
        self
    }

    /// Signs the audit log with the Ed25519 key that has this secret seed. By default, a new key is
    /// generated.
    pub fn signing_key(mut self, seed: &[u8; 32]) -> Self {
        self.signer = Some(Signer::from_seed(seed));
        self
    }

    /// Replaces the system clock, so that a test can advance the time.
    pub fn clock(mut self, now: impl Fn() -> SystemTime + Send + Sync + 'static) -> Self {
        self.clock = Some(Clock(Box::new(now)));
        self
    }

    /// Starts the embedded Haltgate. This needs no async runtime.
    ///
    /// # Errors
    /// Fails if the guard or an option is invalid, or if a file cannot be read or created.
    pub fn build(self) -> Result<Haltgate, BuildError> {
        if self.budget.is_some_and(|budget| budget <= NanoUsd::ZERO) {
            return Err(invalid(
                "budget: must be greater than zero; omit it for no budget",
            ));
        }
        let guard = load_guard(self.guard, self.allowed_tools, self.budget.is_some())?;
        let clock = self.clock.unwrap_or_else(Clock::system);
        let signer = self.signer.unwrap_or_else(|| Signer::from_seed(&random_bytes()));
        let public = signer.public();
        let chain_id = haltgate_audit::crypto::signer::chain_id(&random_bytes(), &public);
        let mut node = MemoryNode::new(chain_id, admin_principal(), guard, clock.now())
            .map_err(|error| invalid(error.message))?;
        let key = register_key(&mut node, public).map_err(cannot_start)?;
        let storage = match self.audit_file {
            Some(path) => Storage::create_file(&path).map_err(|cause| BuildError::AuditFile(path, cause))?,
            None => Storage::memory(self.audit_memory_limit.unwrap_or(AUDIT_MEMORY_DEFAULT)),
        };
        let log = AuditLog::new(signer, &key, storage).map_err(cannot_start)?;
        let (sender, queue) = mpsc::sync_channel(PENDING_MAX);
        let sender = self.callback.is_some().then_some(sender);
        let engine = Arc::new(Engine::new(node, log, clock, self.budget, sender));
        engine.flush(0).map_err(cannot_start)?;

        let weak = Arc::downgrade(&engine);
        spawn("haltgate-timers", move || run_maintenance_loop(&weak))?;
        if let Some(callback) = self.callback {
            let weak = Arc::downgrade(&engine);
            spawn("haltgate-approvals", move || {
                run_approval_loop(&weak, &queue, callback)
            })?;
        }
        Ok(Haltgate::new(engine, public))
    }
}

fn load_guard(
    source: Option<GuardSource>,
    allowed_tools: Option<Vec<String>>,
    has_shared_budget: bool,
) -> Result<Guard, BuildError> {
    let mut config = match source {
        None => GuardConfig::default(),
        Some(GuardSource::Config(config)) => *config,
        Some(GuardSource::Toml(text)) => {
            haltgate_protocol::guard_config::file::parse(&text).map_err(invalid)?
        }
        Some(GuardSource::File(path)) => {
            let text =
                std::fs::read_to_string(&path).map_err(|cause| BuildError::GuardFile(path.clone(), cause))?;
            haltgate_protocol::guard_config::file::parse(&text)
                .map_err(|error| invalid(format!("{}: {error}", path.display())))?
        }
    };
    if let Some(tools) = allowed_tools
        && config.allowed_tools.replace(ToolList { tools }).is_some()
    {
        return Err(invalid(
            "allowed_tools: is set both in the guard and in the builder; remove one of them",
        ));
    }
    config.max_sessions_per_agent.get_or_insert(SESSIONS_DEFAULT);
    // Budget denials and the approval threshold use the balance that `budget_scope` selects. If the
    // guard has no budget of its own, that should be the balance with the shared budget.
    if has_shared_budget && config.budget_usd.is_none() && config.budget_scope.is_none() {
        config.set_budget_scope(BudgetScope::PerOrganization);
    }
    haltgate_conversions::guard_config::guard(&config).map_err(invalid)
}

/// Records the signing key in the audit log, and returns it as it was registered.
fn register_key(node: &mut MemoryNode, public: [u8; 32]) -> Result<haltgate_audit::PublicKey, RpcError> {
    node.apply(Command::RegisterKey(RegisterKey {
        node: "embedded".to_owned(),
        public,
    }))?;
    let keys = Read::keys(node.rows())
        .map_err(RpcError::internal)?
        .unwrap_or_default();
    let key = keys.iter().next().cloned();
    key.ok_or_else(|| RpcError::internal("internal error: the signing key was not registered"))
}

fn invalid(message: impl ToString) -> BuildError {
    BuildError::Invalid(message.to_string())
}

fn cannot_start(cause: impl ToString) -> BuildError {
    BuildError::Start(cause.to_string())
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<(), BuildError> {
    let thread = thread::Builder::new().name(name.to_owned()).spawn(run);
    thread.map(drop).map_err(cannot_start)
}

/// Fires timers while no calls arrive, and signs and syncs the audit log, until the engine is
/// dropped.
fn run_maintenance_loop(engine: &Weak<Engine>) {
    let mut synced = 0;
    loop {
        thread::sleep(MAINTENANCE_INTERVAL);
        let Some(engine) = engine.upgrade() else {
            return;
        };
        // The audit log remembers a failure, and reports it to the next call.
        synced = engine.flush(synced).unwrap_or(synced);
    }
}

/// Passes each approval request to the callback, until the engine is dropped.
fn run_approval_loop(engine: &Weak<Engine>, queue: &Receiver<ApprovalId>, mut callback: Callback) {
    for id in queue {
        let Some(engine) = engine.upgrade() else {
            return;
        };
        let id = id.as_str();
        let approval = engine.execute(|state| state.approval_for_approver(id));
        // The request may have expired or been decided while it was in the queue.
        let Some(approval) = approval
            .ok()
            .filter(|found| found.status() == ApprovalStatus::Pending)
        else {
            continue;
        };
        let request = ApprovalRequest::new(approval);
        let failure = match catch_unwind(AssertUnwindSafe(|| callback(&request))) {
            Ok(decision) => match engine.execute(|state| state.decide(id, &decision, String::new())) {
                Ok(()) => continue,
                Err(_) => "the approval callback returned an invalid decision",
            },
            Err(_) => "the approval callback panicked",
        };
        // This fails if the request has ended in the meantime, which needs no handling.
        let _ = engine.execute(|state| state.decide(id, &Decision::Reject, failure.to_owned()));
    }
}
