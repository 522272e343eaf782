//! A node's wall clock and its syncs, moved from outside while it runs. The other half is `levers.c`.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use super::system;

/// Words of the file, each at its place. All are 0 on a sound host.
#[derive(Debug, Clone, Copy)]
pub enum Lever {
    AheadMs,
    DriftPercent,
    DriftSinceMs,
    SyncDelayMs,
    SyncFails,
    /// Counted by the node: how often it read a wrong time.
    WrongTimes,
    /// The same of syncs that were slow, or failed.
    WrongSyncs,
}

impl Lever {
    #[expect(clippy::as_conversions, reason = "the number of a variant")]
    fn offset(self) -> u64 {
        self as u64 * 8
    }
}

/// Those of one host.
#[derive(Debug)]
pub struct Levers {
    file: File,
    /// Variables under which a process obeys them.
    pub environment: [String; 2],
}

pub fn compile(dir: &Path) {
    let source = dir.join("levers.c");
    std::fs::write(&source, include_str!("preload.c")).expect("a file");
    let (library, source) = (library(dir), source.display());
    system(&format!(
        "gcc -O2 -shared -fPIC -o {} {source}",
        library.display()
    ));
}

/// The command under which a process finds its wall clock so many seconds ahead.
pub fn ahead(dir: &Path, seconds: i64) -> [String; 3] {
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
    dir.join("levers.so")
}

impl Levers {
    pub fn new(dir: &Path, node: usize) -> Self {
        let path = dir.join(format!("levers-{}", node + 1));
        let file = File::create_new(&path).expect("a file");
        file.set_len(Lever::WrongSyncs.offset() + 8).expect("its words");
        let environment = [
            format!("LD_PRELOAD={}", library(dir).display()),
            format!("CHAOS_LEVERS={}", path.display()),
        ];
        Self { file, environment }
    }

    pub fn set(&self, lever: Lever, value: i64) {
        let written = self.file.write_all_at(&value.to_ne_bytes(), lever.offset());
        written.expect("a word");
    }

    pub fn get(&self, lever: Lever) -> i64 {
        let mut word = [0; 8];
        self.file
            .read_exact_at(&mut word, lever.offset())
            .expect("a word");
        i64::from_ne_bytes(word)
    }
}
