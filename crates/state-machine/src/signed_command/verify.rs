//! Verifies the signed commands in an exported audit log, without a cluster.
//!
//! For each entry of an admin command, the verifier checks who signed the command and that the
//! entry matches the signed text.
//!
//! A proof is the user's certificate chain followed by signed statements. A trust store lists the
//! certificate authorities (CAs) whose users can sign commands.

use std::collections::{BTreeMap, BTreeSet};

use haltgate_audit::signed_command::{
    AdminCommand, CommandKind, Proof, SignatureError, Statement, TOKEN_SEPARATOR, TrustStore, parse_user,
};
use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::{Digest, Pattern, hex};

use crate::principal::PROBE_ORGANIZATION;
use crate::row::Guard;
use crate::row::level::{matches_user, needs_ownership};

/// Reconstructs the fields of a signed command that its audit entry records. Returns `None` if no
/// signed command produces such an entry.
///
/// The entry's detail must be [valid for its kind](Detail::is_valid_for).
pub(crate) fn from_entry(entry: &Entry) -> Option<AdminCommand> {
    let with_request = |verb| {
        AdminCommand::new(verb)
            .with("request", &entry.request_id)
            .with("reason", &entry.reason)
    };
    // A missing scope matches no signed field.
    let scope = entry.detail.scope().unwrap_or("?");
    let with_session = |verb| with_request(verb).with("session", &entry.session_id);
    Some(match (entry.kind, &entry.detail) {
        (Kind::HaltReleased | Kind::ReleaseRequested, _)
            if is_drill(&entry.operator_id, &entry.organization_id) =>
        {
            return None;
        }
        (Kind::HaltReleased | Kind::ReleaseRequested, _) => {
            with_request(CommandKind::Release).with("scope", scope)
        }
        (kind, Detail::BudgetChanged { budget, change }) => {
            // The kind of the entry is not signed, so it must follow from the text.
            let expected = match change.split(' ').next() {
                Some("adjust") => Kind::Adjustment,
                Some("delete") => Kind::BudgetDeleted,
                _ => Kind::BudgetSet,
            };
            with_request(CommandKind::ChangeBudget)
                .with("budget", budget)
                .with("change", if kind == expected { change } else { "?" })
        }
        (Kind::GuardPut | Kind::GuardDeleted, _) => {
            let guard = entry.guard_body().and_then(Guard::from_body);
            with_request(CommandKind::PutGuards).with(
                "guard",
                guard.map_or("?".to_owned(), |guard| guard_identifier(scope, guard)),
            )
        }
        // This entry stores the decision in `reason`. `shown` is the digest of what the approver
        // reviewed. A rejection only stops a call, so it is never signed.
        (_, Detail::Note { note }) if !matches!(entry.reason.as_str(), "reject" | "revoke") => {
            AdminCommand::new(CommandKind::Decide)
                .with("request", &entry.request_id)
                .with("reason", note)
                .with("approval", &entry.approval_id)
                .with("decision", &entry.reason)
                .with("shown", hex(&entry.info_digest))
        }
        (_, Detail::Remembered { seconds, .. }) => with_request(CommandKind::Decide)
            .with("approval", &entry.approval_id)
            .with("decision", "remember")
            .with("shown", hex(&entry.info_digest))
            .with("seconds", seconds),
        (Kind::CircuitReset, _) => with_session(CommandKind::ResetCircuit),
        (Kind::SessionUnpaused, _) => with_session(CommandKind::Resume),
        (Kind::LabelsCleared, _) => with_session(CommandKind::ClearLabels),
        (_, Detail::Reconciled { outcome }) => with_session(CommandKind::ReconcileCall)
            .with("call_number", entry.call_number)
            .with("outcome", outcome),
        (
            _,
            Detail::ArgumentsErased {
                older_than_seconds, ..
            },
        ) => with_request(CommandKind::EraseArguments)
            .with("scope", scope)
            .with("older_than_seconds", older_than_seconds),
        (Kind::LatchReset, _) => with_request(CommandKind::ResetLatch).with("scope", scope),
        (_, Detail::ApiKeyIssued { holder, .. }) => {
            with_request(CommandKind::IssueKey).with("identity", holder)
        }
        (_, Detail::TokenIssued { holder, access, .. }) => with_request(CommandKind::IssueToken)
            .with_each("name", holder.rsplit(TOKEN_SEPARATOR).next())
            .with("role", parse_user(holder).map_or("?", |(_, role)| role))
            .with("access", access),
        (Kind::IdentityReinstated | Kind::ReinstateRequested, _) => {
            with_request(CommandKind::ReinstateIdentity).with("identity", scope)
        }
        (_, Detail::KeyRetired { key_id }) => with_request(CommandKind::RetireKey).with("key", key_id),
        (_, Detail::Activated { version, .. }) => {
            AdminCommand::new(CommandKind::ActivateVersion).with("version", version)
        }
        // Changes that a node makes on its own are not signed.
        (_, Detail::Membership { change }) if !entry.operator_id.starts_with("node/") => {
            AdminCommand::new(CommandKind::ChangeMembers).with("change", change)
        }
        (Kind::AuthoritiesSet, _) => with_request(CommandKind::SetAuthorities),
        (_, Detail::ChannelChanged { channel, change }) => with_request(CommandKind::ChangeChannel)
            .with("channel", channel)
            .with("change", change),
        (Kind::CheckInChanged, change) => with_request(CommandKind::RequireCheckIn).with("change", change),
        (Kind::PriceTableSet, table) => with_request(CommandKind::SetPriceTable).with("table", table),
        (
            Kind::IssuerSet | Kind::IssuerProposed,
            Detail::Issuer {
                name,
                digest,
                settings,
            },
        ) => {
            // An empty value would be left out, and would then match any signed text.
            let or_unknown = |text: String| if text.is_empty() { "?".to_owned() } else { text };
            with_request(CommandKind::SetIssuer)
                .with("issuer", or_unknown(name.clone()))
                .with("digest", digest)
                .with("settings", or_unknown(settings.join(" ")))
        }
        (Kind::ConsoleSignedIn, _) => AdminCommand::new(CommandKind::OpenConsole),
        _ => return None,
    })
}

