//! The store as `cluster` uses it, over RocksDB and over its twin in memory.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "helpers of tests fail as tests do"
)]

mod archive;
mod backup;
// One generator of commands for the machine's properties and for the stores.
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
