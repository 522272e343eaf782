//! One module for each API, which reads its requests and its responses.

pub(crate) mod chat_completions;
pub(crate) mod converse;
pub(crate) mod embeddings;
pub(crate) mod generate_content;
pub(crate) mod media;
pub(crate) mod messages;
pub(crate) mod responses;
