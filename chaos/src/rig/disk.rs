//! A node's disk: ext4 in a file, which can be filled, and lose its power.

use std::fs::File;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use super::{system, try_system, until};

/// Holds the chain of some hours. What is not written takes no room.
const BYTES: u64 = 2 << 30;

#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    /// Where it is mounted.
    pub root: PathBuf,
}

impl Disk {
    pub fn new(dir: &Path, node: usize) -> Self {
        let root = dir.join(format!("disk-{}", node + 1));
        let image = root.with_extension("ext4");
        std::fs::create_dir(&root).expect("a directory");
        let file = File::create_new(&image).and_then(|file| file.set_len(BYTES));
        file.expect("an image");
        system(&format!(
            "mkfs.ext4 -q -m 0 -N 8192 -E lazy_journal_init {}",
            image.display()
        ));
        let disk = Self { image, root };
        disk.mount();
        disk
    }

    fn mount(&self) {
        let (image, root) = (self.image.display(), self.root.display());
        system(&format!("mount -o loop,noinit_itable {image} {root}"));
    }

    /// The node's data directory.
    pub fn data(&self) -> PathBuf {
        self.root.join("data")
    }

    /// What was not synced is gone: the file system is shut down without writing its journal or any page, and mounted again.
    /// Its node must be dead.
    pub fn lose_power(&self) {
        let (witness, root) = (self.root.join("not-synced"), self.root.display());
        // The kernel writes pages back by itself at times. Then this was no test, and is done again.
        until("a write that is lost", || {
            std::fs::write(&witness, "lost").expect("a file");
            system(&format!("xfs_io -x -c shutdown {root}"));
            until("a disk that nobody uses", || {
                try_system(&format!("umount {root}"))
            });
            self.mount();
            match std::fs::read(&witness).unwrap_or_default().as_slice() {
                b"lost" => Err(format!("it is there: {:?}", std::fs::remove_file(&witness))),
                _ => Ok(()),
            }
        });
    }

    /// Takes all that is free now; says whether nothing is left.
    pub fn fill(&self) -> bool {
        let mut options = File::options();
        let file = options.create(true).append(true).open(self.root.join("filling"));
        let file = file.expect("a file");
        let end = file.metadata().expect("its length").len();
        // It fails for want of room, and keeps what it got.
        let _full = fallocate(&file, FallocateFlags::empty(), end, BYTES);
        statvfs(&self.root).expect("its figures").f_bavail == 0
    }

    pub fn make_room(&self) {
        std::fs::remove_file(self.root.join("filling")).expect("what filled it");
    }
}

/// So that the directory can be removed.
impl Drop for Disk {
    fn drop(&mut self) {
        let _gone_with_the_namespace = try_system(&format!("umount --lazy {}", self.root.display()));
    }
}

/// All files below a directory with their lengths, in the order of their names. Some may go meanwhile.
pub fn files(dir: &Path) -> Vec<(PathBuf, u64)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(about) if about.is_dir() => found.extend(files(&entry.path())),
            Ok(about) => found.push((entry.path(), about.len())),
            Err(_gone) => {}
        }
    }
    found.sort();
    found
}
