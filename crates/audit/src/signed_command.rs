//! Admin commands that are signed by the user who issues them.
//!
//! A node forwards a signed command but cannot create one, so a compromised node cannot release a
//! halt or raise a budget in a user's name.
//!
//! An [`AdminCommand`] together with the cluster ID, the user and the time forms a [`Statement`],
//! whose text the user signs. The statement, signature and certificates form a [`Proof`], which is
//! stored in the audit entry. [`TrustStore::check`] verifies a proof, both in the state machine and
//! in an offline audit.
//!
//! All of these are text with one name and value per line, so an auditor can read what was signed
//! and verify it with `openssl`. Section 23 of `docs/internals/specification.md` defines the
//! format.
//!
//! Protobuf and CBOR are not used here, because they have no canonical encoding that releases and
//! languages reliably agree on.

mod proof;
mod trust_store;

use std::fmt;

use haltgate_decision::Timestamp;
pub use proof::{CHAIN_BYTES_MAX, Proof, Signature, browser_key};
pub use trust_store::{
    AUTHORITIES_BYTES_MAX, SIGNING_EXEMPT_MAX, SignatureError, TrustStore, TrustStoreError, revocation_keys,
    serial_revocation_key,
};

/// The domain separator, which is the first line of every statement.
const LABEL: &str = "haltgate command v1\n";

haltgate_decision::string_enum! {
    /// The kinds of commands that can be signed. These commands can resume work, grant more
    /// resources or change who is trusted. Commands that only stop work never need a signature.
    pub enum CommandKind {
        /// Releases a halt.
        1 Release "release",
        /// Changes a budget or one of its balances.
        2 ChangeBudget "change_budget",
        /// Writes or deletes one or more guards.
        9 PutGuards "put_guards",
        /// Decides an approval request.
        10 Decide "decide",
        /// Resets a session's circuit breaker.
        11 ResetCircuit "reset_circuit",
        /// Resets a tripped circuit breaker that applies to a whole agent or guard.
        12 ResetLatch "reset_latch",
        /// Resumes a paused session.
        13 Resume "resume",
        /// Clears labels from a session and its agent.
        14 ClearLabels "clear_labels",
        /// Issues an API key.
        15 IssueKey "issue_key",
        /// Reinstates a revoked identity.
        16 ReinstateIdentity "reinstate_identity",
        /// Retires an audit signing key.
        17 RetireKey "retire_key",
        /// Activates a state machine version.
        18 ActivateVersion "activate_version",
        /// Changes the cluster's membership.
        19 ChangeMembers "change_members",
        /// Replaces the command-signing CAs.
        20 SetAuthorities "set_authorities",
        /// Opens the console, and delegates signing to the browser key that the command names.
        21 OpenConsole "open_console",
        /// Erases recorded arguments.
        23 EraseArguments "erase_arguments",
        /// Replaces the price table.
        24 SetPriceTable "set_price_table",
        /// Issues a service token.
        80 IssueToken "issue_token",
        /// Records the outcome of an unresolved call.
        150 ReconcileCall "reconcile_call",
        /// Sets or removes a detector's check-in requirement.
        160 RequireCheckIn "require_check_in",
        /// Changes a notification channel.
        193 ChangeChannel "change_channel",
        /// Creates or changes an issuer.
        230 SetIssuer "set_issuer",
    }
}

impl CommandKind {
    /// Returns whether the role in the identity `name` permits this command. The receiving node
    /// checks this too, but it may be compromised.
    pub fn is_permitted_for(self, name: &str) -> bool {
        let Some((organization, role)) = parse_user(name) else {
            return false;
        };
        let is_operator = matches!(role, "operator" | "admin");
        match self {
            Self::OpenConsole => role != "detector",
            Self::IssueToken => !matches!(role, "detector" | "member"),
            // The state machine limits approvers and auditors to the guards that they own.
            Self::PutGuards => is_operator || matches!(role, "approver" | "auditor"),
            Self::Decide => role == "approver",
            Self::Release | Self::ReinstateIdentity | Self::EraseArguments | Self::RequireCheckIn => {
                role == "admin"
            }
            Self::RetireKey | Self::SetAuthorities | Self::SetPriceTable | Self::SetIssuer => {
                role == "admin" && organization.is_none()
            }
            Self::ActivateVersion | Self::ChangeMembers => is_operator && organization.is_none(),
            Self::ChangeBudget
            | Self::ChangeChannel
            | Self::ResetCircuit
            | Self::ResetLatch
            | Self::ReconcileCall
            | Self::Resume
            | Self::ClearLabels
            | Self::IssueKey => is_operator,
        }
    }
}