/// Returns whether a release belongs to a drill, which is a self-test of the kill switch. A drill
/// releases its own halt without a signature. Drills run in `PROBE_ORGANIZATION`, and no
/// certificate can have an identity in that organization.
pub(super) fn is_drill(name: &str, organization: &str) -> bool {
    organization == PROBE_ORGANIZATION && name.starts_with(&format!("org/{organization}/"))
}

/// Identifies a guard by its scope and digest. The version is left out, because it differs between
/// the command and the stored guard. The same is true of the parent of a deleted guard.
pub(super) fn guard_identifier(scope: impl std::fmt::Display, guard: Guard) -> String {
    let guard = if guard.deleted {
        Guard::deletion(0)
    } else {
        Guard { version: 0, ..guard }
    };
    format!("{scope} {}", guard.digest())
}

/// The reason why an audit entry does not correspond to a valid signed command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SignedCommandError {
    /// The command has no signature, although one was required.
    #[error("the command is not signed, although the cluster required signed commands at that time")]
    Unsigned,
    /// The signed command in the entry cannot be parsed.
    #[error("the signed command is malformed")]
    Malformed,
    /// The entry's detail belongs to another kind of entry.
    #[error("the entry's detail does not match its kind")]
    WrongDetail,
    /// The signature or its certificate chain is invalid.
    #[error("the command's signature is invalid: {0}")]
    InvalidSignature(#[from] SignatureError),
    /// The signature is valid, but does not cover this entry.
    #[error("the signature is for a different command, user or cluster")]
    Mismatch,
    /// The user was not authorized to issue the command.
    #[error("the user's role or organization does not permit the command")]
    NotPermitted,
    /// The signer was revoked earlier in the log.
    #[error("the signer had been revoked before this command was executed")]
    Revoked,
    /// The same signed command appears earlier in the log.
    #[error(
        "the signed command had already been executed: the same command appears earlier in the audit log"
    )]
    Replayed,
}

/// Verifies the admin commands of an audit log. It must receive all entries in order, starting with
/// the first.
#[derive(Debug, Clone, Default)]
pub struct SignedCommandVerifier {
    /// The number of entries whose command was signed by its user.
    pub signed: u64,
    /// The number of entries whose command is unsigned, so that only a node attests to the user's
    /// identity.
    pub unsigned: u64,
    /// The CAs whose users can sign commands, as of the current entry.
    authorities: Option<TrustStore>,
    /// The identities and certificates that are revoked as of the current entry.
    revoked: BTreeSet<String>,
    /// The digests of the signed commands so far, to detect a replay.
    executed: BTreeSet<Digest>,
    /// The owners of each guard as of the current entry, by scope.
    owners: BTreeMap<String, Vec<Pattern>>,
}

impl SignedCommandVerifier {
    /// Verifies the next entry, and tracks the changes to CAs and revocations that it records.
    pub fn push(&mut self, entry: &Entry) -> Result<(), SignedCommandError> {
        // Otherwise, an entry could avoid the checks of its kind by having another kind's detail.
        if !entry.detail.is_valid_for(entry.kind) {
            return Err(SignedCommandError::WrongDetail);
        }
        match (from_entry(entry), &entry.signed_command) {
            (Some(recorded), Some(proof)) => self.check_signed(entry, &recorded, proof)?,
            (Some(recorded), None) => self.check_unsigned(entry, &recorded)?,
            // The genesis entry lists the initial command-signing CAs.
            (None, Some(text)) if entry.kind == Kind::Genesis => {
                let trust_store = AdminCommand::parse(text).and_then(|text| TrustStore::from_command(&text));
                self.authorities = Some(trust_store.ok_or(SignedCommandError::Malformed)?);
            }
            (None, Some(_)) => return Err(SignedCommandError::Mismatch),
            (None, None) => {}
        }
        match (entry.kind, &entry.detail) {
            (Kind::IdentityRevoked, Detail::Identity { revocation_key }) => {
                self.revoked.insert(revocation_key.clone())
            }
            (Kind::IdentityReinstated, Detail::Identity { revocation_key }) => {
                self.revoked.remove(revocation_key)
            }
            _ => false,
        };
        self.track_owners(entry)
    }

