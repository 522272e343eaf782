//! Limits and circuit breakers that stop a runaway session.
//!
//! Each session has a circuit breaker. When it *trips*, it stays open, and every call is denied
//! with `circuit_open` until an operator resets it. The modules here detect the conditions that
//! deny a call or trip the breaker:
//!
//! - [`session_limits`] has the timeout, the rate limit and the call count limits.
//! - [`loops`] detects loops from tool calls and their results. It is enabled by default.
//! - [`settings_and_detectors`] has the combined settings and the optional detectors for streaks
//!   and error rates.
//!
//! The state machine stores the detectors' state with each session, so all of that state is bounded
//! in size. It passes their results to [`decide`](crate::decide()) as [`Facts`](crate::Facts).

pub mod loops;
pub mod session_limits;
pub mod settings_and_detectors;
