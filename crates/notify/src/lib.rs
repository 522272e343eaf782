//! Sends notifications about approval requests, budget alerts, circuit breakers and the kill switch
//! to webhooks, Slack and local commands (docs/how-to/send-notifications.md).
//!
//! The audit log already records these events, so it serves as the outbox. The leader reads the log
//! and delivers the entries that match each channel's filters. The cluster stores a cursor for each
//! channel, and a new leader resumes from it. Delivery is therefore at least once. A notification
//! has the same ID on every attempt, which lets receivers discard duplicates.
//!
//! A channel is one destination together with its filters. It is either in the node's configuration
//! or [stored](haltgate_state_machine::row::channel) in the cluster. Every audit entry has a
//! sequence number, and a channel's cursor is the number up to which it has handled all entries.
//!
//! The filters, text and delivery of notifications belong here. SSRF protection belongs in
//! `http-client`, and the endpoint for Slack's buttons in `server`.

#![deny(missing_docs)]

mod channel;
mod config;
mod error;
mod event_log;
mod http;
mod message;
mod network;
mod notification;
mod notifier;
mod retry_queue;
mod secret_file;
mod slack;
mod transport;

pub use crate::channel::{Channel, DeliveryFailure};
pub use crate::config::{ChannelConfig, Decide, InvalidChannelError, Slack, Transport, Webhook};
pub use crate::error::ChannelError;
pub use crate::network::Network;
pub use crate::notifier::Notifier;
pub use crate::slack::ButtonAction;
