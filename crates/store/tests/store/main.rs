//! Integration tests of the store's public API, on RocksDB and on the in-memory backend.
//!
//! The modules with a `path` attribute are the state machine's random command generator, which
//! `random` reuses.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a panic in a test helper fails the test"
)]

mod archive;
mod backup;
mod contract;
mod damage;
mod directory;
mod fixture;
mod format_compat;
#[path = "../../../machine/tests/properties/generator.rs"]
mod generator;
mod kill;
#[path = "../../../machine/tests/properties/log.rs"]
mod log;
#[path = "../../../machine/tests/properties/lookup.rs"]
mod lookup;
mod measure;
#[path = "../../../machine/tests/properties/names.rs"]
mod names;
mod power;
mod random;
mod replay;
#[path = "../../../machine/tests/properties/seed.rs"]
mod seed;
mod snapshots;
#[path = "../../../machine/tests/properties/step.rs"]
mod step;
