//! Builds, receives and installs snapshots. `format::snapshot_file` defines their contents.

mod build;
mod install;
pub(crate) mod log_growth;
mod manager;

pub use build::SnapshotBuilder;
pub(crate) use build::build;
#[cfg(feature = "testing")]
pub use install::InstallStage;
pub(crate) use install::{install, load, records};
pub use manager::{SnapshotReceiver, Snapshots};
