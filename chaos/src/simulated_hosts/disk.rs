//! A node's disk: an ext4 image on a loop device, which can be filled up or lose power.

use std::fs::File;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use super::{run_command, try_run_command, wait_for};

/// The size of the sparse image. It is enough for the audit chain of several hours.
const IMAGE_BYTES: u64 = 2 << 30;

/// A mounted disk image.
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    /// The mount point.
    pub root: PathBuf,
}

impl Disk {
    /// Creates, formats and mounts the disk of a node in `dir`.
    pub fn new(dir: &Path, node: usize) -> Self {
        let root = dir.join(format!("disk-{}", node + 1));
        let image = root.with_extension("ext4");
        std::fs::create_dir(&root).expect("the directory should be created");
        let file = File::create_new(&image).and_then(|file| file.set_len(IMAGE_BYTES));
        file.expect("the disk image should be created");
        run_command(&format!(
            "mkfs.ext4 -q -m 0 -N 8192 -E lazy_journal_init {}",
            image.display()
        ));
        let disk = Self { image, root };
        disk.mount();
        disk
    }

    fn mount(&self) {
        let (image, root) = (self.image.display(), self.root.display());
        run_command(&format!("mount -o loop,noinit_itable {image} {root}"));
    }

    /// Returns the node's data directory.
    pub fn data(&self) -> PathBuf {
        self.root.join("data")
    }

    /// Simulates a power loss, which discards all unsynced writes. The node must not be running.
    ///
    /// The file system is shut down without flushing its journal or any page, and is then mounted
    /// again.
    pub fn lose_power(&self) {
        let (marker, root) = (self.root.join("not-synced"), self.root.display());
        // An unsynced marker file must be lost. If the kernel happened to write it back, try again.
        wait_for("an unsynced write to be lost", || {
            std::fs::write(&marker, "lost").expect("the file should be writable");
            run_command(&format!("xfs_io -x -c shutdown {root}"));
            wait_for("the disk to be unmounted", || {
                try_run_command(&format!("umount {root}"))
            });
            self.mount();
            match std::fs::read(&marker).unwrap_or_default().as_slice() {
                b"lost" => Err(format!(
                    "the marker file survived (removing it returned {:?})",
                    std::fs::remove_file(&marker)
                )),
                _ => Ok(()),
            }
        });
    }

    /// Allocates all free space, and returns whether the disk is now full.
    pub fn fill(&self) -> bool {
        let mut options = File::options();
        let file = options.create(true).append(true).open(self.root.join("filling"));
        let file = file.expect("the filler file should open");
        let end = file
            .metadata()
            .expect("the filler file should have metadata")
            .len();
        // The call fails with ENOSPC but keeps the blocks that it has allocated.
        let _full = fallocate(&file, FallocateFlags::empty(), end, IMAGE_BYTES);
        statvfs(&self.root).expect("statvfs should succeed").f_bavail == 0
    }

    /// Releases the space that [`Disk::fill`] allocated.
    pub fn free_space(&self) {
        std::fs::remove_file(self.root.join("filling")).expect("the filler file should be removed");
    }
}

/// Unmounts the disk so that the cluster's directory can be removed.
impl Drop for Disk {
    fn drop(&mut self) {
        let _ignored = try_run_command(&format!("umount --lazy {}", self.root.display()));
    }
}

/// Returns all files under a directory with their sizes, sorted by path. Files that are deleted
/// during the scan are skipped.
pub fn files(dir: &Path) -> Vec<(PathBuf, u64)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => found.extend(files(&entry.path())),
            Ok(metadata) => found.push((entry.path(), metadata.len())),
            Err(_gone) => {}
        }
    }
    found.sort();
    found
}
