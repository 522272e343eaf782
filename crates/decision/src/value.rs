pub mod digest;
pub mod id;
pub mod money;
pub mod pattern;
pub mod period;
pub mod time;
