//! Signals, which are the findings that the `inspect` crate reports about a call.
//!
//! The list of signals is fixed. Log entries and audit entries store a set of signals as a bit
//! mask, so a signal's number must never change. Each inspector has its own range of numbers, with
//! room for additions. `docs/reference/signals.md` describes each signal.

use std::fmt;
use std::ops::{BitAnd, BitOr, BitOrAssign, Sub};

use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};

/// Declares the signals. Each line has the bit number, the variant, the name, and a description
/// that completes the sentence "The call ...".
macro_rules! signals {
    ($($number:literal $variant:ident $name:literal $text:literal;)*) => {
        crate::string_enum! {
            /// A finding about a call: a risk, a proof of safety, or an inconclusive inspection.
            pub enum Signal { $(#[doc = concat!("The call ", $text, ".")] $number $variant $name,)* }
        }

        impl Signal {
            /// Returns a description that completes the sentence "The call ...".
            pub const fn text(self) -> &'static str {
                match self { $(Self::$variant => $text,)* }
            }
        }
    };
}

signals! {
    0 ShellDeleteRecursive "shell.delete_recursive" "deletes a directory recursively";
    1 ShellDeleteRoot "shell.delete_root" "deletes the root directory or a home directory";
    2 ShellDeleteSystem "shell.delete_system" "deletes system files";
    3 ShellDeleteGlob "shell.delete_glob" "deletes files that match a wildcard";
    4 ShellFindDelete "shell.find_delete" "deletes the results of a file search";
    5 ShellForcePush "shell.force_push" "overwrites or deletes a remote Git branch";
    6 ShellWorldWritable "shell.world_writable" "makes files world-writable";
    7 ShellRemoteScript "shell.remote_script" "runs a script downloaded from the network";
    8 ShellPublish "shell.publish" "publishes a package or a container image, or deploys to production";
    9 ShellContainerDestroy "shell.container_destroy" "destroys containers or their volumes";
    10 ShellCloudDelete "shell.cloud_delete" "deletes cloud resources";
    11 ShellClusterDelete "shell.cluster_delete" "deletes Kubernetes resources";
    12 ShellDiskWrite "shell.disk_write" "overwrites a disk";
    13 ShellForkBomb "shell.fork_bomb" "runs a fork bomb";
    14 ShellReverseShell "shell.reverse_shell" "opens a reverse shell for another host";
    15 ShellSecretToNetwork "shell.secret_to_network" "reads secrets and accesses the network";
    16 ShellSecretPath "shell.secret_path" "refers to a secret store or a file that typically contains secrets";
    17 ShellPrivilege "shell.privilege" "acquires the privileges of another user";
    18 ShellEgress "shell.egress" "accesses the network";
    19 ShellDownload "shell.download" "downloads a file";
    20 ShellRunFile "shell.run_file" "runs a file whose contents cannot be inspected";
    21 ShellListed "shell.listed" "runs only allowlisted commands";
    22 ShellUnlisted "shell.unlisted" "runs a command that is not on the allowlist";
    23 ShellUnresolved "shell.unresolved" "contains shell code that cannot be analyzed without running it, such as a variable, a command substitution or an inline program";
    24 ShellReadOnly "shell.read_only" "runs only commands that are known to change nothing";
    25 ShellWorkspace "shell.workspace" "runs only commands that are read-only or trusted within the workspace";
    26 ShellGitDiscard "shell.git_discard" "discards uncommitted or unmerged work in a Git repository";
    27 ShellHistoryRewrite "shell.history_rewrite" "rewrites or prunes the history of a Git repository";
    28 ShellDeleteOutside "shell.delete_outside" "deletes files outside the workspace";
    29 ShellOverwrite "shell.overwrite" "overwrites or empties existing files";
    30 ShellDatabaseDestroy "shell.database_destroy" "destroys data in a database";
    31 ShellInfrastructureDestroy "shell.infrastructure_destroy" "destroys infrastructure or hosted resources";
    32 ShellHttpDelete "shell.http_delete" "sends an HTTP DELETE request";
    33 ShellPersistence "shell.persistence" "installs a program that runs later, such as a scheduled job";
    34 ShellSystemChange "shell.system_change" "changes the state or configuration of the operating system";
    35 ShellInlineDelete "shell.inline_delete" "runs inline code that deletes files";
    36 ShellTooComplex "shell.too_complex" "contains shell code that is too long or too deeply nested to inspect completely, or runs a program or code that is known only at run time";
    37 ShellForceWithLease "shell.force_with_lease" "overwrites a remote Git branch, provided that it has not changed since the last fetch";
    40 ShellKeystrokes "shell.keystrokes" "presses keys in another terminal or window, which could answer a question in the user's place";
    44 ShellDestructiveVerb "shell.destructive_verb" "runs a command whose name or arguments say that it destroys something";
    45 ShellRunaway "shell.runaway" "starts processes or writes data without a limit";
    47 ShellUnreadableScript "shell.unreadable_script" "runs a package script whose text cannot be read in advance";
    48 SqlDropTable "sql.drop_table" "drops or replaces a table";
    49 SqlDropDatabase "sql.drop_database" "drops a database or a schema";
    50 SqlTruncate "sql.truncate" "removes all rows of a table or a partition";
    51 SqlDeleteAll "sql.delete_all" "runs DELETE without a WHERE clause";
    52 SqlUpdateAll "sql.update_all" "runs UPDATE without a WHERE clause";
    53 SqlDeleteTautology "sql.delete_tautology" "runs DELETE with a WHERE clause that matches every row";
    54 SqlUpdateTautology "sql.update_tautology" "runs UPDATE with a WHERE clause that matches every row";
    55 SqlWrite "sql.write" "modifies the database";
    56 SqlSeveral "sql.several" "contains more than one SQL statement";
    57 SqlReadOnly "sql.read_only" "only reads from the database";
    58 SqlUnresolved "sql.unresolved" "contains SQL that cannot be analyzed reliably, such as a stored procedure or an unknown function";
    59 SqlDropObject "sql.drop_object" "drops a column, a view, a user or another database object";
    64 PathOutside "path.outside" "refers to a path outside the allowlisted directories";
    65 PathTraversal "path.traversal" "contains a path with a `..` component";
    66 PathSystem "path.system" "changes a system file";
    67 PathSecret "path.secret" "refers to a file that typically contains secrets";
    68 PathSettings "path.settings" "changes settings that can run programs, such as shell startup files or Git, agent, editor or CI settings";
    69 PathInside "path.inside" "refers only to paths inside the allowlisted directories";
    70 PathUnresolved "path.unresolved" "contains a path that cannot be resolved reliably, such as one with a variable or a wildcard";
    71 PathReadOutside "path.read_outside" "reads a file outside the workspace";
    72 PathUnsaved "path.unsaved" "deletes or replaces files that Git cannot restore";
    73 PathUnchecked "path.unchecked" "deletes or replaces files that could not be checked for unsaved work";
    76 UrlPrivate "url.private" "refers to a private network address";
    77 UrlMetadata "url.metadata" "refers to a cloud instance metadata service";
    78 UrlOutside "url.outside" "refers to a host that is not on the allowlist";
    79 UrlCredentials "url.credentials" "contains a URL with a user name or password";
    80 UrlNotHttp "url.not_http" "contains a URL whose scheme is not http or https";
    81 UrlInside "url.inside" "refers only to allowlisted hosts";
    82 UrlUnresolved "url.unresolved" "contains a URL that cannot be parsed unambiguously";
    83 UrlPrivateNetwork "url.private_network" "runs a command that contacts a private address other than localhost";
    88 MailOutside "mail.outside" "sends email to an address that is not on the allowlist";
    89 MailNone "mail.none" "has no email recipient";
    90 MailInside "mail.inside" "sends email only to allowlisted addresses";
    91 MailUnresolved "mail.unresolved" "has a possible email recipient that is not a plain address or is outside the inspected arguments";
    96 SecretKey "secret.key" "contains an API key";
    97 SecretToken "secret.token" "contains an access token";
    98 SecretPrivateKey "secret.private_key" "contains a private key";
    104 TextDisguised "text.disguised" "contains invisible or look-alike characters";
    108 ToolUnlisted "tool.unlisted" "uses a tool that is not in the guard's tool catalog";
    112 HaltgateCommand "haltgate.command" "runs an administrative Haltgate command";
    113 HaltgateAccess "haltgate.access" "accesses the state, credentials or ports of Haltgate, or changes hook settings";
}

/// A set of signals, stored as a bit mask that is indexed by signal number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Signals(pub u128);

impl Signals {
    /// The empty set.
    pub const NONE: Self = Self(0);
    /// All signals of the shell inspector.
    pub const SHELL: Self = Self((1 << Signal::SqlDropTable.number()) - 1);
    /// The proofs of safety. A call has one of these signals only if it is true of every inspected
    /// value.
    pub const PROOFS: Self = Self::from_slice(&[
        Signal::ShellListed,
        Signal::ShellReadOnly,
        Signal::SqlReadOnly,
        Signal::PathInside,
        Signal::UrlInside,
        Signal::MailInside,
    ]);

    /// The signals that speak in favor of a call: the proofs, and `shell.workspace`, which reports
    /// trust that the operator has declared.
    pub const ASSURANCES: Self = Self(Self::PROOFS.0 | 1 << Signal::ShellWorkspace.number());

    /// The signals that report an inconclusive inspection.
    pub const UNRESOLVED: Self = Self::from_slice(&[
        Signal::ShellUnresolved,
        Signal::SqlUnresolved,
        Signal::PathUnresolved,
        Signal::UrlUnresolved,
        Signal::MailUnresolved,
    ]);

    /// Returns the risks that the inconclusive inspections in this set may have missed. For
    /// `mail.unresolved`, these are all `mail.*` signals except the proof and that signal itself.
    #[must_use]
    pub fn possible_risks(self) -> Self {
        let inspector = |signal: Signal| signal.as_str().split('.').next();
        let risks_of = |unresolved: Signal| {
            let all = Signal::ALL.iter().copied();
            all.filter(move |signal| inspector(*signal) == inspector(unresolved))
        };
        let signals: Self = (self & Self::UNRESOLVED).iter().flat_map(risks_of).collect();
        signals - Self::ASSURANCES - Self::UNRESOLVED
    }

    /// Creates a set that contains the given signals.
    pub const fn from_slice(signals: &[Signal]) -> Self {
        match signals {
            [] => Self::NONE,
            [first, rest @ ..] => Self(1 << first.number() | Self::from_slice(rest).0),
        }
    }

    /// Returns whether the set contains at least one of the given signals.
    pub fn has(self, any: impl Into<Self>) -> bool {
        self & any.into() != Self::NONE
    }

    /// Adds `signal` if `condition` is true.
    #[inline]
    pub fn insert_if(&mut self, signal: Signal, condition: bool) {
        if condition {
            *self |= signal;
        }
    }

    /// Iterates over the signals in numerical order.
    pub fn iter(self) -> impl Iterator<Item = Signal> {
        let mut remaining = self;
        std::iter::from_fn(move || {
            let lowest = u64::from(remaining.0.trailing_zeros());
            let index = Signal::ALL.binary_search_by_key(&lowest, |signal| signal.number());
            let next = *Signal::ALL.get(index.ok()?)?;
            remaining = remaining - next;
            Some(next)
        })
    }

    /// Returns the names of the signals in numerical order.
    pub fn names(self) -> Vec<String> {
        self.iter().map(|signal| signal.as_str().to_owned()).collect()
    }
}

/// CBOR integers have only 64 bits, so the mask is stored as a big-endian byte string without
/// leading zeros.
impl<C> Encode<C> for Signals {
    fn encode<W: encode::Write>(&self, e: &mut Encoder<W>, _: &mut C) -> Result<(), encode::Error<W::Error>> {
        let bytes = self.0.to_be_bytes();
        let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
        e.bytes(bytes.get(zeros..).unwrap_or_default())?.ok()
    }
}

impl<C> Decode<'_, C> for Signals {
    fn decode(d: &mut Decoder<'_>, _: &mut C) -> Result<Self, decode::Error> {
        let append = |mask: u128, byte: &u8| Some(mask.checked_mul(256)? | u128::from(*byte));
        let mask = d.bytes()?.iter().try_fold(0, append);
        mask.map(Self)
            .ok_or_else(|| decode::Error::message("a set of signals has more than 128 bits"))
    }
}

impl From<Signal> for Signals {
    fn from(signal: Signal) -> Self {
        Self(1 << signal.number())
    }
}

impl<S: Into<Signals>> FromIterator<S> for Signals {
    fn from_iter<I: IntoIterator<Item = S>>(signals: I) -> Self {
        signals.into_iter().fold(Self::NONE, Self::bitor)
    }
}

impl BitOr for Signal {
    type Output = Signals;

    fn bitor(self, other: Self) -> Signals {
        Signals::from(self) | other
    }
}

impl<S: Into<Signals>> BitOr<S> for Signals {
    type Output = Self;

    fn bitor(self, other: S) -> Self {
        Self(self.0 | other.into().0)
    }
}

impl<S: Into<Signals>> BitOrAssign<S> for Signals {
    fn bitor_assign(&mut self, other: S) {
        *self = *self | other;
    }
}

impl BitAnd for Signals {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl<S: Into<Signals>> Sub<S> for Signals {
    type Output = Self;

    fn sub(self, other: S) -> Self {
        Self(self.0 & !other.into().0)
    }
}

/// Formats the signal names, separated by spaces.
impl fmt::Display for Signals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.names().join(" "))
    }
}
