//! The facts that a client reports about the machine on which a tool would run.
//!
//! They are inputs of a call, like its working directory, so inspecting the call again gives the
//! same result. A fact that is not listed is unknown. `docs/reference/signals.md` explains how
//! they are collected and used.

/// The maximum number of items in each list. The inspectors search the lists linearly.
pub const FACTS_MAX: usize = 256;
/// The maximum length of all texts in the facts of one call, in bytes. The work limit of a call
/// does not suffice for longer scripts.
pub const FACT_BYTES_MAX: usize = 64 << 10;

crate::string_enum! {
    /// The effect of a command on the files at and below a path.
    pub enum FileAction {
        /// It deletes or replaces all of them. The path can have wildcards.
        0 Delete "delete",
        /// It discards the changes to tracked files.
        1 Restore "restore",
        /// It discards the changes to tracked files in the whole repository that contains the path.
        2 Reset "reset",
        /// It deletes the untracked files that are not ignored.
        3 Clean "clean",
        /// It deletes all untracked files.
        4 CleanIgnored "clean_ignored",
        /// Like `Restore`, but it is meant to replace the files that have merge conflicts.
        5 Resolve "resolve",
        /// It replaces the path, if that is a regular file.
        6 Replace "replace",
        /// It uses the file as a source. An existing file has a state only if the agent created it:
        /// `Committed` for a version from Git, and otherwise `Disposable`.
        7 CopyFrom "copy_from",
        /// It deletes a path in a temporary directory. Temporary files are ignored. Project files and
        /// the targets of links are checked.
        8 DeleteTemporary "delete_temporary",
        /// It searches the parent of the path recursively, and deletes each entry whose name
        /// matches the last component. That component can start with `*`.
        9 DeleteMatches "delete_matches",
        /// Like `Replace`, but it follows a symbolic link.
        10 Overwrite "overwrite",
        /// It can replace any of them, except for Git's own files.
        11 Merge "merge",
        /// It replaces those that are also in an archive, whose path follows on a second line.
        12 Extract "extract",
    }

    /// The state of the most valuable affected file. The variants are in ascending order.
    pub enum FileState {
        /// No file is affected.
        0 Missing "missing",
        /// Build output, or files that the agent created in this run and that are unchanged since.
        1 Disposable "disposable",
        /// Files that Git can restore from the current commit.
        2 Committed "committed",
        /// Any other files.
        3 Unsaved "unsaved",
    }
}

crate::stored! {
    /// The facts for one call.
    #[derive(Default)]
    pub struct MachineFacts {
        /// The project directory in other worktrees of its repository.
        0 worktrees: Vec<String>,
        /// The states of the files that the call would delete, replace or discard.
        1 files: Vec<FileFact>,
        /// The package scripts that the call would run.
        2 scripts: Vec<ScriptFact>,
        /// Whether the tool can run in another directory than the one that the call reports.
        3 is_directory_uncertain: bool,
        /// The arguments of unknown programs that name installed programs, if they were looked up.
        4 programs: Option<Vec<String>>,
    }

    /// The state of the files that one action would affect.
    pub struct FileFact {
        /// The action.
        0 action: FileAction,
        /// The path, which starts with `/` or `~`.
        1 path: String,
        /// The result.
        2 state: FileState,
    }

    /// The scripts that a package manager runs for one name.
    pub struct ScriptFact {
        /// The working directory of the package manager.
        0 directory: String,
        /// The packages that the command selects, or an empty string for the nearest one.
        1 selector: String,
        /// The name in the command.
        2 name: String,
        /// The scripts, including those that run before and after the named one.
        3 scripts: Vec<PackageScript>,
    }

    /// An entry of `scripts` in a `package.json` file.
    pub struct PackageScript {
        /// The directory of the file.
        0 directory: String,
        /// The key of the entry.
        1 name: String,
        /// The shell code.
        2 text: String,
    }
}

impl MachineFacts {
    /// Iterates over all paths, names and scripts.
    pub fn texts(&self) -> impl Iterator<Item = &String> {
        let scripts = self.scripts.iter().flat_map(|fact| {
            let scripts = fact.scripts.iter();
            let texts = scripts.flat_map(|script| [&script.directory, &script.name, &script.text]);
            texts.chain([&fact.directory, &fact.selector, &fact.name])
        });
        let paths = self.files.iter().map(|fact| &fact.path);
        self.worktrees
            .iter()
            .chain(self.programs.iter().flatten())
            .chain(paths)
            .chain(scripts)
    }

    /// Returns whether the facts are within [`FACTS_MAX`] and [`FACT_BYTES_MAX`].
    pub fn is_within_limits(&self) -> bool {
        let scripts = self.scripts.iter().map(|fact| fact.scripts.len()).sum();
        let counts = [
            self.worktrees.len(),
            self.files.len(),
            self.programs.as_ref().map_or(0, Vec::len),
            self.scripts.len(),
            scripts,
        ];
        counts.iter().all(|count| *count <= FACTS_MAX)
            && self.texts().map(String::len).sum::<usize>() <= FACT_BYTES_MAX
    }
}
