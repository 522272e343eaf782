//! What people order, in the words that they sign (docs/internals/specification.md 23). A node passes an order on; it cannot make one.
//!
//! ```text
//!   Order ─ for which cluster, by whom, when ─► Statement ─ signature, certificates ─► Proof ─► Entry::order
//!                                                               TrustStore::check ◄───┘  in `apply`, and offline
//! ```
//!
//! All of it is text, a name and its value on each line: what was signed can be read, and checked with `openssl`.

mod proof;
mod trust_store;

use std::fmt::{self, Write as _};

use decision::Timestamp;

pub use proof::{CHAIN_BYTES_MAX, Proof, Signature, browser_key};
pub use trust_store::{AUTHORITIES_BYTES_MAX, SignatureError, TrustStore, SIGNING_EXEMPT_MAX, marks, serial_mark};

const LABEL: &str = "haltgate command v1\n";

decision::string_enum! {
    /// What can be ordered that lets something go on, gives more, or changes who is believed. What only stops needs no signature.
    pub enum CommandKind {
        1 Release "release",
        2 SetBudget "set_budget",
        3 Grant "grant",
        4 Adjust "adjust",
        5 SetMeter "set_meter",
        6 RemoveMeter "remove_meter",
        7 Allocate "allocate",
        8 Return "return",
        9 PutGuards "put_guards",
        10 Decide "decide",
        11 ResetCircuit "reset_circuit",
        12 ResetLatch "reset_latch",
        13 Resume "resume",
        14 ClearLabels "clear_labels",
        15 IssueKey "issue_key",
        16 ReinstateIdentity "reinstate_identity",
        17 RetireKey "retire_key",
        18 ActivateVersion "activate_version",
        19 ChangeMembers "change_members",
        20 SetAuthorities "set_authorities",
        /// Names the key that signs in a browser from then on.
        21 OpenConsole "open_console",
    }
}

impl CommandKind {
    /// Says whether a person's role has it (docs/internals/specification.md 3). The node that is asked looks at that, too, but may lie.
    pub fn is_for(self, name: &str) -> bool {
        let Some((organization, role)) = person(name) else {
            return false;
        };
        let operates = matches!(role, "operator" | "admin");
        match self {
            Self::OpenConsole => true,
            Self::Decide => role == "approver",
            Self::Release | Self::ReinstateIdentity => role == "admin",
            Self::RetireKey | Self::SetAuthorities => role == "admin" && organization.is_none(),
            Self::ActivateVersion | Self::ChangeMembers => operates && organization.is_none(),
            Self::SetBudget
            | Self::Grant
            | Self::Adjust
            | Self::SetMeter
            | Self::RemoveMeter
            | Self::Allocate
            | Self::Return
            | Self::PutGuards
            | Self::ResetCircuit
            | Self::ResetLatch
            | Self::Resume
            | Self::ClearLabels
            | Self::IssueKey => operates,
        }
    }
}

/// The organization and the role of a person's name; no organization for a role in the whole cluster.
pub fn person(name: &str) -> Option<(Option<&str>, &str)> {
    let (organization, role) = match *name.split('/').collect::<Vec<_>>() {
        ["org", organization, role, _] => (Some(organization), role),
        ["cluster", role, _] => (None, role),
        _ => return None,
    };
    matches!(role, "approver" | "operator" | "auditor" | "admin").then_some((organization, role))
}

/// What is ordered: a verb, and all that its effect depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdminCommand {
    pub verb: CommandKind,
    pub fields: Vec<(String, String)>,
}

impl AdminCommand {
    pub const fn new(verb: CommandKind) -> Self {
        Self {
            verb,
            fields: Vec::new(),
        }
    }

    /// An empty value leaves no line: a field that comes later changes no order that does without it.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl fmt::Display) -> Self {
        let value = value.to_string();
        if !value.is_empty() {
            self.fields.push((name.to_owned(), value));
        }
        self
    }

    #[must_use]
    pub fn with_each(self, name: &str, values: impl IntoIterator<Item: fmt::Display>) -> Self {
        values
            .into_iter()
            .fold(self, |order, value| order.with(name, value))
    }

    pub fn values<'o>(&'o self, name: &'o str) -> impl Iterator<Item = &'o str> {
        let named = self.fields.iter().filter(move |(known, _)| known == name);
        named.map(|(_, value)| value.as_str())
    }

    /// Reads what `Display` wrote.
    pub fn parse(text: &str) -> Option<Self> {
        let mut lines = text.split_terminator('\n').map(|line| line.split_once(' '));
        let ("command", verb) = lines.next()?? else {
            return None;
        };
        let order = Self::new(CommandKind::from_name(verb)?);
        let order = lines.try_fold(order, |order, line| Some(order.with(line?.0, unescaped(line?.1))))?;
        (order.to_string() == text).then_some(order)
    }
}

impl fmt::Display for AdminCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        line(f, "command", self.verb.as_str())?;
        self.fields
            .iter()
            .try_for_each(|(name, value)| line(f, name, value))
    }
}

/// An order as one person gives it to one cluster. Its text is what is signed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Statement {
    pub cluster: String,
    /// As the certificate has it: `cluster/admin/ada`.
    pub by: String,
    /// By the signer's clock.
    pub at: Timestamp,
    pub order: AdminCommand,
}

impl Statement {
    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.strip_prefix(LABEL)?.splitn(4, '\n');
        let mut value = |name| lines.next()?.strip_prefix(name).map(unescaped);
        Some(Self {
            cluster: value("cluster ")?,
            by: value("by ")?,
            at: Timestamp::from_nanos(value("at ")?.parse().ok()?),
            order: AdminCommand::parse(lines.next()?)?,
        })
    }
}

impl fmt::Display for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(LABEL)?;
        line(f, "cluster", &self.cluster)?;
        line(f, "by", &self.by)?;
        line(f, "at", &self.at.nanos().to_string())?;
        self.order.fmt(f)
    }
}

/// INVARIANT: no value ends its line, so no two orders have one text.
fn line(f: &mut fmt::Formatter<'_>, name: &str, value: &str) -> fmt::Result {
    write!(f, "{name} ")?;
    value.chars().try_for_each(|letter| match letter {
        '%' => f.write_str("%25"),
        '\n' => f.write_str("%0A"),
        letter => f.write_char(letter),
    })?;
    f.write_char('\n')
}

fn unescaped(value: &str) -> String {
    value.replace("%0A", "\n").replace("%25", "%")
}

#[cfg(test)]
mod tests;
