//! Metrics, spans and totals. They contain counts, names and reasons, and never a prompt, a
//! response or a key.

pub mod metrics;
pub mod spans;
pub mod totals;
