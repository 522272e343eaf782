//! Integration tests of the validation and conversion of messages, guards and presets.

#![expect(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod admin_messages;
mod agent_messages;
mod confusable_names;
mod guard_conversion;
mod guard_files;
mod guard_settings;
mod presets;
mod request_fingerprints;
mod sp1_differential;
