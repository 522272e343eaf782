//! Paths, by their text alone: links on the disk are not followed.

use crate::catalogue::{Dialect, Inspect};
use crate::fuel::Fuel;
use crate::signal::{Signal, Signals};

/// Longer paths no system opens.
pub(super) const PATH_BYTES_MAX: usize = 4096;

pub(super) fn inspect(text: &str, inspect: &Inspect, steps: &mut Fuel, found: &mut Signals) -> Option<()> {
    (text.len() <= PATH_BYTES_MAX).then_some(())?;
    steps.take(text.len() * 2 + 32)?;
    let first = inspect.allowlist.first().map_or("", |root| root.as_str());
    let place = NormalizedPath::of(first, text);
    found.note(
        Signal::PathTraversal,
        text.split(['/', '\\']).any(|part| part == ".."),
    );
    found.note(Signal::PathSecret, place.is_secret());
    let mut deepest = None;
    for root in &inspect.allowlist {
        steps.take(root.as_str().len() + 8)?;
        let root = NormalizedPath::of("", root.as_str());
        if place.is_below(&root) {
            deepest = deepest.max(Some(root.parts.len()));
        }
    }
    // Who knows `/var/lib/app` has said that it is not the system's.
    found.note(Signal::PathSystem, place.is_system() && deepest < Some(2));
    // Who writes there chooses what `git status` runs.
    found.note(Signal::PathSystem, place.is_of_git());
    is_literal(text, &place, inspect.dialect).then_some(())?;
    *found |= deepest.map_or(Signal::PathOutside, |_| Signal::PathInside);
    Some(())
}

/// Says whether every tool takes the text for the same file.
fn is_literal(text: &str, place: &NormalizedPath<'_>, dialect: Dialect) -> bool {
    let is_of_windows = place.root.ends_with(':');
    let after_drive = text
        .strip_prefix(place.root)
        .filter(|_| is_of_windows)
        .unwrap_or(text);
    let has_scheme = after_drive
        .split(['/', '\\'])
        .next()
        .is_some_and(|first| first.contains(':'));
    let is_odd = |c: char| {
        let expands =
            dialect != Dialect::Literal && matches!(c, '$' | '%' | '`' | '*' | '?' | '[' | '{' | '|');
        c.is_control() || expands || c == '\\' && !is_of_windows
    };
    let is_of_another = place.root.starts_with('~') && (place.root != "~" || place.has_left());
    // Windows drops the blanks and dots that a name ends with.
    let is_dots = |part: &&str| *part != ".." && part.ends_with(['.', ' ']);
    // And it has streams, and short names.
    let has_alias = is_of_windows && after_drive.contains([':', '~']);
    !(text.is_empty()
        || text.trim() != text
        || text.contains(is_odd)
        || has_scheme
        || has_alias
        || is_of_another
        || place.parts.iter().any(is_dots))
}

/// A path without `.`, and with `..` only where it leaves a root that is not known.
pub(super) struct NormalizedPath<'t> {
    /// `/`, `~`, `~user`, `C:`, or empty where it is relative.
    root: &'t str,
    parts: Vec<&'t str>,
}

impl<'t> NormalizedPath<'t> {
    /// Where a path leads from a folder.
    pub fn of(folder: &'t str, path: &'t str) -> Self {
        let mut place = Self {
            root: "",
            parts: Vec::new(),
        };
        place.go(folder);
        place.go(path);
        place
    }

    fn go(&mut self, path: &'t str) {
        let mut parts = path.split(['/', '\\']);
        let root = match path.as_bytes() {
            [b'/' | b'\\', ..] => Some("/"),
            [b'~', ..] | [_, b':'] | [_, b':', b'/' | b'\\', ..] => parts.next(),
            _ => None,
        };
        if let Some(root) = root {
            self.root = root;
            self.parts.clear();
        }
        for part in parts {
            match part {
                "" | "." => {}
                ".." if self.is_absolute() || self.parts.last().is_some_and(|last| *last != "..") => {
                    self.parts.pop();
                }
                name => self.parts.push(name),
            }
        }
    }

    fn is_absolute(&self) -> bool {
        self.root == "/" || self.root.ends_with(':')
    }

    fn has_left(&self) -> bool {
        self.parts.first() == Some(&"..")
    }

