//! The write path, which turns a command into a committed log entry and returns the reply.
//!
//! `submit` routes a command to the leader, through `forward_queue` and `forward_stream` if the
//! leader is another node. On the leader, the command waits in a bounded `queue` until `batcher`
//! combines it with other commands into one log entry.

pub(crate) mod batcher;
pub(crate) mod encoded_command;
pub(crate) mod forward_queue;
pub(crate) mod forward_stream;
pub(crate) mod queue;
pub(crate) mod submit;
pub(crate) mod trace;
