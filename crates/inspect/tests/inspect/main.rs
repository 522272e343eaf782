//! Integration tests of the inspectors and of redaction.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod external_vectors;
mod inspector_helpers;
mod machine_facts;
mod redact;
mod reference_docs;
mod shell_parser;
mod signals;
#[path = "../../../decision/tests/decision/test_data.rs"]
mod test_data;
