//! Integration tests of the rules, the policies and the value types.

#![expect(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod external_vectors;
mod loop_detectors;
mod params;
mod policy;
mod policy_expressions;
mod properties;
mod reference_docs;
mod rules;
mod session_limits;
mod sp1_vectors;
mod test_data;
mod value_types;
mod wildcard_patterns;
