//! Lexical normalization of paths, and the properties that follow from a path's first components.
//!
//! The validation of guards and the inspectors share this code. If a change alters any signal,
//! increment `haltgate_inspect::INSPECTORS_VERSION`.

/// The environment variables that name a directory, and their usual values.
const DIRECTORY_VARIABLES: [(&str, &str); 12] = [
    ("HOME", "~"),
    ("PWD", "."),
    ("TMPDIR", "/tmp"),
    ("XDG_CACHE_HOME", "~/.cache"),
    ("XDG_CONFIG_HOME", "~/.config"),
    ("XDG_DATA_HOME", "~/.local/share"),
    ("XDG_STATE_HOME", "~/.local/state"),
    ("CLAUDE_CONFIG_DIR", "~/.claude"),
    ("CODEX_HOME", "~/.codex"),
    ("COPILOT_HOME", "~/.copilot"),
    ("GEMINI_CLI_HOME", "~"),
    ("OPENCODE_CONFIG_DIR", "~/.config/opencode"),
];

/// If the first component of `path` is a variable that names a directory, returns the usual value
/// of that variable and the rest of the path.
pub fn split_variable(path: &str) -> Option<(&'static str, &str)> {
    let path = path.strip_prefix('$')?;
    let (name, rest) = path.split_once('/').unwrap_or((path, ""));
    let name = name.strip_circumfix('{', '}').unwrap_or(name);
    let (_, directory) = DIRECTORY_VARIABLES.iter().find(|(known, _)| *known == name)?;
    Some((directory, rest))
}

/// A lexically normalized path. It has no `.` components, and has `..` components only at the start
/// of a path that is not absolute.
#[derive(Debug, Default)]
pub struct NormalizedPath<'t> {
    /// `/`, `~`, `~user`, a drive such as `C:`, or empty for a relative path.
    pub root: &'t str,
    /// The components after the root.
    pub parts: Vec<&'t str>,
}

impl<'t> NormalizedPath<'t> {
    /// Resolves `path` against the working directory `directory`.
    pub fn resolve(directory: &'t str, path: &'t str) -> Self {
        let mut normalized = Self::default();
        normalized.push(directory);
        normalized.push(path);
        normalized
    }

    /// Appends `path`, as `cd` would. A path with its own root replaces the current path.
    fn push(&mut self, path: &'t str) {
        if let Some((directory, rest)) = split_variable(path) {
            self.push(directory);
            // The rest is relative to that directory, even if it starts with a tilde.
            return self.push_parts(rest.split('/'));
        }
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
        self.push_parts(parts);
    }

    /// Appends components, which cannot change the root.
    pub fn push_parts(&mut self, parts: impl Iterator<Item = &'t str>) {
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

    /// Returns whether the path starts at the root directory, a drive or a home directory.
    pub fn is_anchored(&self) -> bool {
        !self.root.is_empty()
    }

    /// Returns whether the path starts at the root directory or a drive.
    pub fn is_absolute(&self) -> bool {
        self.root == "/" || self.root.ends_with(':')
    }

    /// Returns whether the path leaves the home or working directory from which it starts.
    pub fn escapes_root(&self) -> bool {
        self.parts.first() == Some(&"..")
    }

    /// Returns whether this path is `directory` or is inside it.
    pub fn is_below(&self, directory: &NormalizedPath<'_>) -> bool {
        let below = self.parts.strip_prefix(directory.parts.as_slice());
        self.root == directory.root && below.is_some_and(|below| below.first() != Some(&".."))
    }

    /// Returns the components without the prefixes that lead back to the root directory: `..`,
    /// `/proc/PID/root`, and the directories through which macOS links `/etc`, `/tmp` and `/Users`.
    pub fn canonical_parts(&self) -> &[&'t str] {
        let mut parts = self.parts.as_slice();
        let is_from_root = self.is_absolute() || self.escapes_root();
        loop {
            parts = match parts {
                ["..", rest @ ..]
                | ["proc", _, "root", rest @ ..]
                | ["System", "Volumes", "Data", rest @ ..]
                    if is_from_root =>
                {
                    rest
                }
                ["private", rest @ ..] if is_from_root && matches!(rest, ["etc" | "tmp" | "var", ..]) => rest,
                _ => return parts,
            };
        }
    }

    /// Returns the components after the home directory, if the path is in one. The inspectors do
    /// not know the user, so every user's home directory counts.
    pub fn in_home(&self) -> Option<&[&'t str]> {
        let is_parent = |name: &str| name == "home" || name.eq_ignore_ascii_case("users");
        match self.canonical_parts() {
            parts if self.root.starts_with('~') && !self.escapes_root() => Some(parts),
            _ if !self.is_absolute() && !self.escapes_root() => None,
            ["root", rest @ ..] | ["var", "root", rest @ ..] | ["var", "home", _, rest @ ..] => Some(rest),
            [parent, _, rest @ ..] if is_parent(parent) => Some(rest),
            // `~/../NAME` is the home directory of the user NAME.
            [_, rest @ ..] if self.root.starts_with('~') && self.parts.get(1) != Some(&"..") => Some(rest),
            _ => None,
        }
    }

    /// Returns whether this is the root directory, a home directory, or a wildcard for the contents
    /// of one.
    pub fn is_root_or_home(&self) -> bool {
        match self.parts.trim_suffix(&["*"]) {
            // After normalization, a path ends in `..` only if it has no other components. With a
            // root, as in `~/..`, it names a directory that contains a home directory.
            [] | [.., ".."] => !self.root.is_empty(),
            ["root"] | ["home" | "Users"] | ["home" | "Users", _] => self.is_absolute(),
            _ => false,
        }
    }
}

/// Returns whether `root` is an absolute path that is narrow enough to be a workspace root. The
/// root directory, a home directory and the parent of the home directories are not.
pub fn can_be_workspace(root: &str) -> bool {
    let root = NormalizedPath::resolve("", root);
    root.is_anchored() && !root.is_root_or_home()
}
