pub(crate) mod codec;
pub(crate) mod log_cache;
pub(crate) mod log_store;
pub(crate) mod log_writer;
pub(crate) mod state_machine;
pub(crate) mod type_config;
