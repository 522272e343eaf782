//! The text format of an entry's `detail` field.
//!
//! The format depends on the entry's kind. [`Detail`] writes it with `Display` and reads it with
//! [`Detail::parse`]. The text is hashed, so changing it requires a new state machine version.
//!
//! A halt is an engaged kill switch, which stops the agents in its scope. A guard is a set of
//! limits and policy rules. A hold is the budget that is reserved for an allowed call, and a
//! settlement replaces it with the actual cost. A meter is a limit on cost, tokens or calls per
//! calendar period. The tests at the end of this file show the text of most formats.

use std::fmt;
use std::str::FromStr;

use haltgate_decision::{Digest, HaltMode, Limit, NanoUsd};

use crate::chain::ChainHead;
use crate::crypto::keyring::KeyChange;
use crate::entry::{Entry, Kind};
use crate::error::Error;

/// The parsed form of [`Entry::detail`].
///
/// Scopes, accounts and guards use the same syntax as the CLI. An incident ID is free text from the
/// operator, so it always comes last.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Detail {
    /// The entry has no detail.
    Empty,
    /// A halt was engaged.
    Engaged {
        /// The scope of the halt.
        scope: String,
        /// The requested mode.
        mode: HaltMode,
        /// A stricter mode that was already engaged and remains in effect.
        stricter_mode: Option<HaltMode>,
        /// The halt epoch, which counts the changes to the kill switch, after this change.
        epoch: u64,
        /// The operator's incident ID, or empty.
        incident_id: String,
    },
    /// The first of two users requested the release of a halt.
    ReleaseRequested {
        /// The scope of the halt.
        scope: String,
        /// The operator's incident ID, or empty.
        incident_id: String,
    },
    /// A halt was released or expired.
    HaltLifted {
        /// The scope of the halt.
        scope: String,
        /// The halt epoch after the change.
        epoch: u64,
        /// The operator's incident ID, or empty.
        incident_id: String,
    },
    /// The budget that was reserved for a call (its hold) was replaced with the actual cost.
    Settled {
        /// The amount that was reserved.
        held: NanoUsd,
        /// The amount that was charged.
        charged: NanoUsd,
        /// Whether the call succeeded.
        success: bool,
        /// The part of the reported cost that was not charged, or zero.
        uncharged: NanoUsd,
        /// The amount by which the budget was overdrawn, or zero.
        overdraft: NanoUsd,
    },
    /// A hold was closed because it expired or its session ended.
    Expired {
        /// The amount that was reserved.
        held: NanoUsd,
        /// The amount that was charged.
        charged: NanoUsd,
    },
    /// A session was opened.
    SessionOpened {
        /// The named guard that the session requested, or empty.
        guard: String,
        /// Whether several agent runs share the session.
        shared_session: bool,
        /// The name that the agent chose for its run, or empty.
        session_key: String,
    },
    /// The limit of an account after a budget change.
    AccountLimit {
        /// The account.
        account: String,
        /// The current limit.
        limit: Limit,
    },
    /// A guard was written.
    GuardVersion {
        /// The scope of the guard.
        guard: String,
        /// The version of the guard.
        version: u64,
    },
    /// A signing key was registered or rotated.
    Key(KeyChange),
    /// A state machine version was activated.
    Activated {
        /// The new version.
        version: u32,
        /// The Raft IDs of the members that reported support for it.
        members: Vec<u64>,
    },
    /// This chain was restored from a backup of another chain.
    Restored {
        /// The head of the original chain at the time of the backup.
        head: ChainHead,
        /// The digest of the backup.
        backup: Digest,
    },
    /// Sessions were loaded for a benchmark. The value is their number.
    SessionsLoaded(usize),
    /// Unstructured text from a user or a node.
    Text(String),
}

