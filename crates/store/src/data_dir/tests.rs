//! Tests that the file system and in-memory data directories behave in the same way.

use super::{DataDir, FsDataDir};
use crate::data_dir::memory::MemoryNode;
use crate::format::codec;
use crate::format::snapshot_file::{SnapshotData, SnapshotInfo};
use crate::format::type_config::StoredMembership;

fn finished_snapshot(data_dir: &dyn DataDir, index: u64) -> SnapshotData {
    let applied = Some(codec::log_id(1, 1, index));
    let info = SnapshotInfo::empty(String::new(), applied, StoredMembership::default());
    data_dir.new_snapshot().unwrap().finish(info).unwrap()
}

/// A snapshot build can finish after a newer snapshot has been installed.
#[test]
fn newest_snapshot_is_current_regardless_of_commit_order() {
    let index_of = |data: &SnapshotData| data.info().applied.map(|id| id.index);
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let directory = FsDataDir::open(dir, 1 << 20, None).unwrap();
    let node = MemoryNode::new(1);
    let data_dirs: [&dyn DataDir; 2] = [&directory, &node];
    for data_dir in data_dirs {
        let snapshots = [5, 3, 7, 6].map(|index| finished_snapshot(data_dir, index));
        for (data, expected) in snapshots.into_iter().zip([5, 5, 7, 7]) {
            let current = data_dir.commit_snapshot(&data).unwrap();
            assert_eq!(index_of(&current), Some(expected));
            assert_eq!(data_dir.snapshot().as_ref().and_then(index_of), Some(expected));
        }
    }
    assert_eq!(std::fs::read_dir(dir.join("snapshot")).unwrap().count(), 1);
    drop(directory);
    let reopened = FsDataDir::open(dir, 1 << 20, None).unwrap();
    assert_eq!(reopened.snapshot().as_ref().and_then(index_of), Some(7));
}
