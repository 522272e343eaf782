//! The facts that the inspectors look up about the machine on which a tool would run.
//!
//! A call is inspected twice. The hook inspects it to learn which facts it needs, and sends them
//! with the call. The node inspects it with those [`MachineFacts`], and only its signals count.

use haltgate_decision::machine_facts::{FileAction, FileState, MachineFacts, PackageScript};
use haltgate_decision::value::normalized_path::NormalizedPath;

use crate::list_lookup::in_word_list;

/// The directories whose whole contents a tool manages.
const TOOL_DIRECTORIES: &str = "node_modules bower_components __pycache__ .venv venv .tox .nox .eggs .mypy_cache \
    .pytest_cache .ruff_cache .hypothesis .next .nuxt .svelte-kit .astro .angular .docusaurus .turbo .nx .vite \
    .parcel-cache .expo .gradle .dart_tool .stack-work .zig-cache .build DerivedData Pods";
/// The other directories that almost always contain build output.
const OUTPUT_DIRECTORIES: &str = "build _build builddir dist dist-newstyle out .output target obj _site coverage \
    htmlcov .nyc_output .cache storybook-static test-results playwright-report zig-out CMakeFiles";
/// The directories that contain build output in some projects, and sources in others.
const AMBIGUOUS_DIRECTORIES: &str =
    "bin lib es esm cjs umd types gen generated __generated__ vendor deps pkg site release cache";
/// The extensions of files that are build output in any directory, provided that Git ignores them.
const OUTPUT_EXTENSIONS: &str = "o a so dylib dll exe class jar pyc pyo pyd whl wasm map tsbuildinfo log tmp aux \
    coverage eslintcache ds_store";
/// The extensions of secrets, notebooks and databases.
const VALUABLE_EXTENSIONS: &str =
    "env ipynb db db-wal sqlite sqlite3 duckdb rdb aof mdb ibd dump pem key keystore jks p12 tfstate";

/// Every command that needs facts or creates a file contains one of these words, unless it
/// disguises the word or uses a redirection. A test compares the list with the program data.
const WORDS_THAT_NEED_FACTS: &str = "rm grm unlink rimraf del premove trash remove ri erase rd basetemp mv gmv move mi \
    checkout restore reset clean npm pnpm yarn bun apply_patch applypatch tee touch cp gcp ln rsync \
    truncate dd gdd dcfldd scp curl wget tar gtar bsdtar unzip 7z 7za 7zz overwrite";

/// A source of facts. `None` means that a fact is unknown.
pub trait Machine: std::fmt::Debug {
    /// Returns the state of the files that an action on a path would affect.
    fn file_state(&self, action: FileAction, path: &str) -> Option<FileState>;

    /// Returns the scripts that a package manager in `directory` runs for `name`.
    fn package_scripts(&self, directory: &str, selector: &str, name: &str) -> Option<Vec<PackageScript>>;

    /// Returns whether `name` is a program on the search path.
    fn is_program(&self, _name: &str) -> Option<bool> {
        None
    }

    /// Returns whether the tool can run in another directory than the reported one.
    fn is_directory_uncertain(&self) -> bool {
        false
    }

    /// Receives each path that the call would write, so that the hook can track new files. An empty
    /// path is unknown.
    fn note_destination(&self, _path: &str, _kind: WriteKind) {}
}

/// Where the new contents of a path come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteKind {
    /// The call writes them. A copy or a move is reported twice: as this and as its own kind.
    Written,
    /// The call writes a version of a file from Git.
    OldVersion,
    /// The call copies or links to existing files.
    Copied,
    /// The call moves existing files.
    Moved,
}

impl Machine for MachineFacts {
    fn file_state(&self, action: FileAction, path: &str) -> Option<FileState> {
        let facts = self
            .files
            .iter()
            .filter(|fact| fact.action == action && fact.path == path);
        facts.map(|fact| fact.state).max()
    }

