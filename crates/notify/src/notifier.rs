//! Runs all channels of a node. Each has its own task, queue and cursor, so a slow receiver delays
//! no other channel.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use haltgate_cluster::Node;
use haltgate_limits::{QuotaKey, QuotaPool};
use haltgate_protocol::validate::ValidationError;
use haltgate_state_machine::Owner;
use haltgate_state_machine::command::Principal;
use haltgate_state_machine::query::{self, Page};
use haltgate_state_machine::row::channel::{Destination, StoredChannel};
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinSet};

use crate::channel::Channel;
use crate::config::ChannelConfig;
use crate::error::ChannelError;
use crate::event_log::EventLog;
use crate::message::Message;
use crate::network::Network;
use crate::{secret_file, transport};

/// How often the leader looks for changes to the stored channels.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The most test notifications in progress. Each holds a connection.
const TESTS_MAX: usize = 32;

/// The notification channels of a node.
#[derive(Debug)]
pub struct Notifier {
    configured: Vec<Arc<Channel>>,
    /// The stored channels and their tasks, by ID. Only the leader has any.
    stored: Mutex<BTreeMap<String, (Arc<Channel>, AbortHandle)>>,
    console: Option<String>,
    log: Arc<EventLog>,
    network: Arc<Network>,
    tests: Arc<QuotaPool>,
}

impl Notifier {
    /// Creates a notifier. `console` is the base URL for links to the console.
    pub fn new(configured: &[ChannelConfig], network: Network, console: Option<String>) -> Self {
        let log = Arc::new(EventLog::default());
        let create = |config| Arc::new(Channel::new(config, console.clone(), Arc::clone(&log)));
        Self {
            configured: configured.iter().cloned().map(create).collect(),
            stored: Mutex::default(),
            console,
            log,
            network: Arc::new(network),
            tests: QuotaPool::new("channel_tests", TESTS_MAX),
        }
    }

    /// Returns the pool that limits the test notifications in progress.
    pub fn test_pool(&self) -> Arc<QuotaPool> {
        Arc::clone(&self.tests)
    }

    /// Returns the channels in the node's configuration.
    pub fn configured(&self) -> &[Arc<Channel>] {
        &self.configured
    }

    /// Returns the channels that count toward the cluster's health. A tenant's channels do not,
    /// because the tenant could otherwise page the cluster's operator.
    pub fn monitored(&self) -> Vec<Arc<Channel>> {
        let stored = self.stored.lock();
        let all = self
            .configured
            .iter()
            .chain(stored.values().map(|(channel, _)| channel));
        all.filter(|channel| channel.owner() == Owner::Cluster)
            .cloned()
            .collect()
    }

    /// Checks a destination as far as that is possible without contacting it.
    ///
    /// # Errors
    /// Fails if the signing secret is malformed, or if this node would refuse to use the URL.
    pub fn check(&self, destination: &Destination) -> Result<(), ValidationError> {
        if let Some(secret) = &destination.signing_secret
            && secret_file::parse_webhook_secret(secret.expose()).is_none()
        {
            return Err(ValidationError::new(
                "signing_secret",
                "must be `whsec_` followed by 24 to 64 bytes in Base64",
            ));
        }
        let check_url = || -> Result<(), ChannelError> {
            let request = hyper::Request::post(destination.url.expose()).body(Vec::new())?;
            self.network.client(destination.origin())?.check(request)?;
            Ok(())
        };
        check_url().map_err(|error| {
            ValidationError::new(
                "url",
                format!("cannot be used: {}", error.for_origin(destination.origin())),
            )
        })
    }

    /// Makes one attempt to deliver a test notification.
    ///
    /// # Errors
    /// Fails if the receiver does not accept it in time.
    pub async fn test(
        &self,
        channel: &StoredChannel,
        by: &Principal,
        timeout: Duration,
    ) -> Result<(), ChannelError> {
        let key = QuotaKey::new(by.organization.as_ref().map(AsRef::as_ref), &by.name);
        let Some(_permit) = self.tests.try_acquire(&key, 1) else {
            self.tests.count_refusal();
            return Err(ChannelError::TooManyTests);
        };
        let message = Message::for_test(&channel.id.to_string(), &by.name);
        let sending = transport::send_to(&channel.destination, &self.network, &message);
        tokio::time::timeout(timeout, sending)
            .await
            .unwrap_or(Err(ChannelError::Timeout))
    }

    /// Delivers notifications whenever this node is the leader. This function never returns.
    pub async fn run(self: Arc<Self>, node: Node) {
        let mut tasks = JoinSet::new();
        for channel in &self.configured {
            tasks.spawn(Arc::clone(channel).run(node.clone()));
        }
        loop {
            if let Some(rows) = channels_to_run(&node) {
                self.reload(rows, &node, &mut tasks);
            }
            while tasks.try_join_next().is_some() {}
            tokio::time::sleep(RELOAD_INTERVAL).await;
        }
    }

    /// Stops the stored channels that differ from `rows`, and starts those that are missing.
    fn reload(&self, rows: BTreeMap<String, StoredChannel>, node: &Node, tasks: &mut JoinSet<()>) {
        let mut running = self.stored.lock();
        running.retain(|id, (channel, task)| {
            let is_current = channel.stored() == rows.get(id);
            if !is_current {
                task.abort();
            }
            is_current
        });
        for (id, row) in rows {
            running.entry(id).or_insert_with(|| {
                let config = ChannelConfig::for_stored(row, Arc::clone(&self.network));
                let channel = Arc::new(Channel::new(config, self.console.clone(), Arc::clone(&self.log)));
                (Arc::clone(&channel), tasks.spawn(channel.run(node.clone())))
            });
        }
    }
}

/// Returns the stored channels that this node should run, or `None` if they cannot be read.
fn channels_to_run(node: &Node) -> Option<BTreeMap<String, StoredChannel>> {
    let mut rows = BTreeMap::new();
    let mut after = node.status().is_leader().then(String::new);
    while after.is_some() {
        let page = Page { limit: 1_000, after };
        let listed = node
            .reader()
            .at(|view| query::channels(view, None, page))
            .ok()?
            .ok()?;
        rows.extend(listed.items.into_iter().map(|row| (row.id.to_string(), row)));
        after = listed.next;
    }
    Some(rows)
}
