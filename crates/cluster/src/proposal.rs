pub(crate) mod batcher;
pub(crate) mod forward_queue;
pub(crate) mod queue;
pub(crate) mod round_robin;
pub(crate) mod submit;
pub(crate) mod trace;