/// Parses a user's identity into its organization and role. The organization is `None` for a
/// cluster-wide role. Returns `None` for agents, nodes and malformed names.
pub fn parse_user(name: &str) -> Option<(Option<&str>, &str)> {
    let (organization, role) = match *name.split('/').collect::<Vec<_>>() {
        ["org", organization, role, _] => (Some(organization), role),
        ["cluster", role, _] => (None, role),
        _ => return None,
    };
    matches!(
        role,
        "approver" | "operator" | "auditor" | "admin" | "detector" | "member"
    )
    .then_some((organization, role))
}

/// Separates the issuer's user name from the token's name in the identity of a service token, such
/// as `cluster/operator/ada:billing`. No user name can contain this character.
pub const TOKEN_SEPARATOR: char = ':';

/// Returns whether an identity belongs to a service token.
pub fn is_token(identity: &str) -> bool {
    identity.contains(TOKEN_SEPARATOR)
}

/// Returns the user name in an identity, without the role. For a service token, this is the user
/// name of its issuer.
pub fn user_name(identity: &str) -> &str {
    let name = identity.rsplit('/').next().unwrap_or(identity);
    name.split_once(TOKEN_SEPARATOR).map_or(name, |(user, _)| user)
}

/// An admin command with all the values that its effect depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdminCommand {
    /// The kind of command.
    pub kind: CommandKind,
    /// The names and values of the arguments, in order. A name may occur more than once.
    pub fields: Vec<(String, String)>,
}

impl AdminCommand {
    /// Creates a command without arguments.
    pub const fn new(kind: CommandKind) -> Self {
        Self {
            kind,
            fields: Vec::new(),
        }
    }

    /// Adds an argument. Empty values are omitted, so introducing an optional argument does not
    /// change the text of commands that do not use it.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl fmt::Display) -> Self {
        let value = value.to_string();
        if !value.is_empty() {
            self.fields.push((name.to_owned(), value));
        }
        self
    }

    /// Adds one argument with this name for each value.
    #[must_use]
    pub fn with_each(self, name: &str, values: impl IntoIterator<Item: fmt::Display>) -> Self {
        values
            .into_iter()
            .fold(self, |command, value| command.with(name, value))
    }

    /// Iterates over the values of all arguments with this name.
    pub fn values<'o>(&'o self, name: &'o str) -> impl Iterator<Item = &'o str> {
        let matching = self.fields.iter().filter(move |(field, _)| field == name);
        matching.map(|(_, value)| value.as_str())
    }

    /// Parses the text that `Display` writes. Returns `None` unless it is in canonical form.
    pub fn parse(text: &str) -> Option<Self> {
        // The first line is `command KIND`, and each further line is `NAME VALUE`.
        let mut lines = text.split_terminator('\n').map(|line| line.split_once(' '));
        let ("command", kind) = lines.next()?? else {
            return None;
        };
        let command = Self::new(CommandKind::from_name(kind)?);
        let command = lines.try_fold(command, |command, line| {
            Some(command.with(line?.0, unescape(line?.1)))
        })?;
        (command.to_string() == text).then_some(command)
    }
}

impl fmt::Display for AdminCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_line(f, "command", self.kind.as_str())?;
        self.fields
            .iter()
            .try_for_each(|(name, value)| write_line(f, name, value))
    }
}

/// A command from one user to one cluster. The user signs its `Display` text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Statement {
    /// The chain ID of the cluster that the command is for.
    pub cluster: String,
    /// The user's identity as it appears in the certificate, such as `cluster/admin/ada`.
    pub by: String,
    /// The time of signing, according to the signer's clock.
    pub at: Timestamp,
    /// The command.
    pub command: AdminCommand,
}

impl Statement {
    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.strip_prefix(LABEL)?.splitn(4, '\n');
        let mut value = |name| lines.next()?.strip_prefix(name).map(unescape);
        Some(Self {
            cluster: value("cluster ")?,
            by: value("by ")?,
            at: Timestamp::from_nanos(value("at ")?.parse().ok()?),
            command: AdminCommand::parse(lines.next()?)?,
        })
    }
}

impl fmt::Display for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(LABEL)?;
        write_line(f, "cluster", &self.cluster)?;
        write_line(f, "by", &self.by)?;
        write_line(f, "at", &self.at.nanos().to_string())?;
        self.command.fmt(f)
    }
}

/// Writes one line, with `%` and newlines in the value percent-encoded.
///
/// INVARIANT: An encoded value contains no newline, so it cannot inject another line. Different
/// commands therefore always have different text.
fn write_line(f: &mut fmt::Formatter<'_>, name: &str, value: &str) -> fmt::Result {
    writeln!(f, "{name} {}", value.replace('%', "%25").replace('\n', "%0A"))
}

fn unescape(value: &str) -> String {
    value.replace("%0A", "\n").replace("%25", "%")
}

#[cfg(test)]
mod tests;