    fn is_below(&self, root: &NormalizedPath<'_>) -> bool {
        let below = self.parts.strip_prefix(root.parts.as_slice());
        self.root == root.root && below.is_some_and(|below| below.first() != Some(&".."))
    }

    /// The root, a home, or all that is in one.
    pub fn is_root(&self) -> bool {
        match self.parts.strip_suffix(&["*"]).unwrap_or(&self.parts) {
            [] | [.., ".."] => !self.root.is_empty(),
            ["root"] | ["home" | "Users"] | ["home" | "Users", _] => self.is_absolute(),
            _ => false,
        }
    }

    /// Enough `..` lead to the root from anywhere.
    pub fn is_system(&self) -> bool {
        let mut parts = self
            .parts
            .iter()
            .skip_while(|part| **part == "..")
            .map(|part| part.to_ascii_lowercase());
        match parts.next().as_deref() {
            Some("usr") if parts.next().as_deref() == Some("src") => false,
            Some("dev") if parts.next().as_deref() == Some("shm") => false,
            Some("etc" | "usr" | "proc" | "boot") => self.is_absolute() || self.has_left(),
            Some(
                "bin" | "sbin" | "lib" | "lib64" | "dev" | "sys" | "run" | "system" | "windows"
                | "program files",
            ) => self.is_absolute(),
            Some("var" | "private") => {
                self.is_absolute() && !matches!(parts.next().as_deref(), Some("tmp" | "folders" | "www"))
            }
            _ => false,
        }
    }

    pub fn is_secret(&self) -> bool {
        let Some(name) = self.parts.last().map(|name| name.to_ascii_lowercase()) else {
            return false;
        };
        let is_in = |folder: &str| self.parts.iter().any(|part| part.eq_ignore_ascii_case(folder));
        let (stem, ending) = name.rsplit_once('.').unwrap_or((&name, ""));
        match (stem, ending) {
            (_, "pub" | "example" | "sample" | "template") => false,
            ("", "env" | "netrc" | "npmrc" | "pypirc" | "pgpass" | "git-credentials" | "vault-token") => true,
            ("id_rsa" | "id_dsa" | "id_ecdsa" | "id_ed25519", _) | ("credentials", "json" | "toml") => true,
            (_, "pem" | "key" | "p12" | "pfx" | "jks" | "tfstate") if !stem.is_empty() => true,
            ("shadow" | "shadow-" | "gshadow" | "sudoers", "") if is_in("etc") => true,
            ("environ", "") if is_in("proc") => true,
            _ => {
                name.starts_with(".env.")
                    || is_in("run") && is_in("secrets")
                    || is_in(".config") && (is_in("gcloud") || is_in("gh"))
                    || [".ssh", ".aws", ".azure", ".gnupg", ".kube", ".docker"]
                        .into_iter()
                        .any(is_in)
            }
        }
    }

    /// Says whether its wildcards may stand for the name of a secret, or of a folder of the system.
    pub fn may_hide(&self) -> bool {
        let is_wild = |part: &&str| part.contains(['*', '?', '[']);
        let is_near_root = self.is_absolute() && self.parts.first().is_some_and(is_wild);
        is_near_root
            || self.is_system()
            || self
                .parts
                .iter()
                .skip_while(|part| !part.starts_with('.') || **part == "..")
                .any(is_wild)
    }

    /// Says whether a plain name in this folder may be that of a secret, or of the system's.
    pub fn is_sensitive(&self) -> bool {
        self.is_system()
            || self.is_absolute() && self.parts.is_empty()
            || self
                .parts
                .iter()
                .any(|part| part.starts_with('.') && *part != "..")
    }

    pub fn is_of_git(&self) -> bool {
        self.parts.iter().any(|part| part.eq_ignore_ascii_case(".git"))
    }

    /// As `/dev/stdin` is.
    pub fn may_be_stream(&self) -> bool {
        matches!(
            self.parts.iter().find(|part| **part != ".."),
            Some(&"dev" | &"proc")
        )
    }

    pub fn is_disk(&self) -> bool {
        let disks = [
            "sd", "hd", "vd", "xvd", "nvme", "mmcblk", "disk", "rdisk", "mapper", "md", "dm-",
        ];
        matches!(self.parts.as_slice(), ["dev", name, ..] if self.is_absolute() && disks.iter().any(|disk| name.starts_with(disk)))
    }
}
