//! Signals, which are the findings that [inspectors](crate::inspect) report about a call.
//!
//! The list of signals is fixed. Log entries and audit entries store a set of signals as a bit
//! mask, so a signal's number must never change. `docs/reference/signals.md` describes each signal.

use std::fmt;
use std::ops::{BitAnd, BitOr, BitOrAssign, Sub};

use minicbor::{Decode, Encode};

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
    8 ShellPublish "shell.publish" "publishes a package or a container image";
    9 ShellContainerDestroy "shell.container_destroy" "destroys containers or their volumes";
    10 ShellCloudDelete "shell.cloud_delete" "deletes cloud resources";
    11 ShellClusterDelete "shell.cluster_delete" "deletes Kubernetes resources";
    12 ShellDiskWrite "shell.disk_write" "overwrites a disk";
    13 ShellForkBomb "shell.fork_bomb" "runs a fork bomb";
    14 ShellReverseShell "shell.reverse_shell" "opens a reverse shell for another host";
    15 ShellSecretToNetwork "shell.secret_to_network" "reads secrets and accesses the network";
    16 ShellSecretPath "shell.secret_path" "refers to a file that typically contains secrets";
    17 ShellPrivilege "shell.privilege" "acquires the privileges of another user";
    18 ShellEgress "shell.egress" "accesses the network";
    19 ShellDownload "shell.download" "downloads a file";
    20 ShellRunFile "shell.run_file" "runs a file whose contents cannot be inspected";
    21 ShellListed "shell.listed" "runs only allowlisted commands";
    22 ShellUnlisted "shell.unlisted" "runs a command that is not on the allowlist";
    23 ShellUnresolved "shell.unresolved" "contains shell code that cannot be analyzed without running it, such as a variable, a command substitution or an inline program";
    24 SqlDropTable "sql.drop_table" "drops a table";
    25 SqlDropDatabase "sql.drop_database" "drops a database or a schema";
    26 SqlTruncate "sql.truncate" "truncates a table";
    27 SqlDeleteAll "sql.delete_all" "runs DELETE without a WHERE clause";
    28 SqlUpdateAll "sql.update_all" "runs UPDATE without a WHERE clause";
    29 SqlDeleteTautology "sql.delete_tautology" "runs DELETE with a WHERE clause that matches every row";
    30 SqlUpdateTautology "sql.update_tautology" "runs UPDATE with a WHERE clause that matches every row";
    31 SqlWrite "sql.write" "modifies the database";
    32 SqlSeveral "sql.several" "contains more than one SQL statement";
    33 SqlReadOnly "sql.read_only" "only reads from the database";
    34 SqlUnresolved "sql.unresolved" "contains SQL that cannot be analyzed reliably, such as a stored procedure or an unknown function";
    35 PathOutside "path.outside" "refers to a path outside the allowlisted directories";
    36 PathTraversal "path.traversal" "contains a path with a `..` component";
    37 PathSystem "path.system" "refers to a system file";
    38 PathSecret "path.secret" "refers to a file that typically contains secrets";
    39 PathInside "path.inside" "refers only to paths inside the allowlisted directories";
    40 PathUnresolved "path.unresolved" "contains a path that cannot be resolved reliably, such as one with a variable or a wildcard";
    41 UrlPrivate "url.private" "refers to a private network address";
    42 UrlMetadata "url.metadata" "refers to a cloud instance metadata service";
    43 UrlOutside "url.outside" "refers to a host that is not on the allowlist";
    44 UrlCredentials "url.credentials" "contains a URL with a user name or password";
    45 UrlNotHttp "url.not_http" "contains a URL whose scheme is not http or https";
    46 UrlInside "url.inside" "refers only to allowlisted hosts";
    47 UrlUnresolved "url.unresolved" "contains a URL that cannot be parsed unambiguously";
    48 MailOutside "mail.outside" "sends email to an address that is not on the allowlist";
    49 MailNone "mail.none" "has no email recipient";
    50 MailInside "mail.inside" "sends email only to allowlisted addresses";
    51 MailUnresolved "mail.unresolved" "has a possible email recipient that is not a plain address or is outside the inspected arguments";
    52 SecretKey "secret.key" "contains an API key";
    53 SecretToken "secret.token" "contains an access token";
    54 SecretPrivateKey "secret.private_key" "contains a private key";
    55 TextDisguised "text.disguised" "contains invisible or look-alike characters";
    56 ToolUnlisted "tool.unlisted" "uses a tool that is not in the guard's tool catalog";
}

/// A set of signals, stored as a bit mask that is indexed by signal number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct Signals(#[n(0)] pub u64);

impl Signals {
    /// The empty set.
    pub const NONE: Self = Self(0);
    /// The proofs of safety. A call has one of these signals only if it is true of every inspected
    /// value.
    pub const PROOFS: Self = Self::from_slice(&[
        Signal::ShellListed,
        Signal::SqlReadOnly,
        Signal::PathInside,
        Signal::UrlInside,
        Signal::MailInside,
    ]);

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
        signals - Self::PROOFS - Self::UNRESOLVED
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
    pub(crate) fn insert_if(&mut self, signal: Signal, condition: bool) {
        if condition {
            *self |= signal;
        }
    }

    /// Iterates over the signals in numerical order.
    pub fn iter(self) -> impl Iterator<Item = Signal> {
        let mut remaining = self;
        std::iter::from_fn(move || {
            let next = *Signal::ALL.get(usize::try_from(remaining.0.trailing_zeros()).ok()?)?;
            remaining = remaining - next;
            Some(next)
        })
    }

    /// Returns the names of the signals in numerical order.
    pub fn names(self) -> Vec<String> {
        self.iter().map(|signal| signal.as_str().to_owned()).collect()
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
