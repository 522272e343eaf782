//! The fields of an audit entry that depend on its kind.
//!
//! Each row of the table below defines one variant of [`Detail`]: its stored number, the kinds that
//! use it, its fields and its text. The JSON form is hashed (section 16.1 of the specification), so
//! changing a name or the order of fields requires a new state machine version. The text is only
//! for people and is never parsed. It can be reworded.

#![expect(
    missing_docs,
    reason = "the comment on each type or variant describes its fields"
)]

mod json_field;

use std::fmt;

use base64ct::{Base64, Encoding as _};
use haltgate_decision::{Digest, HaltMode, NanoUsd, Timestamp};
use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::json_field::{JsonField, unchanged};
use crate::kind::Kind;

/// The size limit for decoding a detail. It equals the limit for a whole entry in an export.
const BYTES_MAX: usize = 4 << 20;

/// Defines [`Detail`] from rows of the form `number Variant for Kinds { fields } => text;`. A field
/// can have a different name in JSON, which follows `as`.
macro_rules! details {
    (|$time:ident| $($(#[$doc:meta])* $number:literal $variant:ident for $($kind:ident)|+ {
        $($(#[$attribute:meta])* $index:literal $field:ident $(as $name:literal)?: $type:ty),* $(,)?
    } => $text:expr;)*) => {
        /// The fields of an [`Entry`](crate::Entry) that depend on its kind.
        ///
        /// Scopes, budgets and guards use the same syntax as the CLI. `Display` writes the text
        /// for people. Its alternate form, `{:#}`, shows expiry times in UTC instead of in
        /// nanoseconds. Read untrusted JSON with [`Detail::from_json`].
        #[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
        #[serde(tag = "type", rename_all = "snake_case")]
        pub enum Detail {
            /// The entry has no detail.
            #[default]
            #[n(0)]
            Empty,
            $($(#[$doc])* #[n($number)] $variant {
                $($(#[$attribute])* #[n($index)] #[serde(with = "JsonField" $(, rename = $name)?)]
                $field: $type,)*
            },)*
        }

        impl Detail {
            /// Returns whether an entry of the given kind can have this detail.
            pub fn is_valid_for(&self, kind: Kind) -> bool {
                match self {
                    Self::Empty => OPTIONAL.contains(&kind) || ![$($(Kind::$kind,)+)*].contains(&kind),
                    $(Self::$variant { .. } => matches!(kind, $(Kind::$kind)|+),)*
                }
            }

            /// Returns the memory that the elements of lists take in addition to their text, which
            /// can be many times their stored size.
            pub fn list_bytes(&self) -> usize {
                match self {
                    Self::Empty => 0,
                    $(Self::$variant { $($field),* } => 0_usize$(.saturating_add($field.list_bytes()))*,)*
                }
            }
        }

        impl fmt::Display for Detail {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let in_utc = f.alternate();
                let $time = |time: &Timestamp| if in_utc { time.utc() } else { time.to_string() };
                match self {
                    Self::Empty => Ok(()),
                    $(Self::$variant { $($field),* } => f.write_str(&$text),)*
                }
            }
        }
    };
}

/// The kinds in the table whose detail can also be empty.
const OPTIONAL: [Kind; 4] = [
    Kind::Genesis,
    Kind::SessionPaused,
    Kind::SessionUnpaused,
    Kind::CircuitReset,
];

details! {
    |time|
    /// A call's hold was replaced with its cost. `uncharged` is the part of the reported cost that
    /// was not charged, and `overdraft` is the amount by which the budget was overdrawn.
    1 Settled for Settlement {
        0 held as "held_nanos": NanoUsd, 1 charged as "charged_nanos": NanoUsd, 2 success: bool,
        3 uncharged as "uncharged_nanos": NanoUsd, 4 overdraft as "overdraft_nanos": NanoUsd,
    } => format!(
        "held {held} charged {charged} success {success}{}{}",
        if_set("uncharged", uncharged), if_set("overdraft", overdraft),
    );
    /// A hold was closed because it expired or its session ended.
    2 Expired for HoldExpired { 0 held as "held_nanos": NanoUsd, 1 charged as "charged_nanos": NanoUsd }
        => format!("held {held} charged {charged}");
    /// A session was opened. It can continue the run of `previous_session`, or be delegated by
    /// `parent_session` until `expires_at`. Each text can be empty.
    3 SessionOpened for SessionRegistered {
        0 guard: String, 1 shared_session: bool, 2 session_key: String, 3 previous_session: String,
        4 parent_session: String, 5 expires_at as "expires_at_ns": Option<Timestamp>,
    } => {
        // The entry's reason already names these sessions.
        let _ = (previous_session, parent_session);
        [
            if_set("guard", guard), flag("shared_session", *shared_session), if_set("session_key", session_key),
            each("until", expires_at.as_ref().map(time)),
        ].concat().trim_start().to_owned()
    };
    /// The operator named an earlier session of a run, so the command applied to this open one.
    4 OpenSession for SessionPaused | SessionUnpaused | CircuitReset { 0 session_id: String }
        => format!("session/{session_id}");
    /// The circuit breaker of an agent or a guard was reset.
    5 LatchReset for LatchReset { 0 scope: String } => scope;
    /// Labels were cleared from a session.
    6 LabelsCleared for LabelsCleared { 0 labels: Vec<LabelCount> } => join(labels, " ");
    /// An operator established the outcome of a call.
    7 Reconciled for CallReconciled { 0 outcome: String } => outcome;
    /// An approver's comment, which can be empty.
    8 Note for ApprovalDecided | ApprovalVoted { 0 note: String } => note;
    /// An approver allowed `caller` to use the subjects in a project for some time.
    60 Remembered for AnswerRemembered { 0 caller: String, 1 project: String, 2 subjects: Vec<String>, 3 seconds: u32 }
        => format!("{} in {project} for {caller} for {seconds} seconds", subjects.join(", "));
    /// A remembered answer was removed.
    61 Forgotten for AnswerForgotten { 0 caller: String, 1 project: String, 2 subject: String }
        => format!("{subject} in {project} for {caller}");

    /// A halt was engaged. `stricter_mode` was already engaged and remains in effect. `epoch` is
    /// the halt epoch after the change. The incident ID can be empty.
    10 Engaged for HaltEngaged {
        0 scope: String, 1 mode: HaltMode, 2 stricter_mode: Option<HaltMode>, 3 epoch: u64, 4 incident_id: String,
    } => format!(
        "{scope} {mode}{} epoch {epoch}{}",
        stricter_mode.map_or(String::new(), |mode| format!(" (stays {mode})")),
        if_set("incident_id", incident_id),
    );
    /// The first of two users requested the release of a halt.
    11 ReleaseRequested for ReleaseRequested { 0 scope: String, 1 incident_id: String }
        => format!("{scope}{}", if_set("incident_id", incident_id));
    /// A halt was released or expired. `still_halted_by` engaged another halt of the same scope,
    /// which remains in effect.
    12 HaltLifted for HaltReleased | HaltExpired {
        0 scope: String, 1 epoch: u64, 2 incident_id: String, 3 still_halted_by: Option<String>,
    } => format!(
        "{scope} epoch {epoch}{}{}",
        if_set("still_halted_by", &still_halted_by.as_deref().unwrap_or_default()),
        if_set("incident_id", incident_id),
    );
    /// A detector sent a report.
    13 DetectorReport for DetectorReport { 0 scope: String, 1 severity: String }
        => format!("{scope} severity {severity}");
    /// A check-in requirement was set or, if there is no period, removed.
    14 CheckIn for CheckInChanged { 0 scope: String, 1 detector: String, 2 period_seconds: Option<u32> }
        => match period_seconds {
            Some(seconds) => format!("{scope} detector {detector} every {seconds}s"),
            None => format!("{scope} detector {detector} removed"),
        };

    /// An operator changed a budget or one of its balances.
    20 BudgetChanged for BudgetSet | BudgetDeleted | Correction { 0 budget: String, 1 change: String }
        => format!("{budget} {change}");
    /// A balance caused an alert or reached the end of its period.
    26 Balance for BudgetAlert | PeriodClosed { 0 balance: Box<BalanceReading> } => balance.to_string();
    /// A report exceeded its hold. `verdict` is the sequence number of the call's verdict.
    25 HighReport for CostAlert {
        0 held as "held_nanos": NanoUsd, 1 charged as "charged_nanos": NanoUsd,
        2 reported as "reported_nanos": NanoUsd, 3 verdict: u64,
    } => format!("held {held} charged {charged} reported {reported} verdict {verdict}");
    /// The guard with the scope `guard` was written.
    27 GuardVersion for GuardPut | GuardDeleted | GuardRecorded | LimitsSet { 0 guard: String, 1 version: u64 }
        => format!("{guard} version {version}");
    /// An operator changed a notification channel.
    29 ChannelChanged for ChannelChanged { 0 channel: String, 1 change: String } => format!("{channel} {change}");

    /// A request was refused. The entry also stands for `repeats` identical failures, and for
    /// `others` different ones that have no entry of their own.
    30 AccessDenied for AccessDenied { 0 message: String, 1 repeats: u64, 2 others: u64 }
        => format!("{message}{}{}", and_more(*repeats, "more like this"), and_more(*others, "other failures"));
    /// An API key was issued.
    31 ApiKeyIssued for CredentialIssued {
        0 id: String, 1 holder: String, 2 expires_at as "expires_at_ns": Timestamp, 3 shared_sessions: bool,
        4 halts_only: bool,
    } => format!(
        "{id} for {holder} until {}{}{}",
        time(expires_at), flag("shared_sessions", *shared_sessions), flag("halts_only", *halts_only)
    );
    /// An API key was revoked.
    33 CredentialRevoked for CredentialRevoked { 0 id: String, 1 holder: String }
        => format!("{id} for {holder}");
    /// The identity or certificate that was revoked or reinstated.
    34 Identity for IdentityRevoked | IdentityReinstated | ReinstateRequested { 0 revocation_key: String }
        => revocation_key;
    /// A console session began. It ends at `expires_at` at the latest.
    35 ConsoleSignedIn for ConsoleSignedIn { 0 id: String, 1 expires_at as "expires_at_ns": Timestamp }
        => format!("{id} until {}", time(expires_at));
    /// Logins of one user ended.
    36 SignedOut for SignedOut { 0 ids: Vec<String>, 1 holder: String }
        => format!("{} of {holder}", ids.join(" "));

    /// The new settings of an issuer or, if it was deleted or lost its roles, the previous ones.
    70 Issuer for IssuerSet | IssuerProposed | IssuerDeleted | IssuerRolesRemoved {
        0 name: String, 1 digest: Digest, 2 settings: Vec<String>,
    } => format!("{name} {} digest {digest}", settings.join(" "));
    /// A person received the login or console link `id`. `subject` is the `sub` claim.
    71 SignedIn for SignedIn { 0 id: String, 1 issuer: String, 2 subject: String, 3 identities: Vec<String> }
        => format!("{id} as {} issuer {issuer} subject {subject}", identities.join(" "));

    /// A user viewed recorded arguments.
    40 ArgumentsViewed for ArgumentsViewed { 0 sessions: Vec<SessionCalls> } => join(sessions, " ");
    /// A policy simulation read the recorded arguments of `records` calls.
    41 ArgumentsSimulated for ArgumentsViewed { 0 scope: String, 1 records: u64 }
        => format!("{scope} records {records}");
    /// Recorded arguments were erased.
    42 ArgumentsErased for ArgumentsErased { 0 scope: String, 1 older_than_seconds: u64 }
        => format!("{scope} older_than_seconds {older_than_seconds}");
    /// The entries `from` to `to`, inclusive, are being deleted from the nodes.
    43 Pruned for AuditPruned { 0 from: u64, 1 to: u64 } => format!("entries {from} to {to}");

    /// A signing key was registered.
    50 KeyRegistered for KeyRegistered { #[cbor(with = "minicbor::bytes")] 0 public_key: [u8; 32], 1 node: String }
        => format!("public={} node={node}", Base64::encode_string(public_key));
    /// A signing key was retired.
    52 KeyRetired for KeyRetired { 0 key_id: String } => key_id;
    /// The cluster's membership changed.
    53 Membership for MembershipChanged { 0 change: String } => change;
    /// A state machine version was activated. `members` has the Raft IDs of the nodes that
    /// reported support for it.
    54 Activated for VersionActivated { 0 version: u32, 1 members: Vec<u64> }
        => format!("version {version} members {}", join(members, ","));
    /// This chain was restored from a backup of the chain `chain_id`. The other fields are the head
    /// of that chain and the digest of the backup.
    55 Restored for Genesis { 0 chain_id: String, 1 head_sequence: u64, 2 head_hash: Digest, 3 backup: Digest }
        => format!("restored {chain_id} entry {head_sequence} head {head_hash} backup {backup}");
    /// A price table was loaded or, if there is no digest, the built-in one was selected.
    56 PriceTableSet for PriceTableSet { 0 digest: Option<Digest>, 1 date as "date_ns": Option<Timestamp> }
        => format!(
            "{}{}",
            digest.map_or("built-in".to_owned(), |digest| digest.to_string()),
            date.map_or(String::new(), |date| format!(" dated {}", date.utc())),
        );
}

impl Detail {
    /// Returns the scope, budget, guard or identity that the event concerns, if there is one.
    pub fn scope(&self) -> Option<&str> {
        match self {
            Self::LatchReset { scope }
            | Self::Engaged { scope, .. }
            | Self::ReleaseRequested { scope, .. }
            | Self::HaltLifted { scope, .. }
            | Self::DetectorReport { scope, .. }
            | Self::CheckIn { scope, .. }
            | Self::ArgumentsSimulated { scope, .. }
            | Self::ArgumentsErased { scope, .. } => Some(scope),
            Self::BudgetChanged { budget, .. } => Some(budget),
            Self::Balance { balance } => Some(&balance.budget),
            Self::ChannelChanged { channel, .. } => Some(channel),
            Self::GuardVersion { guard, .. } => Some(guard),
            Self::Identity { revocation_key } => Some(revocation_key),
            _ => None,
        }
    }

    /// Returns the bytes that are hashed: compact JSON, or nothing for [`Detail::Empty`].
    #[expect(clippy::expect_used, reason = "no field can fail to serialize")]
    pub fn canonical_bytes(&self) -> Vec<u8> {
        match self {
            Self::Empty => Vec::new(),
            _ => serde_json::to_vec(self).expect("a detail should serialize"),
        }
    }

    /// Decodes the result of [`Detail::canonical_bytes`]. Returns `None` for any other encoding.
    pub fn from_canonical_bytes(bytes: &[u8]) -> Option<Self> {
        let detail = match bytes.len() {
            0 => Self::Empty,
            1..=BYTES_MAX => serde_json::from_slice(bytes).ok()?,
            _ => return None,
        };
        (detail.canonical_bytes() == bytes).then_some(detail)
    }

    /// Reads the JSON form. Returns `None` if a field is missing, unknown or not in canonical form.
    pub fn from_json(value: &Value) -> Option<Self> {
        let detail = <Self as Deserialize>::deserialize(value).ok()?;
        (json!(detail) == *value).then_some(detail)
    }
}

/// Defines the structs in details and facts, from rows of the form `Name { fields } => text;`.
macro_rules! parts {
    ($($(#[$doc:meta])* $part:ident {
        $($index:literal $field:ident $(as $name:literal)?: $type:ty),* $(,)?
    } => $text:expr;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
        pub struct $part {
            $(#[n($index)] #[serde(with = "JsonField" $(, rename = $name)?)] pub $field: $type,)*
        }

        impl JsonField for $part {
            unchanged!();

            fn list_bytes(&self) -> usize {
                0_usize$(.saturating_add(self.$field.list_bytes()))*
            }
        }

        impl fmt::Display for $part {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let Self { $($field),* } = self;
                f.write_str(&$text)
            }
        }
    )*};
}

parts! {
    /// A label and the number of times that it was set.
    LabelCount { 0 label: String, 1 count: u32 } => format!("{label}={count}");
    /// Some calls of one session.
    SessionCalls { 0 session_id: String, 1 call_numbers: Vec<u64> }
        => format!("session/{session_id} calls {}", join(call_numbers, ","));
    /// The state of a balance, as decimal numbers in `unit`. `value` is empty for a shared balance,
    /// and `until` is the end of the period.
    BalanceReading {
        0 budget: String, 1 value: String, 2 spent: String, 3 held: String, 4 amount: String, 5 unit: String,
        6 until as "until_ns": Option<Timestamp>,
    } => format!(
        "{budget}{} spent {spent} held {held} of {amount} {unit} {}",
        if_set("for", value),
        until.map_or("in total".to_owned(), |end| format!("until {}", end.utc())),
    );
}

/// Returns a space, the name and the value for each value.
fn each(name: &str, values: impl IntoIterator<Item: fmt::Display>) -> String {
    join(values.into_iter().map(|value| format!(" {name} {value}")), "")
}

/// Formats a value like [`each`], unless it is empty or zero.
fn if_set<T: Default + PartialEq + fmt::Display>(name: &str, value: &T) -> String {
    each(name, (*value != T::default()).then_some(value))
}

fn flag(name: &str, is_set: bool) -> String {
    if is_set { format!(" {name}") } else { String::new() }
}

fn and_more(count: u64, what: &str) -> String {
    flag(&format!("(and {count} {what})"), count > 0)
}

fn join(values: impl IntoIterator<Item: fmt::Display>, separator: &str) -> String {
    Vec::from_iter(values.into_iter().map(|value| value.to_string())).join(separator)
}

#[cfg(test)]
mod tests;
