pub(crate) mod log_time;
pub(crate) mod peer_clocks;
pub(crate) mod source;
