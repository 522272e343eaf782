//! The kill switch at one scope.

use decision::{DurationNs, HaltMode, Timestamp};

/// The first of two people has asked for the release: the second has an hour.
pub const RELEASE_ASKED_KEPT: DurationNs = DurationNs::from_secs(3600);
/// Changes of a halt that its row keeps.
pub const HALT_HISTORY_MAX: usize = 32;

decision::stored! {
    /// The kill switch at one scope, engaged or released.
    pub struct Halt {
        0 engaged: bool,
        /// The first engagement's; later ones join the history.
        1 reason: String,
        2 incident_id: String,
        3 by: String,
        4 at: Timestamp,
        /// The halt epoch of the newest change.
        5 epoch: u64,
        /// The newest `HALT_HISTORY_MAX` changes; the audit log has all.
        6 history: Vec<HaltChange>,
        7 mode: HaltMode,
        /// When a drain ends by itself.
        8 until: Option<Timestamp>,
        /// Its release needs two people.
        9 two_person: bool,
        /// The first of the two.
        10 release_requested: Option<PendingRelease>,
        /// A drain was engaged as well: below a pause it goes on.
        11 drains: bool,
        /// The cluster-wide role that engaged it, also where a tenant had: only such a role releases it.
        12 provider: Option<String>,
    }
}

impl Halt {
    /// Whether it stood already when the change of this epoch was made.
    pub fn stood_before(&self, epoch: u64) -> bool {
        let mut earlier = self
            .history
            .iter()
            .rev()
            .skip_while(|change| change.epoch >= epoch);
        earlier.next().is_some_and(|change| change.engaged)
    }
}

impl PendingRelease {
    /// Says whether another person asked first, and not too long ago.
    pub fn is_answered_by(&self, name: &str, now: Timestamp) -> bool {
        now < self.at.plus(RELEASE_ASKED_KEPT) && !person(&self.by).eq_ignore_ascii_case(person(name))
    }
}

/// Who it is, whatever role the certificate gives: two certificates of one person are one.
pub(crate) fn person(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

decision::stored! {
    pub struct PendingRelease {
        0 by: String,
        1 at: Timestamp,
    }

    pub struct HaltChange {
        0 engaged: bool,
        1 reason: String,
        2 by: String,
        3 at: Timestamp,
        4 epoch: u64,
        5 incident_id: String,
    }
}
