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
use haltgate_decision::{Digest, Limit, Pattern, hex};

use crate::principal::PROBE_ORGANIZATION;
use crate::row::Guard;
use crate::row::level::{matches_user, needs_ownership};

/// Reconstructs the fields of a signed command that its audit entry records. Returns `None` if no
/// signed command produces such an entry.
///
/// This parses the entries' `detail` strings, whose formats the comments below show. The handlers
/// in `op` and `haltgate_audit::Detail` write those strings, so this function must change together with
/// them.
pub(crate) fn from_entry(entry: &Entry) -> Option<AdminCommand> {
    let with_request = |verb| {
        AdminCommand::new(verb)
            .with("request", &entry.request_id)
            .with("reason", &entry.reason)
    };
    // Returns the word of `detail` at a zero-based index. A missing word matches no signed field.
    let detail_word = |index| entry.detail.split(' ').nth(index).unwrap_or("?");
    let with_account = |verb| with_request(verb).with("account", detail_word(0));
    let with_session = |verb| with_request(verb).with("session", &entry.session_id);
    // These are the account's available amounts before and after the command.
    let (before, after) = (entry.budget_before, entry.budget_after);
    Some(match entry.kind {
        Kind::HaltReleased | Kind::ReleaseRequested
            if is_drill(&entry.operator_id, &entry.organization_id) =>
        {
            return None;
        }
        // The detail starts with "<scope>".
        Kind::HaltReleased | Kind::ReleaseRequested => {
            with_request(CommandKind::Release).with("scope", detail_word(0))
        }
        // The detail is "<account> <limit>" for a budget, "<account>#<meter> ... removed" for a
        // removed meter, and "<account>#<meter> <settings>" for any other change to a meter.
        Kind::BudgetSet => match entry.detail.split_once('#') {
            None => with_account(CommandKind::SetBudget).with("limit", detail_word(1)),
            Some((account, meter)) if meter.ends_with(" removed") => {
                let name = meter.split(' ').next();
                with_request(CommandKind::RemoveMeter)
                    .with("account", account)
                    .with_each("meter", name)
            }
            Some((account, meter)) => with_request(CommandKind::SetMeter)
                .with("account", account)
                .with("meter", meter),
        },
        // For a grant or an adjustment, the detail is "<account> <limit>".
        Kind::BudgetGranted => with_account(CommandKind::Grant).with("amount", after.saturating_sub(before)),
        // The entry of an unlimited account has no balances from which to derive the amount.
        Kind::Adjustment => match Detail::from_entry(entry) {
            Ok(Detail::AccountLimit {
                limit: Limit::Unlimited,
                ..
            }) => with_account(CommandKind::Adjust),
            _ => with_account(CommandKind::Adjust).with("amount", before.saturating_sub(after)),
        },
        // The detail is "<guard account> returned <amount> to <source account> ...".
        Kind::Allocation if detail_word(1) == "returned" => with_account(CommandKind::Return),
        // The detail is "<guard account> allocated <amount> from <source account>". The guard
        // account has the form "org/<organization>/guard/<guard>".
        Kind::Allocation => with_request(CommandKind::Allocate)
            .with("account", detail_word(4))
            .with("amount", detail_word(2))
            .with_each("guard", detail_word(0).rsplit('/').next()),
        // The detail is "<account> <limit> spent <amount>".
        Kind::BudgetDeleted => with_account(CommandKind::DeleteBudget),
        // The detail is "<scope> version <number>".
        Kind::GuardPut | Kind::GuardDeleted => {
            let guard = entry.guard_body().and_then(Guard::from_body);
            with_request(CommandKind::PutGuards).with(
                "guard",
                guard.map_or("?".to_owned(), |guard| guard_identifier(detail_word(0), guard)),
            )
        }
        // This entry stores the decision in `reason` and the approver's note in `detail`. `shown`
        // is the digest of what the approver reviewed. A rejection only stops a call, so it is
        // never signed.
        Kind::ApprovalDecided | Kind::ApprovalVoted
            if !matches!(entry.reason.as_str(), "reject" | "revoke") =>
        {
            AdminCommand::new(CommandKind::Decide)
                .with("request", &entry.request_id)
                .with("reason", &entry.detail)
                .with("approval", &entry.approval_id)
                .with("decision", &entry.reason)
                .with("shown", hex(&entry.info_digest))
        }
        Kind::CircuitReset => with_session(CommandKind::ResetCircuit),
        Kind::SessionUnpaused => with_session(CommandKind::Resume),
        Kind::LabelsCleared => with_session(CommandKind::ClearLabels),
        // The detail is "<outcome>".
        Kind::CallReconciled => with_session(CommandKind::ReconcileCall)
            .with("call_number", entry.call_number)
            .with("outcome", detail_word(0)),
        // The detail is "<scope> older_than_seconds <number>".
        Kind::ArgumentsErased => with_request(CommandKind::EraseArguments)
            .with("scope", detail_word(0))
            .with("older_than_seconds", detail_word(2)),
        // The detail is "<scope>".
        Kind::LatchReset => with_request(CommandKind::ResetLatch).with("scope", detail_word(0)),
        // The detail is "<key ID> for <identity> until <time>".
        Kind::CredentialIssued => with_request(CommandKind::IssueKey).with("identity", detail_word(2)),
        // The detail is "<token ID> for <identity> until <time> <access>".
        Kind::TokenIssued => with_request(CommandKind::IssueToken)
            .with_each("name", detail_word(2).rsplit(TOKEN_SEPARATOR).next())
            .with("role", parse_user(detail_word(2)).map_or("?", |(_, role)| role))
            .with("access", detail_word(5)),
        // The detail is "<identity>".
        Kind::IdentityReinstated | Kind::ReinstateRequested => {
            with_request(CommandKind::ReinstateIdentity).with("identity", detail_word(0))
        }
        // The detail is "<key ID>".
        Kind::KeyRetired => with_request(CommandKind::RetireKey).with("key", detail_word(0)),
        // The detail is "version <number> members <IDs>".
        Kind::VersionActivated => {
            AdminCommand::new(CommandKind::ActivateVersion).with("version", detail_word(1))
        }
        // Changes that a node makes on its own are not signed.
        Kind::MembershipChanged if !entry.operator_id.starts_with("node/") => {
            AdminCommand::new(CommandKind::ChangeMembers).with("change", &entry.detail)
        }
        Kind::AuthoritiesSet => with_request(CommandKind::SetAuthorities),
        Kind::CheckInChanged => with_request(CommandKind::RequireCheckIn).with("change", &entry.detail),
        Kind::ConsoleSignedIn => AdminCommand::new(CommandKind::OpenConsole),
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
/// the command and the stored guard. The same is true of the parent of a deleted guard, and of
/// whether an operator wrote its prices.
pub(super) fn guard_identifier(scope: impl std::fmt::Display, mut guard: Guard) -> String {
    guard.prices.by_operator = false;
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
        match entry.kind {
            Kind::IdentityRevoked => self.revoked.insert(entry.detail.clone()),
            Kind::IdentityReinstated => self.revoked.remove(&entry.detail),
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
        let scope = entry.detail.split(' ').next().unwrap_or_default();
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
}

fn is_permitted(entry: &Entry, recorded: &AdminCommand) -> bool {
    let organization = parse_user(&entry.operator_id).and_then(|(organization, _)| organization);
    recorded.kind.is_permitted_for(&entry.operator_id)
        && organization.is_none_or(|organization| organization == entry.organization_id)
}