impl fmt::Display for Detail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Empty => Ok(()),
            Self::Engaged {
                scope,
                mode,
                stricter_mode,
                epoch,
                incident_id,
            } => {
                write!(f, "{scope} {mode}")?;
                if let Some(stricter_mode) = stricter_mode {
                    write!(f, " (stays {stricter_mode})")?;
                }
                write!(f, " epoch {epoch}{}", IncidentId(incident_id))
            }
            Self::ReleaseRequested { scope, incident_id } => write!(f, "{scope}{}", IncidentId(incident_id)),
            Self::HaltLifted {
                scope,
                epoch,
                incident_id,
            } => write!(f, "{scope} epoch {epoch}{}", IncidentId(incident_id)),
            Self::Settled {
                held,
                charged,
                success,
                uncharged,
                overdraft,
            } => {
                write!(f, "held {held} charged {charged} success {success}")?;
                if *uncharged > NanoUsd::ZERO {
                    write!(f, " uncharged {uncharged}")?;
                }
                if *overdraft > NanoUsd::ZERO {
                    write!(f, " overdraft {overdraft}")?;
                }
                Ok(())
            }
            Self::Expired { held, charged } => write!(f, "held {held} charged {charged}"),
            Self::SessionOpened {
                guard,
                shared_session,
                session_key,
            } => {
                let parts = [
                    (!guard.is_empty()).then(|| format!("guard {guard}")),
                    shared_session.then(|| "shared_session".to_owned()),
                    (!session_key.is_empty()).then(|| format!("session_key {session_key}")),
                ];
                f.write_str(&Vec::from_iter(parts.into_iter().flatten()).join(" "))
            }
            Self::AccountLimit { account, limit } => write!(f, "{account} {limit}"),
            Self::GuardVersion { guard, version } => write!(f, "{guard} version {version}"),
            Self::Key(change) => change.fmt(f),
            Self::Activated { version, members } => {
                let members: Vec<_> = members.iter().map(u64::to_string).collect();
                write!(f, "version {version} members {}", members.join(","))
            }
            Self::Restored { head, backup } => {
                let (chain, entry, hash) = (&head.chain_id, head.sequence, Digest::new(head.hash));
                write!(f, "restored {chain} entry {entry} head {hash} backup {backup}")
            }
            Self::SessionsLoaded(sessions) => write!(f, "{sessions} sessions"),
            Self::Text(text) => f.write_str(text),
        }
    }
}

/// Formats the optional incident ID at the end of a halt's detail.
struct IncidentId<'t>(&'t str);

impl fmt::Display for IncidentId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            "" => Ok(()),
            incident_id => write!(f, " incident_id {incident_id}"),
        }
    }
}

impl Detail {
    /// Parses an entry's detail.
    ///
    /// # Errors
    /// Fails if the text does not have the format for the entry's kind.
    pub fn from_entry(entry: &Entry) -> Result<Self, Error> {
        Self::parse(entry.kind, &entry.detail)
    }

    /// Parses the detail of an entry of the given kind.
    ///
    /// # Errors
    /// Fails if the text does not have the format for that kind.
    pub fn parse(kind: Kind, text: &str) -> Result<Self, Error> {
        if matches!(kind, Kind::KeyRegistered | Kind::KeyRotated) {
            return KeyChange::parse(text).map(Self::Key);
        }
        Self::try_parse(kind, text).ok_or(Error::DetailMalformed { kind })
    }

