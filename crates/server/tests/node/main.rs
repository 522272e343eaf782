//! Integration tests that run a single node in process and call it over its real network ports.
//!
//! The `fixture` module starts the node, and each of the other modules covers one topic.

mod admin_api;
mod approval_binding;
mod at_most_once;
mod audit_search;
mod audit_signatures;
mod availability;
mod budgets;
mod certificate_expiry_and_revocation;
mod connection_limit;
mod console;
mod console_benchmark;
mod console_escaping;
mod console_pages;
mod defaults;
mod disk_pressure;
mod event_streams;
mod fixture;
mod grpc_api;
mod guard_inheritance;
mod guards;
mod http_api;
mod large_arguments;
mod model_calls;
mod model_prices;
mod multiplex;
mod notification_channels;
mod oidc;
mod outcome_reports;
mod presets;
mod recorded_arguments;
mod relayed_calls;
mod resource_limits;
mod revoked_credentials;
mod rule_explanations;
mod run_limits;
mod rust_client;
mod secret_params;
mod stopped_runs;
mod stored_channels;
mod tenant_isolation;
mod usage;
mod verdict_cost;
