//! Controls the wall clock and the disk syncs of a running node.
//!
//! Each node loads the library in `preload.c` through `LD_PRELOAD`. The library intercepts the
//! clock and sync functions and reads its settings from a control file, which this module writes.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use super::run_command;

/// A 64-bit value in the control file. The order of the variants is the layout of the file, and
/// must match `preload.c`. The last two values are counters that the library increments. The others
/// are settings, for which 0 means normal behavior.
#[derive(Debug, Clone, Copy)]
pub enum Control {
    /// The offset of the wall clock, in milliseconds.
    AheadMs,
    /// The rate at which the wall clock drifts, in percent.
    DriftPercent,
    /// The Unix time at which the drift started, in milliseconds.
    DriftSinceMs,
    /// The delay before each sync, in milliseconds.
    SyncDelayMs,
    /// If nonzero, every sync fails with `EIO`.
    SyncFails,
    /// The number of times that the node has read a skewed clock.
    SkewedClockReads,
    /// The number of syncs that were delayed or failed.
    AffectedSyncs,
}

impl Control {
    #[expect(clippy::as_conversions, reason = "converts the variant to its discriminant")]
    fn offset(self) -> u64 {
        self as u64 * 8
    }
}

/// The control file of one host.
#[derive(Debug)]
pub struct Controls {
    file: File,
    /// The environment variables that make a process load the library and use this file.
    pub environment: [String; 2],
}

/// Compiles the preloaded library into `dir`.
pub fn compile(dir: &Path) {
    let source = dir.join("preload.c");
    std::fs::write(&source, include_str!("preload.c")).expect("the file should be writable");
    let (library, source) = (library(dir), source.display());
    run_command(&format!(
        "gcc -O2 -shared -fPIC -o {} {source}",
        library.display()
    ));
}

/// Returns a wrapper command that runs a process with its wall clock `seconds` ahead.
pub fn clock_ahead_wrapper(dir: &Path, seconds: i64) -> [String; 3] {
    if !library(dir).exists() {
        compile(dir);
    }
    [
        "env".to_owned(),
        format!("LD_PRELOAD={}", library(dir).display()),
        format!("CHAOS_AHEAD_S={seconds}"),
    ]
}

fn library(dir: &Path) -> PathBuf {
    dir.join("preload.so")
}

impl Controls {
    /// Creates the control file of a node in `dir`.
    pub fn new(dir: &Path, node: usize) -> Self {
        let path = dir.join(format!("controls-{}", node + 1));
        let file = File::create_new(&path).expect("the control file should be created");
        file.set_len(Control::AffectedSyncs.offset() + 8)
            .expect("the control file should be resized");
        let environment = [
            format!("LD_PRELOAD={}", library(dir).display()),
            format!("CHAOS_CONTROL_FILE={}", path.display()),
        ];
        Self { file, environment }
    }

    /// Writes a value. The node sees it immediately.
    pub fn set(&self, control: Control, value: i64) {
        let written = self.file.write_all_at(&value.to_ne_bytes(), control.offset());
        written.expect("the control file should be writable");
    }

    /// Reads a value.
    pub fn get(&self, control: Control) -> i64 {
        let mut bytes = [0; 8];
        self.file
            .read_exact_at(&mut bytes, control.offset())
            .expect("the control file should be readable");
        i64::from_ne_bytes(bytes)
    }
}
