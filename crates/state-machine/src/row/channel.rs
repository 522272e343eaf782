//! The notification channels that users add through the API.
//!
//! Unlike a channel in a node's configuration, a *stored channel* can only post to a URL. It has no
//! settings for programs, files, private addresses, arguments or approval buttons.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use haltgate_decision::{BudgetName, OrganizationId};

use crate::owner::Owner;
use crate::scope::Scope;

/// The most channels that one owner can have for one organization, or for all organizations. Each
/// channel needs a queue and a connection on the leader.
pub const CHANNELS_MAX: usize = 16;
/// The maximum length of a URL or a signing secret.
const SECRET_BYTES_MAX: usize = 2_048;

haltgate_decision::stored! {
    /// A stored channel.
    pub struct StoredChannel {
        /// The channel's ID. Its text is the key of this row and of the channel's cursor.
        0 id: ChannelId,
        /// Where the notifications are sent.
        1 destination: Destination,
        /// The events that the channel receives.
        2 events: BTreeSet<ChannelEvent>,
    }

    /// Identifies a stored channel. Its text form is `channel/NAME` or `org/ORG/channel/NAME` if
    /// the cluster owns it, and `org/ORG/own/channel/NAME` if the organization does.
    pub struct ChannelId {
        /// The organization whose events the channel gets, or `None` for all organizations.
        0 organization: Option<OrganizationId>,
        /// The owner. Each owner has separate names.
        1 owner: Owner,
        /// The name, which follows the same rules as a budget's.
        2 name: BudgetName,
    }

    /// The receiver of a channel's notifications.
    pub struct Destination {
        /// The URL. Only its [origin](Destination::origin) may be shown.
        0 url: Secret,
        /// The format of the request body.
        1 format: ChannelFormat,
        /// The Standard Webhooks secret that signs each request.
        2 signing_secret: Option<Secret>,
    }
}

haltgate_decision::string_enum! {
    /// A group of events that cause notifications.
    pub enum ChannelEvent {
        /// An approval request was opened or closed.
        0 Approvals "approvals",
        /// A balance caused an alert.
        1 Budgets "budgets",
        /// A circuit breaker tripped.
        2 Circuits "circuits",
        /// The kill switch changed.
        3 Halts "halts",
    }

    /// The format of a notification.
    pub enum ChannelFormat {
        /// The payload of Standard Webhooks.
        0 Json "json",
        /// A message for a Slack incoming webhook.
        1 Slack "slack",
    }
}

/// Text that `Debug` omits and that has no `Display`.
#[derive(Clone, PartialEq, Eq, minicbor::Encode, minicbor::Decode)]
#[cbor(transparent)]
pub struct Secret(#[n(0)] String);

impl Secret {
    /// Wraps the text.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the text.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl Destination {
    /// Returns `SCHEME://HOST[:PORT]`, or an empty string if the URL is invalid.
    pub fn origin(&self) -> &str {
        origin(self.url.expose()).unwrap_or_default()
    }

    pub(crate) fn is_valid(&self) -> bool {
        let secret = self.signing_secret.as_ref().map_or("", Secret::expose);
        !self.origin().is_empty() && secret.len() <= SECRET_BYTES_MAX
    }
}

/// Returns the `SCHEME://HOST[:PORT]` at the start of an HTTP or HTTPS URL. It rejects credentials,
/// escapes and backslashes there, because URL parsers disagree about the host of such a URL.
pub fn origin(url: &str) -> Option<&str> {
    let rest = url
        .strip_prefix("https://")
        .or_else(|| url.strip_prefix("http://"))?;
    let tail = rest.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "-_.:[]".contains(c));
    let is_valid = tail.len() < rest.len()
        && (tail.is_empty() || tail.starts_with(['/', '?']))
        && url.len() <= SECRET_BYTES_MAX
        && url.bytes().all(|byte| byte.is_ascii_graphic());
    url.strip_suffix(tail).filter(|_| is_valid)
}

impl ChannelId {
    /// Returns the scope whose events the channel gets.
    pub fn scope(&self) -> Scope {
        self.organization
            .clone()
            .map_or(Scope::Global, Scope::Organization)
    }

    /// Returns the text form without the name.
    pub(crate) fn prefix(&self) -> String {
        match (&self.organization, self.owner) {
            (None, _) => "channel/".to_owned(),
            (Some(organization), Owner::Cluster) => format!("org/{organization}/channel/"),
            (Some(organization), Owner::Organization) => format!("org/{organization}/own/channel/"),
        }
    }
}

impl fmt::Display for ChannelId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.prefix(), self.name)
    }
}

/// A malformed channel ID. The message omits the text, which could be a misplaced URL.
#[derive(Debug, thiserror::Error)]
#[error(
    "must be channel/NAME, org/ORG/channel/NAME or org/ORG/own/channel/NAME, where NAME is 1 to 64 \
     characters from [A-Za-z0-9._-]"
)]
pub struct InvalidChannelId;

impl FromStr for ChannelId {
    type Err = InvalidChannelId;

    fn from_str(text: &str) -> Result<Self, InvalidChannelId> {
        let (organization, owner, name) = match *Vec::from_iter(text.split('/')) {
            ["channel", name] => (None, Owner::Cluster, name),
            ["org", organization, "channel", name] => (Some(organization), Owner::Cluster, name),
            ["org", organization, "own", "channel", name] => (Some(organization), Owner::Organization, name),
            _ => return Err(InvalidChannelId),
        };
        Ok(Self {
            organization: organization
                .map(OrganizationId::parse)
                .transpose()
                .map_err(|_| InvalidChannelId)?,
            owner,
            name: BudgetName::parse(name).map_err(|_| InvalidChannelId)?,
        })
    }
}
