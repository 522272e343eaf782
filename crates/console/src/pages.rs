//! The console's pages, with one module for each.
//!
//! A GET handler calls RPCs and renders the result. A POST handler performs the action and then
//! renders the same page with a notice.

pub(crate) mod account;
pub(crate) mod agents;
pub(crate) mod answers;
pub(crate) mod api_keys;
pub(crate) mod approval_detail;
pub(crate) mod approvals;
pub(crate) mod audit;
pub(crate) mod audit_entry;
pub(crate) mod budget_detail;
pub(crate) mod budgets;
pub(crate) mod cluster;
pub(crate) mod guard_editor;
pub(crate) mod guards;
pub(crate) mod kill_switch;
pub(crate) mod login_request;
pub(crate) mod open_calls;
pub(crate) mod overview;
pub(crate) mod session_detail;
pub(crate) mod sessions;
pub(crate) mod sign_in;
pub(crate) mod spend;
