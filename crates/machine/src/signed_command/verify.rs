//! Orders as the audit chain has them, checked again without a cluster: who signed, and that the entry says what was signed.

use std::collections::BTreeSet;

use audit::signed_command::{
    AdminCommand, CommandKind, Proof, SignatureError, Statement, TrustStore, person,
};
use audit::{Detail, Entry, Kind};
use decision::{Digest, Limit, hex};

use crate::principal::PROBE_ORGANIZATION;
use crate::row::Guard;

/// What an entry says of the order that made it: some of the order's fields. None where no signed order makes such an entry.
pub(crate) fn told(entry: &Entry) -> Option<AdminCommand> {
    let asked = |verb| {
        AdminCommand::new(verb)
            .with("request", &entry.request_id)
            .with("reason", &entry.reason)
    };
    let word = |place| entry.detail.split(' ').nth(place).unwrap_or("?");
    let of_account = |verb| asked(verb).with("account", word(0));
    let of_session = |verb| asked(verb).with("session", &entry.session_id);
    let (before, after) = (entry.budget_before, entry.budget_after);
    Some(match entry.kind {
        Kind::HaltReleased | Kind::ReleaseRequested if is_drill(&entry.operator_id, &entry.organization_id) => {
            return None;
        }
        Kind::HaltReleased | Kind::ReleaseRequested => asked(CommandKind::Release).with("scope", word(0)),
        Kind::BudgetSet => match entry.detail.split_once('#') {
            None => of_account(CommandKind::SetBudget).with("limit", word(1)),
            Some((account, meter)) if meter.ends_with(" removed") => {
                let name = meter.split(' ').next();
                asked(CommandKind::RemoveMeter)
                    .with("account", account)
                    .with_each("meter", name)
            }
            Some((account, meter)) => asked(CommandKind::SetMeter)
                .with("account", account)
                .with("meter", meter),
        },
        Kind::BudgetGranted => of_account(CommandKind::Grant).with("amount", after.saturating_sub(before)),
        // What is left of an account without a limit does not show it.
        Kind::Adjustment => match Detail::of(entry) {
            Ok(Detail::Limited {
                limit: Limit::Unlimited,
                ..
            }) => of_account(CommandKind::Adjust),
            _ => of_account(CommandKind::Adjust).with("amount", before.saturating_sub(after)),
        },
        Kind::Allocation if word(1) == "returned" => of_account(CommandKind::Return),
        Kind::Allocation => asked(CommandKind::Allocate)
            .with("account", word(4))
            .with("amount", word(2))
            .with_each("guard", word(0).rsplit('/').next()),
        Kind::GuardPut => {
            let guard = entry.guard_body().and_then(Guard::from_body);
            asked(CommandKind::PutGuards).with(
                "guard",
                guard.map_or("?".to_owned(), |guard| named(word(0), guard)),
            )
        }
        Kind::ApprovalDecided if entry.reason != "reject" => AdminCommand::new(CommandKind::Decide)
            .with("request", &entry.request_id)
            .with("reason", &entry.detail)
            .with("approval", &entry.approval_id)
            .with("decision", &entry.reason)
            .with("shown", hex(&entry.info_digest)),
        Kind::CircuitReset => of_session(CommandKind::ResetCircuit),
        Kind::SessionUnpaused => of_session(CommandKind::Resume),
        Kind::LabelsCleared => of_session(CommandKind::ClearLabels),
        Kind::LatchReset => asked(CommandKind::ResetLatch).with("scope", word(0)),
        Kind::CredentialIssued => asked(CommandKind::IssueKey).with("identity", word(2)),
        Kind::IdentityReinstated | Kind::ReinstateRequested => {
            asked(CommandKind::ReinstateIdentity).with("identity", word(0))
        }
        Kind::KeyRetired => asked(CommandKind::RetireKey).with("key", word(0)),
        Kind::VersionActivated => AdminCommand::new(CommandKind::ActivateVersion).with("version", word(1)),
        Kind::MembershipChanged if !entry.operator_id.starts_with("node/") => {
            AdminCommand::new(CommandKind::ChangeMembers).with("change", &entry.detail)
        }
        Kind::AuthoritiesSet => asked(CommandKind::SetAuthorities),
        Kind::ConsoleSignedIn => AdminCommand::new(CommandKind::OpenConsole),
        _ => return None,
    })
}

/// A drill takes back its own halt, in an organization that nobody is of and under a name of that.
pub(super) fn is_drill(name: &str, organization: &str) -> bool {
    organization == PROBE_ORGANIZATION && name.starts_with(&format!("org/{organization}/"))
}

