//! Integration tests of the rules, the policies, the inspectors and the value types.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod external_vectors;
mod inspect;
mod inspector_helpers;
mod loop_detectors;
mod params;
mod policy;
mod policy_expressions;
mod properties;
mod reference_docs;
mod rules;
mod session_limits;
mod shell_parser;
mod sp1_vectors;
mod value_types;
mod wildcard_patterns;
