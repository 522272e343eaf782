//! The state of the kill switch at one scope (section 13 of the specification).
//!
//! A halt's mode determines whether it denies calls, makes them wait (pause), or only
//! refuses new sessions (drain). Every change increments a cluster-wide counter, the halt epoch.

use haltgate_decision::identity::user_name;
use haltgate_decision::{DurationNs, HaltMode, Timestamp};

use crate::owner::Owner;

/// The time within which a second user must confirm a release under the two-person rule.
pub const SECOND_APPROVAL_TIMEOUT: DurationNs = DurationNs::from_secs(3600);
/// The number of changes that are retained in a halt's history.
pub const HALT_HISTORY_MAX: usize = 32;
/// The incident ID of a *suspension*, which is a halt that `haltgate apply` engages and releases.
pub const SUSPENSION_INCIDENT: &str = "haltgate-apply";

haltgate_decision::stored! {
    /// The halts of one scope. Each [`Owner`] has a separate halt, so that neither changes the
    /// other's by engaging the scope. They share a row, because every call reads both.
    #[derive(Default)]
    pub struct Halts {
        /// At most one halt for each owner, the cluster's first.
        0 all: Vec<Halt>,
    }

    /// One owner's kill switch at one scope, which is called a halt while it is engaged. It remains
    /// after a release, for its history and epoch.
    pub struct Halt {
        /// Whether the halt is in effect.
        0 engaged: bool,
        /// The reason given when the halt was first engaged. Later reasons are only in `history`.
        1 reason: String,
        /// The incident ID of the first engagement.
        2 incident_id: String,
        /// The identity that first engaged the halt.
        3 by: String,
        /// The log time of the first engagement.
        4 at: Timestamp,
        /// The halt epoch of the latest change.
        5 epoch: u64,
        /// The latest [`HALT_HISTORY_MAX`] changes. The audit log has all of them.
        6 history: Vec<HaltChange>,
        /// The strictest mode that has been engaged.
        7 mode: HaltMode,
        /// The log time at which a drain expires.
        8 until: Option<Timestamp>,
        /// Whether a release requires two users.
        9 two_person: bool,
        /// The first user's release request.
        10 release_requested: Option<FirstRequest>,
        /// Whether the halt has been engaged in drain mode, even if `mode` is now stricter.
        11 drains: bool,
        /// The party that engaged the halt.
        12 owner: Owner,
        /// The strictest mode that a detector has engaged, which determines the scope's integrity.
        13 detector_mode: Option<HaltMode>,
    }
}

impl Halts {
    /// Returns the halts that are in effect, the cluster's first.
    pub fn engaged(&self) -> impl Iterator<Item = &Halt> {
        self.all.iter().filter(|halt| halt.engaged)
    }

    /// Returns whether either owner's halt is in effect.
    pub fn is_engaged(&self) -> bool {
        self.engaged().next().is_some()
    }

    /// Returns an owner's halt if it is in effect.
    pub fn engaged_by(&self, owner: Owner) -> Option<&Halt> {
        self.engaged().find(|halt| halt.owner == owner)
    }

    /// Returns whose halt a release applies to if it names no owner. It is the other party's only
    /// if the caller's has never halted the scope, so that a repeated release cannot lift both.
    pub fn default_owner(&self, caller: Owner) -> Owner {
        match self.all.as_slice() {
            [only] => only.owner,
            _ => caller,
        }
    }

    /// Returns the strictest mode that a detector has engaged.
    pub(crate) fn detector_mode(&self) -> Option<HaltMode> {
        self.engaged().filter_map(|halt| halt.detector_mode).max()
    }
}

impl Halt {
    /// Returns whether every engagement since the last release was a suspension by `owner`.
    pub fn is_only_suspended_by(&self, owner: Owner) -> bool {
        let mut engagements = self.history.iter().rev().take_while(|change| change.engaged);
        // A full history may have lost another engagement.
        engagements.clone().count() < HALT_HISTORY_MAX
            && self.detector_mode.is_none()
            && self.owner == owner
            && engagements.all(|change| change.incident_id == SUSPENSION_INCIDENT)
    }

    /// Returns whether the halt was already engaged before the change with this epoch.
    pub fn was_engaged_before(&self, epoch: u64) -> bool {
        let previous = self.history.iter().rfind(|change| change.epoch < epoch);
        previous.is_some_and(|change| change.engaged)
    }
}

impl FirstRequest {
    /// Returns whether `name` can confirm this release. That requires a different user than the
    /// requester, and a request that has not expired. Certificates and service keys with the same
    /// user name count as one user.
    pub fn is_confirmed_by(&self, name: &str, now: Timestamp) -> bool {
        now < self.at.plus(SECOND_APPROVAL_TIMEOUT)
            && !user_name(&self.by).eq_ignore_ascii_case(user_name(name))
    }
}

haltgate_decision::stored! {
    /// The first of two requests under the two-person rule.
    pub struct FirstRequest {
        /// The identity that made the request.
        0 by: String,
        /// The log time of the request.
        1 at: Timestamp,
    }

    /// One engagement or release in a halt's history.
    pub struct HaltChange {
        /// Whether the halt was engaged after this change.
        0 engaged: bool,
        /// The reason that was given.
        1 reason: String,
        /// The identity that made the change, or an empty string if a drain expired.
        2 by: String,
        /// The log time of the change.
        3 at: Timestamp,
        /// The halt epoch of the change.
        4 epoch: u64,
        /// The incident ID that was given.
        5 incident_id: String,
    }
}