    /// Records the owners of a guard, and checks that its author was an operator or an owner.
    fn track_owners(&mut self, entry: &Entry) -> Result<(), SignedCommandError> {
        if !matches!(
            entry.kind,
            Kind::GuardPut | Kind::GuardDeleted | Kind::GuardRecorded
        ) {
            return Ok(());
        }
        let scope = entry.detail.scope().unwrap_or_default();
        let guard = entry.guard_body().and_then(Guard::from_body).unwrap_or_default();
        let earlier = self
            .owners
            .insert(scope.to_owned(), guard.owners)
            .unwrap_or_default();
        match needs_ownership(&entry.operator_id) && !matches_user(&earlier, &entry.operator_id) {
            true => Err(SignedCommandError::NotPermitted),
            false => Ok(()),
        }
    }

    fn check_unsigned(&mut self, entry: &Entry, recorded: &AdminCommand) -> Result<(), SignedCommandError> {
        let requires_signature =
            |trust_store: &TrustStore| trust_store.requires_signature(recorded.kind, &entry.operator_id);
        if recorded.kind == CommandKind::SetAuthorities
            || self.authorities.as_ref().is_some_and(requires_signature)
        {
            return Err(SignedCommandError::Unsigned);
        }
        if self.authorities.is_some() && !is_permitted(entry, recorded) {
            return Err(SignedCommandError::NotPermitted);
        }
        self.unsigned = self.unsigned.saturating_add(1);
        Ok(())
    }

    /// Verifies an entry that has a proof. `recorded` is the command as reconstructed from the
    /// entry.
    fn check_signed(
        &mut self,
        entry: &Entry,
        recorded: &AdminCommand,
        proof: &str,
    ) -> Result<(), SignedCommandError> {
        let proof = Proof::parse(proof).ok_or(SignedCommandError::Malformed)?;
        // The last statement is the command itself. Any earlier ones are the steps of a console
        // login.
        let (statement, _) = proof.signed.last().ok_or(SignedCommandError::Malformed)?;
        // A command that replaces the CAs must be valid under the new ones, and also under the
        // current ones if those require signatures.
        let new_trust_store = TrustStore::from_command(&statement.command);
        let trust_stores = TrustStore::applicable(self.authorities.as_ref(), new_trust_store.as_ref());
        // Each check returns the names under which the signer's certificate can be revoked. Fail if
        // there is no trust store or if any check fails.
        let revocation_keys = trust_stores.map(|store| store.check(&proof)).reduce(Result::and);
        let revocation_keys = revocation_keys.ok_or(SignatureError::Untrusted)??;
        if !matches_entry(entry, recorded, statement) {
            return Err(SignedCommandError::Mismatch);
        }
        if !is_permitted(entry, recorded) {
            return Err(SignedCommandError::NotPermitted);
        }
        let is_revoked = |key: &String| self.revoked.contains(key);
        if revocation_keys.iter().any(is_revoked) || is_revoked(&statement.by) {
            return Err(SignedCommandError::Revoked);
        }
        // A command without a request ID is legitimately recorded again if its reply was lost.
        let digest = Digest::sha256(format!("{statement}{recorded}").as_bytes());
        if !entry.request_id.is_empty() && !self.executed.insert(digest) {
            return Err(SignedCommandError::Replayed);
        }
        self.authorities = new_trust_store.or(self.authorities.take());
        self.signed = self.signed.saturating_add(1);
        Ok(())
    }
}

fn matches_entry(entry: &Entry, recorded: &AdminCommand, signed: &Statement) -> bool {
    let has_all_fields = recorded
        .fields
        .iter()
        .all(|field| signed.command.fields.contains(field));
    let request = signed.command.values("request").next().unwrap_or_default();
    signed.cluster == entry.chain_id
        && signed.by == entry.operator_id
        && signed.command.kind == recorded.kind
        && request == entry.request_id
        && has_all_fields
        && !entry.detail.has_ambiguous_signed_text()
}

fn is_permitted(entry: &Entry, recorded: &AdminCommand) -> bool {
    let organization = parse_user(&entry.operator_id).and_then(|(organization, _)| organization);
    recorded.kind.is_permitted_for(&entry.operator_id)
        && organization.is_none_or(|organization| organization == entry.organization_id)
}