    fn try_parse(kind: Kind, text: &str) -> Option<Self> {
        let mut words = Words(text);
        let detail = match kind {
            Kind::AccessDenied
            | Kind::MembershipChanged
            | Kind::ApprovalDecided
            | Kind::ApprovalVoted
            | Kind::KeyRetired
            | Kind::AuditPruned
            | Kind::LegalHoldPlaced
            | Kind::LegalHoldReleased
            | Kind::LatchReset
            | Kind::CallReconciled
            | Kind::IdentityRevoked
            | Kind::IdentityReinstated
            | Kind::ReinstateRequested
            | Kind::CredentialIssued
            | Kind::CredentialRevoked
            | Kind::TokenIssued
            | Kind::TokenRevoked
            | Kind::ConsoleSignedIn
            | Kind::AuthoritiesSet
            | Kind::LabelsCleared
            | Kind::ArgumentsViewed
            | Kind::ArgumentsErased
            | Kind::ConsoleEnded
            | Kind::BudgetAlert
            | Kind::DetectorReport
            | Kind::CheckInChanged
            | Kind::PeriodClosed
            | Kind::Allocation => Self::Text(words.rest()),
            // A `#`, as in `org/acme#daily`, means that the limit belongs to a meter and not to an
            // account.
            Kind::BudgetSet if text.contains('#') => Self::Text(words.rest()),
            // The text is the run's open session, if the operator named another session of the run.
            Kind::SessionPaused | Kind::SessionUnpaused | Kind::CircuitReset
                if text.starts_with("session/") =>
            {
                Self::Text(words.next()?.to_owned())
            }
            Kind::HaltEngaged => {
                let (scope, mode) = (words.next()?.to_owned(), HaltMode::from_name(words.next()?)?);
                let stricter_mode = match words.consume("(stays") {
                    Some(()) => Some(HaltMode::from_name(words.next()?.strip_suffix(')')?)?),
                    None => None,
                };
                Self::Engaged {
                    scope,
                    mode,
                    stricter_mode,
                    epoch: words.value("epoch")?,
                    incident_id: words.incident_id()?,
                }
            }
            Kind::ReleaseRequested => Self::ReleaseRequested {
                scope: words.next()?.to_owned(),
                incident_id: words.incident_id()?,
            },
            Kind::HaltReleased | Kind::HaltExpired => Self::HaltLifted {
                scope: words.next()?.to_owned(),
                epoch: words.value("epoch")?,
                incident_id: words.incident_id()?,
            },
            Kind::Settlement => Self::Settled {
                held: words.value("held")?,
                charged: words.value("charged")?,
                success: words.value("success")?,
                uncharged: words.value_or("uncharged", NanoUsd::ZERO)?,
                overdraft: words.value_or("overdraft", NanoUsd::ZERO)?,
            },
            Kind::HoldExpired => Self::Expired {
                held: words.value("held")?,
                charged: words.value("charged")?,
            },
            Kind::BudgetSet | Kind::BudgetGranted | Kind::Adjustment => Self::AccountLimit {
                account: words.next()?.to_owned(),
                limit: match words.next()? {
                    "unlimited" => Limit::Unlimited,
                    "suspended" => Limit::Suspended,
                    amount => Limit::Amount(amount.parse().ok()?),
                },
            },
            Kind::GuardPut | Kind::GuardDeleted | Kind::GuardRecorded | Kind::LimitsSet => {
                Self::GuardVersion {
                    guard: words.next()?.to_owned(),
                    version: words.value("version")?,
                }
            }
            Kind::VersionActivated => {
                let version = words.value("version")?;
                let ids: String = words.value("members")?;
                let members = ids.split(',').map(|id| id.parse().ok()).collect::<Option<_>>()?;
                Self::Activated { version, members }
            }
            Kind::SessionRegistered if !text.is_empty() => Self::SessionOpened {
                guard: words.value_or("guard", String::new())?,
                shared_session: words.consume("shared_session").is_some(),
                session_key: words.value_or("session_key", String::new())?,
            },
            Kind::Genesis if !text.is_empty() => Self::Restored {
                head: ChainHead {
                    chain_id: words.value("restored")?,
                    sequence: words.value("entry")?,
                    hash: *Digest::from_hex(&words.value::<String>("head")?)?.as_bytes(),
                },
                backup: Digest::from_hex(&words.value::<String>("backup")?)?,
            },
            Kind::Fixture => {
                let sessions = words.next()?.parse().ok()?;
                words.consume("sessions")?;
                Self::SessionsLoaded(sessions)
            }
            _ => Self::Empty,
        };
        // Reject any text that is left over.
        words.0.is_empty().then_some(detail)
    }
}

/// A cursor over the space-separated words that remain to be parsed.
struct Words<'t>(&'t str);

impl<'t> Words<'t> {
    fn next(&mut self) -> Option<&'t str> {
        let (word, rest) = self.0.split_once(' ').unwrap_or((self.0, ""));
        self.0 = rest;
        (!word.is_empty()).then_some(word)
    }

    fn rest(&mut self) -> String {
        std::mem::take(&mut self.0).to_owned()
    }

    /// Consumes the next word if it equals `word`.
    fn consume(&mut self, word: &str) -> Option<()> {
        let mut ahead = Words(self.0);
        (ahead.next()? == word).then(|| self.0 = ahead.0)
    }

    /// Parses a `name value` pair.
    fn value<T: FromStr>(&mut self, name: &str) -> Option<T> {
        self.consume(name)?;
        self.next()?.parse().ok()
    }

    /// Parses an optional `name value` pair, and returns `default` if it is absent.
    fn value_or<T: FromStr>(&mut self, name: &str, default: T) -> Option<T> {
        if Words(self.0).next() == Some(name) {
            self.value(name)
        } else {
            Some(default)
        }
    }

    fn incident_id(&mut self) -> Option<String> {
        if !self.0.is_empty() {
            self.consume("incident_id")?;
        }
        Some(self.rest())
    }
}

