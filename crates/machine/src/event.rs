//! What others may watch: pushed after the write that made it true.

use decision::{ApprovalId, HaltMode, NanoUsd, SessionId};

use crate::scope::Scope;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A hold was settled by its agent.
    Settled {
        /// What was reported beyond what the guard lets one call go.
        uncharged: NanoUsd,
    },
    /// A hold was settled by time or by the session's end.
    HoldExpired,
    Tripped {
        session: SessionId,
    },
    /// An operator closed its circuit again.
    CircuitReset {
        session: SessionId,
    },
    Engaged {
        scope: Scope,
        mode: HaltMode,
        epoch: u64,
    },
    Released {
        scope: Scope,
        epoch: u64,
    },
    /// Other halts may stop some sessions now: their agent got another parent guard, or entered a tree that is stopped.
    GuardsMoved,
    /// An approval was opened, shown, decided, or is over.
    Approval {
        session: SessionId,
        id: ApprovalId,
    },
    SessionOpened,
    SessionClosed {
        session: SessionId,
    },
}

impl Event {
    /// Says whether streams wait for it. That is seldom, beside what is decided all the time: there may be thousands of
    /// them, and each one wakes.
    pub fn is_followed(&self) -> bool {
        match self {
            Self::Tripped { .. }
            | Self::CircuitReset { .. }
            | Self::GuardsMoved
            | Self::Engaged { .. }
            | Self::Released { .. }
            | Self::Approval { .. }
            | Self::SessionClosed { .. } => true,
            Self::Settled { .. } | Self::HoldExpired | Self::SessionOpened => false,
        }
    }
}
