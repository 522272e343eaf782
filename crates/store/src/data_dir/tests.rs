use openraft::impls::leader_id_adv::LeaderId;

use super::{DataDir, FsDataDir};
use crate::data_dir::memory::MemoryNode;
use crate::raft::type_config::{LogId, StoredMembership};
use crate::snapshot::{SnapshotData, SnapshotInfo};

fn finished_snapshot(data_dir: &dyn DataDir, index: u64) -> SnapshotData {
    let applied = Some(LogId {
        leader_id: LeaderId { term: 1, node_id: 1 },
        index,
    });
    let (cluster_id, membership) = (String::new(), StoredMembership::default());
    let info = SnapshotInfo {
        cluster_id,
        applied,
        membership,
        chunks: 0,
        bytes: 0,
        sha256: [0; 32],
    };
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