#[cfg(test)]
mod tests {
    use haltgate_decision::{HaltMode, Limit, NanoUsd};

    use super::Detail;
    use crate::crypto::keyring::KeyChange;
    use crate::entry::Kind;

    #[test]
    fn details_round_trip_through_their_expected_text() {
        let scope = || "org/acme".to_owned();
        let amount = NanoUsd::new(1_500_000_000);
        let cases = [
            (Kind::Verdict, Detail::Empty, ""),
            (
                Kind::HaltEngaged,
                Detail::Engaged {
                    scope: scope(),
                    mode: HaltMode::Drain,
                    stricter_mode: Some(HaltMode::Halt),
                    epoch: 7,
                    incident_id: "INC 4 epoch".to_owned(),
                },
                "org/acme drain (stays halt) epoch 7 incident_id INC 4 epoch",
            ),
            (
                Kind::HaltEngaged,
                Detail::Engaged {
                    scope: "global".to_owned(),
                    mode: HaltMode::Pause,
                    stricter_mode: None,
                    epoch: 1,
                    incident_id: String::new(),
                },
                "global pause epoch 1",
            ),
            (
                Kind::ReleaseRequested,
                Detail::ReleaseRequested {
                    scope: scope(),
                    incident_id: "T".to_owned(),
                },
                "org/acme incident_id T",
            ),
            (
                Kind::HaltReleased,
                Detail::HaltLifted {
                    scope: scope(),
                    epoch: 8,
                    incident_id: String::new(),
                },
                "org/acme epoch 8",
            ),
            (
                Kind::Settlement,
                Detail::Settled {
                    held: amount,
                    charged: amount,
                    success: false,
                    uncharged: NanoUsd::ZERO,
                    overdraft: NanoUsd::new(1),
                },
                "held 1.50 charged 1.50 success false overdraft 0.000000001",
            ),
            (
                Kind::HoldExpired,
                Detail::Expired {
                    held: amount,
                    charged: NanoUsd::ZERO,
                },
                "held 1.50 charged 0.00",
            ),
            (
                Kind::SessionRegistered,
                Detail::SessionOpened {
                    guard: "research".to_owned(),
                    shared_session: false,
                    session_key: "shared_session".to_owned(),
                },
                "guard research session_key shared_session",
            ),
            (Kind::SessionRegistered, Detail::Empty, ""),
            (
                Kind::BudgetSet,
                Detail::AccountLimit {
                    account: scope(),
                    limit: Limit::Suspended,
                },
                "org/acme suspended",
            ),
            (
                Kind::Adjustment,
                Detail::AccountLimit {
                    account: scope(),
                    limit: Limit::Amount(amount),
                },
                "org/acme 1.50",
            ),
            (
                Kind::GuardPut,
                Detail::GuardVersion {
                    guard: "default".to_owned(),
                    version: 2,
                },
                "default version 2",
            ),
            (
                Kind::KeyRegistered,
                Detail::Key(KeyChange::register([1; 32], "n1")),
                "public=AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE= node=n1",
            ),
            (Kind::Fixture, Detail::SessionsLoaded(3), "3 sessions"),
            (
                Kind::VersionActivated,
                Detail::Activated {
                    version: 4,
                    members: vec![7, 11],
                },
                "version 4 members 7,11",
            ),
            (
                Kind::AccessDenied,
                Detail::Text("session/x: no".to_owned()),
                "session/x: no",
            ),
        ];
        for (kind, detail, text) in cases {
            assert_eq!(detail.to_string(), text, "{kind}");
            assert_eq!(Detail::parse(kind, text), Ok(detail), "{kind}");
        }
    }

    #[test]
    fn wrong_format_and_trailing_text_are_rejected() {
        for (kind, text) in [
            (Kind::Verdict, "held 1.00"),
            (Kind::HoldExpired, "held 1.00 charged 1.00 more"),
            (Kind::HaltEngaged, "global stop epoch 1"),
            (Kind::HaltReleased, "global epoch 1 because"),
            (Kind::GuardPut, "default version two"),
        ] {
            assert!(Detail::parse(kind, text).is_err(), "{kind} {text}");
        }
    }
}
