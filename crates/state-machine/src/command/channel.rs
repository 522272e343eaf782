//! The changes to a [stored channel](crate::row::channel).

use std::collections::BTreeSet;
use std::fmt;

use crate::row::channel::{ChannelEvent, ChannelId, Destination, StoredChannel};
use crate::row::refusal::{InvalidError, NotFoundError, Refusal};

haltgate_decision::stored! {
    /// A change to a channel. Its text is written to the audit log.
    pub enum ChannelAction {
        /// Creates or changes the channel.
        0 Set {
            /// The new receiver, or `None` to keep it.
            0 destination: Option<Destination>,
            /// The new events. An empty set keeps them, or selects all for a new channel.
            1 events: BTreeSet<ChannelEvent>,
        },
        /// Deletes the channel.
        1 Delete,
    }
}

impl ChannelAction {
    /// Returns the channel after the change, or `None` if it is deleted.
    ///
    /// # Errors
    /// Fails if the destination is invalid, or if the change needs an existing channel.
    pub fn apply_to(
        &self,
        id: &ChannelId,
        old: Option<&StoredChannel>,
    ) -> Result<Option<StoredChannel>, Refusal> {
        let existing = || old.ok_or_else(|| NotFoundError::Channel(id.to_string()));
        let Self::Set { destination, events } = self else {
            existing()?;
            return Ok(None);
        };
        Ok(Some(StoredChannel {
            id: id.clone(),
            destination: match destination {
                Some(destination) if destination.is_valid() => destination.clone(),
                Some(_) => return Err(InvalidError::ChannelDestination.into()),
                None => existing()?.destination.clone(),
            },
            events: match old {
                _ if !events.is_empty() => events.clone(),
                Some(old) => old.events.clone(),
                None => ChannelEvent::ALL.iter().copied().collect(),
            },
        }))
    }
}

impl fmt::Display for ChannelAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Set { destination, events } = self else {
            return f.write_str("delete");
        };
        f.write_str("set")?;
        if let Some(destination) = destination {
            write!(
                f,
                " origin {} format {}",
                destination.origin(),
                destination.format
            )?;
            if destination.signing_secret.is_some() {
                f.write_str(" signed")?;
            }
        }
        events.iter().try_for_each(|event| write!(f, " event {event}"))
    }
}
