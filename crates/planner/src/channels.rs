//! Compares the channels of a file with those of a cluster.
//!
//! A file names the environment variables that contain a channel's secrets, and a cluster never
//! returns them. Only the cluster can therefore tell whether a channel differs. Before planning,
//! the caller sends a dry run for each [`unresolved`] channel.

use std::collections::BTreeMap;

use haltgate_conversions::admin::channel::parse_id;
use haltgate_decision::BudgetName;
use haltgate_protocol::ValidationError;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_state_machine::GuardScope;
use haltgate_state_machine::row::channel::ChannelId;

pub use crate::channel_table::Channel;
use crate::channel_table::{ChannelTable, Channels, Summary};
use crate::state::{State, field_path, invalid, invalid_at};

/// Validates the channel tables of a scope.
pub(crate) fn parse(
    scope: &GuardScope,
    tables: BTreeMap<String, ChannelTable>,
) -> Result<Channels, ValidationError> {
    if !tables.is_empty() && !matches!(scope, GuardScope::Default | GuardScope::Organization(..)) {
        return Err(invalid(scope, "channels", "move them to the organization"));
    }
    let mut channels = Channels::new();
    for (name, table) in tables {
        let path = field_path(scope, &format!("channels.{name}"));
        table.check().map_err(|error| error.nested_in(&path))?;
        let id = ChannelId {
            organization: scope.organization().cloned(),
            owner: scope.owner(),
            name: BudgetName::parse(&name)
                .map_err(|_| invalid_at(path, "the name must be 1 to 64 characters from [A-Za-z0-9._-]"))?,
        };
        channels.insert(
            name,
            Channel {
                id,
                table,
                message: admin::Channel::default(),
                write: None,
            },
        );
    }
    Ok(channels)
}

/// Adds the channels that a cluster has listed to its state.
///
/// # Errors
/// Fails if an ID is invalid.
pub fn add_listed(mut state: State, listed: Vec<admin::Channel>) -> Result<State, ValidationError> {
    for message in listed {
        let id = parse_id(&message.id)?;
        let events = message.events.iter().cloned().collect();
        let table = ChannelTable {
            url: None,
            url_env: None,
            secret_env: None,
            format: None,
            events,
        };
        let channels = &mut state.entry(scope_of(&id)).or_default().channels;
        channels.insert(
            id.name.to_string(),
            Channel {
                id,
                table,
                message,
                write: None,
            },
        );
    }
    Ok(state)
}

fn scope_of(id: &ChannelId) -> GuardScope {
    id.organization
        .clone()
        .map_or(GuardScope::Default, |organization| {
            GuardScope::Organization(organization, id.owner)
        })
}

/// Returns the declared channels that may differ from the cluster's.
pub fn unresolved<'a>(declared: &'a mut State, current: &State) -> Vec<&'a mut Channel> {
    let mut found = Vec::new();
    for (scope, settings) in declared {
        for (name, channel) in &mut settings.channels {
            match current.get(scope).and_then(|old| old.channels.get(name)) {
                Some(old) if old.table == channel.table => channel.clone_from(old),
                _ => found.push(channel),
            }
        }
    }
    found
}

impl Channel {
    /// Returns the path of the channel's table in the file.
    pub fn path(&self) -> String {
        field_path(&scope_of(&self.id), &format!("channels.{}", self.id.name))
    }

    /// Returns the request for the declared settings. `variable` reads the environment.
    ///
    /// # Errors
    /// Fails if a variable is missing or empty.
    pub fn request(
        &self,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<admin::ChannelsSetRequest, ValidationError> {
        let read = |name: &Option<String>| {
            let Some(name) = name else {
                return Ok(String::new());
            };
            let value = variable(name)
                .map(|value| value.trim().to_owned())
                .filter(|value| !value.is_empty());
            value
                .ok_or_else(|| invalid_at(self.path(), format!("the environment variable {name} is not set")))
        };
        Ok(admin::ChannelsSetRequest {
            channel: self.id.to_string(),
            url: read(&self.table.url_env)?,
            signing_secret: read(&self.table.secret_env)?,
            format: self.table.format.clone().unwrap_or_default(),
            events: self.table.events.iter().cloned().collect(),
            ..Default::default()
        })
    }

    /// Records the result of a dry run of `request`.
    pub fn resolve(&mut self, request: admin::ChannelsSetRequest, response: admin::ChannelsSetResponse) {
        self.message = response.channel.unwrap_or_default();
        self.write = response.changed.then(|| Box::new(request));
    }

    pub(crate) fn summary(&self) -> Summary<'_> {
        Summary {
            origin: &self.message.origin,
            format: &self.message.format,
            signed: self.message.signed,
            events: &self.message.events,
            // This makes a change visible even if only a secret differs.
            url_env: self.table.url_env.as_ref().filter(|_| self.write.is_some()),
        }
    }
}
