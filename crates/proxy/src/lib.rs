//! A proxy that applies budgets, policies and the kill switch to requests for LLM providers.

#![deny(missing_docs)]

pub mod api;