    fn package_scripts(&self, directory: &str, selector: &str, name: &str) -> Option<Vec<PackageScript>> {
        let mut facts = self.scripts.iter();
        let fact = facts
            .find(|fact| fact.name == name && fact.selector == selector && fact.directory == directory)?;
        Some(fact.scripts.clone())
    }

    fn is_program(&self, name: &str) -> Option<bool> {
        Some(self.programs.as_ref()?.iter().any(|program| program == name))
    }

    fn is_directory_uncertain(&self) -> bool {
        self.is_directory_uncertain
    }
}

/// Returns whether a command may need facts or create a file. This is much faster than the first
/// inspection in a process. If it is wrongly false, the facts are unknown, which is safe.
pub fn may_need_facts(command: &str) -> bool {
    let mut words = command.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let mut targets = command.split('>').skip(1).map(str::trim_start);
    words.any(|word| word.len() < 16 && in_word_list(&word.to_ascii_lowercase(), WORDS_THAT_NEED_FACTS))
        || targets.any(|target| !target.starts_with('&') && !target.starts_with("/dev/"))
        // As a subcommand, `install` needs no facts.
        || command.split([';', '&', '|', '(', '\n']).any(|part| part.split_whitespace().next() == Some("install"))
        || ["sed -i", " -delete", " --clear", "git archive", "node --run", "run-s", "run-p"]
            .iter()
            .any(|text| command.contains(text))
}

/// Returns whether a tool manages the whole contents of a directory with this name.
pub fn is_tool_directory(name: &str) -> bool {
    in_word_list(name, TOOL_DIRECTORIES) || name.ends_with(".egg-info")
}

/// Returns whether a directory with this name contains build output, provided that Git ignores it.
pub fn may_be_output_directory(name: &str) -> bool {
    is_output_directory(name)
        || in_word_list(name, AMBIGUOUS_DIRECTORIES)
        || ["build-", "dist-", "out-"]
            .iter()
            .any(|start| name.starts_with(start))
}

/// Returns whether a directory with this name almost always contains build output.
pub fn is_output_directory(name: &str) -> bool {
    is_tool_directory(name) || in_word_list(name, OUTPUT_DIRECTORIES) || name.starts_with("cmake-build-")
}

/// Returns whether a file with this name is build output, provided that Git ignores it.
pub fn has_output_extension(name: &str) -> bool {
    in_word_list(&extension(name), OUTPUT_EXTENSIONS)
}

/// Returns whether a file with this name is never build output, as a secret or a database is.
pub fn is_valuable(name: &str) -> bool {
    in_word_list(&extension(name), VALUABLE_EXTENSIONS) || name.starts_with(".env") || name == "PG_VERSION"
}

/// Returns the lowercase text after the last dot of a name, or an empty string.
pub(crate) fn extension(name: &str) -> String {
    name.rsplit_once('.').unwrap_or_default().1.to_ascii_lowercase()
}

/// Returns whether a name alone suggests build output or a temporary experiment.
pub(crate) fn looks_disposable(name: &str) -> bool {
    let first_word = name.split(['-', '_', '.']).find(|word| !word.is_empty());
    is_output_directory(name)
        || in_word_list(
            first_word.unwrap_or_default(),
            "tmp temp scratch repro reproduce reproduction",
        )
}

/// Returns the path under which a fact about `text` is listed, or `None` if it is not certain.
pub(crate) fn fact_path(directory: Option<&str>, text: &str) -> Option<String> {
    let path = NormalizedPath::resolve(directory.unwrap_or_default(), text);
    if !matches!(path.root, "/" | "~") || text.is_empty() || text.contains("${") || text.contains('\\') {
        return None;
    }
    // Only the file system can resolve `..`, because it may follow a symbolic link.
    Some(match text.split('/').any(|part| part == "..") {
        true if text.starts_with(['/', '~']) => text.to_owned(),
        true => format!("{}/{text}", directory?),
        false => format!("{}/{}", path.root.trim_end_matches('/'), path.parts.join("/")),
    })
}
