//! What inspectors can say of a call: a closed, numbered list (docs/cookbook.md).

use std::fmt;
use std::ops::{BitAnd, BitOr, BitOrAssign, Sub};

use minicbor::{Decode, Encode};

/// A row reads: bit, name, word, and how a sentence goes on that begins with "The call".
macro_rules! signals {
    ($($number:literal $name:ident $word:literal $text:literal;)*) => {
        crate::string_enum! {
            /// A bad sign, a proof, or that nobody can tell.
            pub enum Signal { $($number $name $word,)* }
        }

        impl Signal {
            /// What the call does, for people and models.
            pub const fn text(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }
        }
    };
}

signals! {
    0 ShellDeleteRecursive "shell.delete_recursive" "deletes a folder with all that is in it";
    1 ShellDeleteRoot "shell.delete_root" "deletes the root or a home folder";
    2 ShellDeleteSystem "shell.delete_system" "deletes files of the system";
    3 ShellDeleteGlob "shell.delete_glob" "deletes by a wildcard";
    4 ShellFindDelete "shell.find_delete" "deletes whatever a search finds";
    5 ShellForcePush "shell.force_push" "overwrites or deletes a remote branch";
    6 ShellWorldWritable "shell.world_writable" "lets everybody write to files";
    7 ShellRemoteScript "shell.remote_script" "runs a script from the network";
    8 ShellPublish "shell.publish" "publishes a package or an image";
    9 ShellContainerDestroy "shell.container_destroy" "destroys containers or their volumes";
    10 ShellCloudDelete "shell.cloud_delete" "deletes cloud resources";
    11 ShellClusterDelete "shell.cluster_delete" "deletes from a Kubernetes cluster";
    12 ShellDiskWrite "shell.disk_write" "overwrites a disk";
    13 ShellForkBomb "shell.fork_bomb" "starts processes without end";
    14 ShellReverseShell "shell.reverse_shell" "gives a shell to another host";
    15 ShellSecretToNetwork "shell.secret_to_network" "reads secrets and uses the network";
    16 ShellSecretPath "shell.secret_path" "names a file of secrets";
    17 ShellPrivilege "shell.privilege" "takes another user's rights";
    18 ShellEgress "shell.egress" "uses the network";
    19 ShellDownload "shell.download" "saves a file from the network";
    20 ShellRunFile "shell.run_file" "runs a file whose content is not shown";
    21 ShellListed "shell.listed" "runs only commands that the guard knows";
    22 ShellUnlisted "shell.unlisted" "runs a command that the guard does not know";
    23 ShellUnresolved "shell.unresolved" "has a command that cannot be read without running it, such as a variable, a substitution or an inline program";
    24 SqlDropTable "sql.drop_table" "drops a table";
    25 SqlDropDatabase "sql.drop_database" "drops a database or a schema";
    26 SqlTruncate "sql.truncate" "empties a table";
    27 SqlDeleteAll "sql.delete_all" "deletes without WHERE";
    28 SqlUpdateAll "sql.update_all" "updates without WHERE";
    29 SqlDeleteTautology "sql.delete_tautology" "deletes with a WHERE that selects every row";
    30 SqlUpdateTautology "sql.update_tautology" "updates with a WHERE that selects every row";
    31 SqlWrite "sql.write" "changes the database";
    32 SqlSeveral "sql.several" "has more than one statement";
    33 SqlReadOnly "sql.read_only" "only reads the database";
    34 SqlUnresolved "sql.unresolved" "has SQL that cannot be read for certain, such as a procedure or a function that is not known";
    35 PathOutside "path.outside" "names a path outside the known folders";
    36 PathTraversal "path.traversal" "has `..` in a path";
    37 PathSystem "path.system" "names a file of the system";
    38 PathSecret "path.secret" "names a file of secrets";
    39 PathInside "path.inside" "stays in the known folders";
    40 PathUnresolved "path.unresolved" "has a path that cannot be read for certain, such as one with a variable or a wildcard";
    41 UrlPrivate "url.private" "names an address of a private network";
    42 UrlMetadata "url.metadata" "names a cloud's metadata service";
    43 UrlOutside "url.outside" "names a host that the guard does not know";
    44 UrlCredentials "url.credentials" "has a user or a password in a URL";
    45 UrlNotHttp "url.not_http" "has a URL that is not http or https";
    46 UrlInside "url.inside" "names only known hosts";
    47 UrlUnresolved "url.unresolved" "has a URL that programs read in different ways";
    48 MailOutside "mail.outside" "writes to an address that the guard does not know";
    49 MailNone "mail.none" "has no recipient";
    50 MailInside "mail.inside" "writes only to known addresses";
    51 MailUnresolved "mail.unresolved" "has a recipient that is not a plain address in an inspected field";
    52 SecretKey "secret.key" "contains an API key";
    53 SecretToken "secret.token" "contains an access token";
    54 SecretPrivateKey "secret.private_key" "contains a private key";
    55 TextDisguised "text.disguised" "has invisible or look-alike characters";
    56 ToolUnlisted "tool.unlisted" "uses a tool that the guard does not describe";
}

/// A set of signals: a bit for each number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct Signals(#[n(0)] pub u64);

impl Signals {
    pub const NONE: Self = Self(0);
    /// What holds only where it holds of every item.
    pub const PROOFS: Self = Self::of(&[
        Signal::ShellListed,
        Signal::SqlReadOnly,
        Signal::PathInside,
        Signal::UrlInside,
        Signal::MailInside,
    ]);

    pub const fn of(signals: &[Signal]) -> Self {
        match signals {
            [] => Self::NONE,
            [first, rest @ ..] => Self(1 << first.number() | Self::of(rest).0),
        }
    }

    /// Says whether it has any of these.
    pub fn has(self, any: impl Into<Self>) -> bool {
        self & any.into() != Self::NONE
    }

    /// Adds a signal where something holds.
    pub(crate) fn note(&mut self, signal: Signal, holds: bool) {
        if holds {
            *self |= signal;
        }
    }

    /// In the order of their numbers.
    pub fn iter(self) -> impl Iterator<Item = Signal> {
        let mut left = self;
        std::iter::from_fn(move || {
            let next = *Signal::ALL.get(usize::try_from(left.0.trailing_zeros()).ok()?)?;
            left = left - next;
            Some(next)
        })
    }

    pub fn words(self) -> Vec<String> {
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

/// The words, with a space between them.
impl fmt::Display for Signals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.words().join(" "))
    }
}
