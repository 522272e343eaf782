//! The `[channels.NAME]` table, and the channel that it declares.

use std::collections::{BTreeMap, BTreeSet};

use haltgate_conversions::admin::channel::{parse_events, parse_format};
use haltgate_protocol::ValidationError;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_state_machine::row::channel::{ChannelEvent, ChannelId};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

pub(crate) type Channels = BTreeMap<String, Channel>;

/// A channel in a file or in a cluster.
#[derive(Debug, Clone)]
pub struct Channel {
    pub(crate) id: ChannelId,
    pub(crate) table: ChannelTable,
    /// The channel as the cluster shows it after `write`.
    pub(crate) message: admin::Channel,
    /// The request to send, if the declared channel differs from the stored one.
    pub(crate) write: Option<Box<admin::ChannelsSetRequest>>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct ChannelTable {
    /// Always an error. The parser's own message for an unknown key would quote the secret.
    #[serde(skip_serializing)]
    pub(crate) url: Option<IgnoredAny>,
    #[serde(skip_serializing)]
    pub(crate) url_env: Option<String>,
    #[serde(skip_serializing)]
    pub(crate) secret_env: Option<String>,
    #[serde(skip_serializing)]
    pub(crate) format: Option<String>,
    #[serde(default = "all_events")]
    pub(crate) events: BTreeSet<String>,
}

fn all_events() -> BTreeSet<String> {
    ChannelEvent::ALL.iter().map(ToString::to_string).collect()
}

/// What a diff shows of a channel.
#[derive(PartialEq, Serialize)]
pub(crate) struct Summary<'a> {
    pub(crate) origin: &'a str,
    pub(crate) format: &'a str,
    pub(crate) signed: bool,
    pub(crate) events: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) url_env: Option<&'a String>,
}

impl ChannelTable {
    pub(crate) fn check(&self) -> Result<(), ValidationError> {
        if self.url.is_some() {
            let reason = "is a secret; put it in an environment variable, and name that in `url_env`";
            return Err(ValidationError::new("url", reason));
        }
        if parse_events(&self.events)?.is_empty() {
            return Err(ValidationError::new("events", "must not be empty"));
        }
        self.format.as_deref().map(parse_format).transpose()?;
        if self.url_env.is_none() && (self.secret_env.is_some() || self.format.is_some()) {
            return Err(ValidationError::new(
                "url_env",
                "is required with `secret_env` or `format`",
            ));
        }
        let is_variable = |name: &str| {
            !name.starts_with("whsec_") && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        };
        for (field, name) in [("url_env", &self.url_env), ("secret_env", &self.secret_env)] {
            if !name.as_deref().is_none_or(is_variable) {
                return Err(ValidationError::new(
                    field,
                    "must be the name of an environment variable, not its value",
                ));
            }
        }
        Ok(())
    }
}
