//! The operations of the state machine: one handler for each command, grouped by subject. These
//! modules never use each other. Logic that several handlers share belongs in the `step` module.

pub(crate) mod api_key;
pub(crate) mod audit_log;
pub(crate) mod budget;
pub(crate) mod channel;
pub(crate) mod cluster;
pub(crate) mod decide_approval;
pub(crate) mod detector;
pub(crate) mod fire_timers;
pub(crate) mod issuer;
pub(crate) mod kill_switch;
pub(crate) mod login;
pub(crate) mod open_call;
pub(crate) mod post_exec;
pub(crate) mod pre_exec;
pub(crate) mod put_guard;
pub(crate) mod recorded_arguments;
pub(crate) mod redeem_ticket;
pub(crate) mod register_session;
pub(crate) mod session;
pub(crate) mod set_revocation;
pub(crate) mod sign_in;
