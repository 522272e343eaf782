//! Verifies the tokens of trusted issuers (docs/reference/issuers.md).
//!
//! The list of issuers is replicated, but each node fetches their keys and verifies tokens itself,
//! so the state machine never depends on the network.
//!
//! - `connections` sends requests to an issuer, and `key_cache` stores its keys and endpoints.
//! - `jwt` checks a token, and `claims` maps it to an identity.
//! - `trusted_issuer` combines these steps for a workload's token and for a person's OAuth grant.

pub(crate) mod claims;
pub(crate) mod connections;
pub(crate) mod jwt;
pub(crate) mod key_cache;
pub(crate) mod trusted_issuer;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use haltgate_protocol::{Code, RpcError};
use haltgate_state_machine::query;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::issuers::connections::Connections;
use crate::issuers::trusted_issuer::TrustedIssuer;
use crate::state::cluster_access::ClusterAccess;

/// How often a node looks for new issuers if no request makes it do so. An idle node then already
/// has their keys if clients fail over to it during an issuer's outage.
const PREFETCH_INTERVAL: Duration = Duration::from_secs(30);

/// This node's view of the trusted issuers.
pub struct Issuers {
    cluster: ClusterAccess,
    connections: Arc<Connections>,
    /// The runtime on which keys are fetched.
    runtime: Handle,
    cache: Mutex<CachedList>,
    /// The directory for the last known keys of each issuer.
    data_dir: PathBuf,
}

/// The issuers as of a halt epoch, which every change to an issuer increments.
#[derive(Default)]
struct CachedList {
    halt_epoch: Option<u64>,
    issuers: Arc<Vec<TrustedIssuer>>,
}

impl Issuers {
    /// Creates the list. Its background tasks run on the current runtime until it is dropped.
    pub fn start(cluster: ClusterAccess, connections: Connections, data_dir: &Path) -> Arc<Self> {
        let issuers = Arc::new(Self {
            cluster,
            connections: Arc::new(connections),
            runtime: Handle::current(),
            cache: Mutex::default(),
            data_dir: data_dir.to_owned(),
        });
        tokio::spawn(prefetch(Arc::downgrade(&issuers)));
        issuers
    }

    /// Returns the issuers that this node has applied, ordered by name.
    pub fn list(&self) -> Result<Arc<Vec<TrustedIssuer>>, RpcError> {
        let halt_epoch = Some(self.cluster.node.progress().halt_epoch);
        let mut cache = self.cache.lock();
        if cache.halt_epoch != halt_epoch {
            let _entered = self.runtime.enter();
            let stored = self.cluster.read_local(|view| query::issuers(view))?;
            let known = cache.halt_epoch.map(|_| cache.issuers.as_slice());
            let issuers = stored.into_iter().map(|(id, settings)| {
                TrustedIssuer::new(id, settings, &self.connections, known, &self.data_dir)
            });
            let issuers = Arc::new(Vec::from_iter(issuers));
            *cache = CachedList { halt_epoch, issuers };
        }
        Ok(Arc::clone(&cache.issuers))
    }

    /// Returns the issuers with which people can sign in.
    pub fn login_issuers(&self) -> Result<Vec<TrustedIssuer>, RpcError> {
        let all = self.list()?;
        Ok(all
            .iter()
            .filter(|issuer| issuer.settings.login.is_some())
            .cloned()
            .collect())
    }

    /// Returns the login issuer with this name. The name is optional if there is only one.
    pub fn login_issuer(&self, name: Option<&str>) -> Result<TrustedIssuer, RpcError> {
        let all = self.login_issuers()?;
        let is_selected = |issuer: &&TrustedIssuer| name.map_or(all.len() == 1, |name| issuer.name() == name);
        if let Some(issuer) = all.iter().find(is_selected) {
            return Ok(issuer.clone());
        }
        let names = Vec::from_iter(all.iter().map(TrustedIssuer::name)).join(", ");
        let reason = match all.is_empty() {
            true => "single sign-on is not set up; an admin can add it with `haltgate access issuer set`"
                .to_owned(),
            false => format!("select one of these issuers: {names}"),
        };
        Err(RpcError::new(Code::InvalidRequest, reason))
    }
}

async fn prefetch(issuers: Weak<Issuers>) {
    while issuers.upgrade().map(|issuers| issuers.list()).is_some() {
        tokio::time::sleep(PREFETCH_INTERVAL).await;
    }
}