/// The same in the order and in the entry, whose guard has the version that it got.
pub(super) fn named(scope: impl std::fmt::Display, guard: Guard) -> String {
    format!("{scope} {}", Guard { version: 0, ..guard }.digest())
}

/// Why an entry is not what a person ordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SignedCommandError {
    #[error("nobody signed its order, which the cluster demanded then")]
    Unsigned,
    #[error("its order cannot be read")]
    Unreadable,
    #[error("its order does not count: {0}")]
    Unproven(#[from] SignatureError),
    #[error("the order that was signed is another, or another person's, or for another cluster")]
    Another,
    #[error("its order is beyond the role or the organization of who gave it")]
    NotTheirs,
    #[error("who signed its order was revoked before")]
    Revoked,
    #[error("its order was carried out before")]
    Again,
}

/// The orders of a chain, from its first entry on.
#[derive(Debug, Clone, Default)]
pub struct SignedCommandVerifier {
    /// Entries whose order its person signed, and those that stand on a node's word.
    pub signed: u64,
    pub vouched: u64,
    authorities: Option<TrustStore>,
    revoked: BTreeSet<String>,
    carried_out: BTreeSet<Digest>,
}

impl SignedCommandVerifier {
    /// # Errors
    /// No node that follows the rules has made this entry.
    pub fn push(&mut self, entry: &Entry) -> Result<(), SignedCommandError> {
        match (told(entry), &entry.signed_command) {
            (Some(told), Some(proof)) => self.signed(entry, &told, proof)?,
            (Some(told), None) => self.vouched(entry, &told)?,
            (None, Some(first)) if entry.kind == Kind::Genesis => {
                let named = AdminCommand::parse(first).and_then(|order| TrustStore::of(&order));
                self.authorities = Some(named.ok_or(SignedCommandError::Unreadable)?);
            }
            (None, Some(_)) => return Err(SignedCommandError::Another),
            (None, None) => {}
        }
        match entry.kind {
            Kind::IdentityRevoked => self.revoked.insert(entry.detail.clone()),
            Kind::IdentityReinstated => self.revoked.remove(&entry.detail),
            _ => false,
        };
        Ok(())
    }

    fn vouched(&mut self, entry: &Entry, told: &AdminCommand) -> Result<(), SignedCommandError> {
        let demand = |known: &TrustStore| known.demand(told.verb, &entry.operator_id);
        if told.verb == CommandKind::SetAuthorities || self.authorities.as_ref().is_some_and(demand) {
            return Err(SignedCommandError::Unsigned);
        }
        if self.authorities.is_some() && !is_theirs(entry, told) {
            return Err(SignedCommandError::NotTheirs);
        }
        self.vouched = self.vouched.saturating_add(1);
        Ok(())
    }

    fn signed(&mut self, entry: &Entry, told: &AdminCommand, proof: &str) -> Result<(), SignedCommandError> {
        let proof = Proof::parse(proof).ok_or(SignedCommandError::Unreadable)?;
        let (last, _) = proof.signed.last().ok_or(SignedCommandError::Unreadable)?;
        let next = TrustStore::of(&last.order);
        let judges = TrustStore::judges(self.authorities.as_ref(), next.as_ref());
        let marks = judges.map(|judge| judge.check(&proof)).reduce(Result::and);
        let marks = marks.ok_or(SignatureError::Untrusted)??;
        if !is_of(entry, told, last) {
            return Err(SignedCommandError::Another);
        }
        if !is_theirs(entry, told) {
            return Err(SignedCommandError::NotTheirs);
        }
        if marks
            .iter()
            .chain([&last.by])
            .any(|mark| self.revoked.contains(mark))
        {
            return Err(SignedCommandError::Revoked);
        }
        // What has no request id is recorded again where its answer was lost.
        let once = Digest::sha256(format!("{last}{told}").as_bytes());
        if !entry.request_id.is_empty() && !self.carried_out.insert(once) {
            return Err(SignedCommandError::Again);
        }
        self.authorities = next.or(self.authorities.take());
        self.signed = self.signed.saturating_add(1);
        Ok(())
    }
}

fn is_of(entry: &Entry, told: &AdminCommand, signed: &Statement) -> bool {
    let says_it = told
        .fields
        .iter()
        .all(|field| signed.order.fields.contains(field));
    let request = signed.order.values("request").next().unwrap_or_default();
    signed.cluster == entry.chain_id
        && signed.by == entry.operator_id
        && signed.order.verb == told.verb
        && request == entry.request_id
        && says_it
}

fn is_theirs(entry: &Entry, told: &AdminCommand) -> bool {
    let own = person(&entry.operator_id).and_then(|(organization, _)| organization);
    told.verb.is_for(&entry.operator_id) && own.is_none_or(|own| own == entry.organization_id)
}
