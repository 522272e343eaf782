//! Room on the nodes' disks: where too little is left, writing stops before a disk is full, and leadership goes to a
//! node that has room.
//!
//! Every node minds its own disk and says in Hello what it has room for. What a majority has room for decides for all:
//! one full node does not stop the others, and nobody fills the disks that a quorum needs.

use std::time::Duration;

use machine::Command;
use store::{DiskPressure, DiskSpace};
use wire::proto::haltgate::peer::v1 as peer;

use crate::error::Unavailable;
use crate::node::Node;
use crate::proposal::batcher::Priority;

/// How often the own disk is looked at: at full load some megabytes are written meanwhile.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// What is written, by who must be able to write it when little room is left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteClass {
    Calls,
    /// What the cluster does by itself: it waits as long as it must.
    Upkeep,
    Orders,
}

impl WriteClass {
    pub fn of(command: &Command, urgency: Priority) -> Self {
        match command {
            Command::Due | Command::Seal(_) | Command::RecordHeartbeats(_) => Self::Upkeep,
            _ if urgency == Priority::Urgent => Self::Orders,
            _ => Self::Calls,
        }
    }

    fn fits(self, disk_pressure: DiskPressure) -> bool {
        match disk_pressure {
            DiskPressure::Everything => true,
            DiskPressure::NoCalls => self != Self::Calls,
            DiskPressure::AdminOnly => self == Self::Orders,
        }
    }
}

/// Minds this node's disk.
pub(crate) async fn watch(node: Node) {
    // In a simulation there is nothing to mind.
    while node.is_running() && node.room().has_an_end() {
        let room = node.room().clone();
        room.look();
        // Writing the file that keeps some back may take a while; where it fails, there is less in need.
        let _done = tokio::task::spawn_blocking(move || room.create_reserve()).await;
        let status = node.status();
        let voters = status.members.iter().filter(|member| member.voter);
        let said: Vec<Option<DiskPressure>> = voters.map(|voter| node.room_of(voter.raft_id)).collect();
        node.standing().majority_has_room_for(of_majority(&said));
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

impl Node {
    /// This node's disk.
    pub fn disk_space(&self) -> DiskSpace {
        self.room().space()
    }

    /// Why agents' calls are refused for want of room; none where they are not.
    pub fn lacks_room(&self) -> Option<String> {
        self.check_room(WriteClass::Calls).err()
    }

    /// Refuses what this node's disk, or those that a quorum needs, have no room for.
    pub(crate) fn has_room_for(&self, writes: WriteClass) -> Result<(), Unavailable> {
        self.check_room(writes).map_err(Unavailable::Storage)
    }

    fn check_room(&self, writes: WriteClass) -> Result<(), String> {
        let space = self.disk_space();
        if !writes.fits(space.disk_pressure) {
            let mib = |bytes: u64| bytes >> 20;
            return Err(format!(
                "the disk has {} MiB free of {}, calls need {}",
                mib(space.free_bytes),
                mib(space.total_bytes),
                mib(space.wanted_bytes)
            ));
        }
        match self.standing().majority_room() {
            Some(disk_pressure) if !writes.fits(disk_pressure) => {
                Err("the disks of too many nodes have too little room".to_owned())
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Whether others can do what this node's disk has no room for: it should not lead.
    pub(crate) fn has_less_space_than_quorum(&self) -> bool {
        let majority = self.standing().majority_room();
        majority.is_some_and(|majority| majority < self.disk_space().disk_pressure)
    }

    /// Whether this node may leave the log's entries to the others: they have room, and this one has none to spare.
    pub(crate) fn leaves_entries_to_others(&self) -> bool {
        self.disk_space().disk_pressure == DiskPressure::AdminOnly
            && self.standing().majority_room() == Some(DiskPressure::Everything)
    }

    /// What a node has room for; none where nothing was heard from it lately.
    pub(crate) fn room_of(&self, raft_id: u64) -> Option<DiskPressure> {
        match raft_id == self.raft_id() {
            true => Some(self.disk_space().disk_pressure),
            false => self.standing().room_of(raft_id),
        }
    }
}

/// As it is told between nodes.
pub(crate) fn to_wire(disk_pressure: DiskPressure) -> peer::DiskPressure {
    match disk_pressure {
        DiskPressure::Everything => peer::DiskPressure::Unspecified,
        DiskPressure::NoCalls => peer::DiskPressure::NoCalls,
        DiskPressure::AdminOnly => peer::DiskPressure::AdminOnly,
    }
}

/// What another node says. One that says nothing of it knows nothing of it.
pub(crate) fn from_wire(disk_pressure: peer::DiskPressure) -> DiskPressure {
    match disk_pressure {
        peer::DiskPressure::Unspecified => DiskPressure::Everything,
        peer::DiskPressure::NoCalls => DiskPressure::NoCalls,
        peer::DiskPressure::AdminOnly => DiskPressure::AdminOnly,
    }
}

/// What a majority of the voters has room for; none where no majority says anything, which is another trouble.
fn of_majority(said: &[Option<DiskPressure>]) -> Option<DiskPressure> {
    let mut heard: Vec<DiskPressure> = said.iter().copied().flatten().collect();
    heard.sort();
    // The last of the best that make a majority.
    heard.get(said.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use store::DiskPressure::{self, Everything, NoCalls, AdminOnly};

    use super::of_majority;

    #[test]
    fn one_full_disk_stops_nobody_and_two_of_three_stop_calls() {
        type Said<'s> = &'s [Option<DiskPressure>];
        let rows: &[(Said<'_>, Option<DiskPressure>)] = &[
            (&[Some(Everything)], Some(Everything)),
            (
                &[Some(AdminOnly), Some(Everything), Some(Everything)],
                Some(Everything),
            ),
            (
                &[Some(AdminOnly), Some(Everything), Some(NoCalls)],
                Some(NoCalls),
            ),
            (&[Some(AdminOnly), Some(Everything), None], Some(AdminOnly)),
            (&[Some(Everything), Some(Everything), None], Some(Everything)),
            (&[Some(Everything), None, None], None),
            (&[Some(NoCalls), Some(Everything)], Some(NoCalls)),
            (&[], None),
        ];
        for (said, expected) in rows {
            assert_eq!(of_majority(said), *expected, "{said:?}");
        }
    }
}
