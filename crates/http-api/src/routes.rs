//! The handlers of the agent API, with one module for each resource.
//!
//! The doc comments on the handlers and on the request and response types become the descriptions
//! in the OpenAPI document, so they are written for API users.

pub(crate) mod approvals;
pub(crate) mod budgets;
pub(crate) mod calls;
pub(crate) mod events;
pub(crate) mod outcomes;
pub(crate) mod sessions;
pub(crate) mod tickets;
