//! An in-memory state machine, and the commands that several tests send to it.
//!
//! A batch is the list of commands in one Raft log entry. It names the version under which it was
//! proposed.

use std::collections::BTreeMap;

use haltgate_audit::Entry;
use haltgate_decision::Timestamp;
use haltgate_state_machine::command::{Init, Principal, RecordMembership};
use haltgate_state_machine::row::{Fault, Key, Read as _, Row};
use haltgate_state_machine::version::OLDEST;
use haltgate_state_machine::{ApplyInput, Batch, Change, Command, Guard, Overlay, Position, Reply, apply};

/// The Raft IDs of the cluster's members.
pub(crate) const MEMBERS: [u64; 3] = [3, 5, 8];

/// An in-memory state machine and its audit log.
#[derive(Default)]
pub(crate) struct World {
    pub(crate) rows: BTreeMap<Key, Row>,
    pub(crate) entries: Vec<Entry>,
    pub(crate) index: u64,
}

impl World {
    /// Returns a cluster that was initialized with the oldest supported version.
    pub(crate) fn initialized() -> Self {
        let mut world = Self::default();
        world.send(OLDEST, vec![init()]).unwrap();
        world
    }

    pub(crate) fn send(&mut self, version: u32, commands: Vec<Command>) -> Result<Vec<Reply>, Fault> {
        self.send_with_nodes(version, commands, Vec::new())
    }

    /// Applies one batch and returns its replies. `authenticated_by_node` names the node that
    /// authenticated each command, in the same order as `commands`.
    pub(crate) fn send_with_nodes(
        &mut self,
        version: u32,
        commands: Vec<Command>,
        authenticated_by_node: Vec<Option<String>>,
    ) -> Result<Vec<Reply>, Fault> {
        self.index += 1;
        let context = ApplyInput {
            at: Position {
                term: 1,
                index: self.index,
            },
            members: &MEMBERS,
            entries: &self.entries.as_slice(),
        };
        let batch = Batch {
            proposed: Timestamp::from_nanos(self.index),
            seed: u128::from(self.index).to_be_bytes(),
            version,
            commands,
            authenticated_by_node,
        };
        let mut overlay = Overlay::over(&self.rows);
        let applied = apply(&mut overlay, context, &batch)?;
        for change in overlay.into_changes() {
            match change {
                Change::Put(key, row) => drop(self.rows.insert(key, row)),
                Change::Delete(key) => drop(self.rows.remove(&key)),
            }
        }
        self.entries.extend(applied.entries);
        Ok(applied.replies)
    }

    pub(crate) fn version(&self) -> u32 {
        self.rows.cluster().unwrap().unwrap().version
    }
}

pub(crate) fn root() -> Principal {
    Principal {
        name: "cluster/admin/root".into(),
        organization: None,
        agents: Vec::new(),
        credential: None,
        certificate_keys: None,
        proxy: None,
        attribution: None,
        issuer: None,
    }
}

pub(crate) fn init() -> Command {
    Command::Init(Init {
        chain_id: "chain".into(),
        by: root(),
        default_guard: Guard::default(),
        allow_unbudgeted_organizations: false,
    })
}

/// Returns a simple command that creates one audit entry. The tests use it as an arbitrary command.
pub(crate) fn membership_change(change: &str) -> Command {
    Command::RecordMembership(RecordMembership {
        by: root(),
        change: change.into(),
    })
}
