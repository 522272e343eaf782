//! Built-in knowledge about specific programs: which arguments make them dangerous, and which
//! programs run other programs.
//!
//! The shell inspector reports its findings about a command as *signals*, on which policy rules can
//! act. For example, `ShellEgress` means that the command accesses the network.
//!
//! Most signals name a specific risk, such as a recursive deletion. `ShellUnresolved` means that
//! the arguments make the program do something that the inspector cannot follow, such as running
//! another program. It prevents the command from counting as allowlisted. For example, the
//! allowlist entry `sort *` must not permit `sort --compress-program=./evil`.

use crate::inspect::file_path::NormalizedPath;
use crate::inspect::list_lookup::in_word_list;
use crate::inspector_signal::{Signal, Signals};

/// The arguments of a program.
#[derive(Clone, Copy)]
pub(super) struct Arguments<'a>(pub &'a [&'a str]);

impl<'a> Arguments<'a> {
    pub fn iter(self) -> impl Iterator<Item = &'a str> {
        self.0.iter().copied()
    }

    /// Iterates over the arguments that are not options.
    pub fn operands(self) -> impl Iterator<Item = &'a str> {
        let mut after_double_dash = false;
        self.iter().filter(move |word| {
            let is_operand = after_double_dash || !word.starts_with('-');
            after_double_dash |= *word == "--";
            is_operand
        })
    }

    /// Returns whether any of the space-separated `words` is an argument.
    pub fn contains_any(self, words: &str) -> bool {
        words.split(' ').any(|word| self.0.contains(&word))
    }

    /// Returns whether one of the options is present. Short options in `letters` may be part of a
    /// cluster such as `-rf`, and `long` options may be abbreviated.
    pub fn has_option(self, letters: &str, long: &[&str]) -> bool {
        self.iter().any(|word| match word.strip_prefix("--") {
            Some(option) => {
                let name = option.split('=').next().unwrap_or(option);
                !name.is_empty() && long.iter().any(|long| long.starts_with(name))
            }
            None => word
                .strip_prefix('-')
                .is_some_and(|cluster| letters.chars().any(|letter| cluster.contains(letter))),
        })
    }
}

/// Returns the signals for running the program `name` in the working directory `directory`.
pub(super) fn risks(name: &str, args: Arguments<'_>, directory: &str) -> Signals {
    use Signal as S;
    let mut found = Signals::NONE;
    let paths = || {
        args.operands()
            .map(|path| NormalizedPath::resolve(directory, path))
    };
    let has_operand_prefix = |prefixes: &[&str]| {
        args.operands()
            .any(|word| prefixes.iter().any(|prefix| word.starts_with(prefix)))
    };
    match name {
        // A dry run changes nothing, but `publish --dry-run` can still contact the registry.
        _ if is_dry_run(name, args) => found.insert_if(S::ShellEgress, args.contains_any("publish")),
        _ if deletes(name) => {
            let is_recursive = if name == "rm" {
                args.has_option("rR", &["recursive"])
            } else {
                let is_recursive_flag = |word: &str| word.starts_with("-r") || word.starts_with("-R");
                args.contains_any("/s /S") || args.iter().any(is_recursive_flag)
            };
            found.insert_if(S::ShellDeleteRecursive, is_recursive);
            let has_wildcard = args.operands().any(|path| path.contains(['*', '?']));
            found.insert_if(S::ShellDeleteGlob, has_wildcard);
            for path in paths() {
                found.insert_if(S::ShellDeleteRoot, path.is_root_or_home());
                found.insert_if(S::ShellDeleteSystem, path.is_system());
                found.insert_if(S::ShellDiskWrite, path.is_disk());
            }
        }
        "find" => found.insert_if(S::ShellFindDelete, args.contains_any("-delete")),
        "git" => found |= git_risks(args),
        "chmod" => {
            // The mode is the first operand, unless it looks like an option, as in `-x,o+w`.
            let is_dashed_mode = |word: &&str| word.starts_with('-') && !word.starts_with("--");
            let mode_lists = args.operands().take(1).chain(args.iter().filter(is_dashed_mode));
            for mode in mode_lists.flat_map(|modes| modes.split(',')) {
                let bits = u32::from_str_radix(mode, 8).unwrap_or(0);
                let (users, rights) = mode.split_once(['+', '=']).unwrap_or_default();
                let lets_others_write = users.contains(['o', 'a']) && rights.contains(['w', 'u']);
                // In an octal mode, 0o2 lets everyone write and 0o4000 is the setuid bit.
                found.insert_if(S::ShellWorldWritable, bits & 0o2 != 0 || lets_others_write);
                found.insert_if(S::ShellPrivilege, bits & 0o4000 != 0 || rights.contains('s'));
            }
        }
        "sudo" | "doas" | "su" | "pkexec" | "runuser" | "runas" | "setcap" => found |= S::ShellPrivilege,
        "curl" => {
            found |= S::ShellEgress;
            // The method in `-XPOST` is not a cluster of options.
            let args: Vec<_> = args.iter().filter(|word| !word.starts_with("-X")).collect();
            let args = Arguments(&args);
            // A configuration file can contain any other option.
            found.insert_if(S::ShellUnresolved, args.has_option("K", &["config"]));
            let writes_file = args.has_option("oO", &["output", "remote-name"]);
            found.insert_if(S::ShellDownload, writes_file);
        }
        "wget" => {
            found |= S::ShellEgress;
            let writes_to_stdout = args.iter().any(|word| word == "-" || word.ends_with("O-"));
            found.insert_if(S::ShellDownload, !writes_to_stdout);
        }
        "nc" | "ncat" | "netcat" | "socat" => {
            found |= S::ShellEgress;
            let runs_program = args.has_option("ec", &["exec", "sh-exec"])
                || has_operand_prefix(&["exec:", "EXEC:", "system:", "SYSTEM:"]);
            found.insert_if(S::ShellReverseShell, runs_program);
        }
        "rsync" => {
            found.insert_if(S::ShellEgress, args.operands().any(|path| path.contains(':')));
            let deletes_files = args.iter().any(|word| word.starts_with("--del"));
            found.insert_if(S::ShellDeleteRecursive, deletes_files);
            found.insert_if(S::ShellUnresolved, args.has_option("e", &["rsh"]));
        }
        "npm" | "pnpm" | "yarn" | "cargo" | "poetry" | "uv" | "twine" | "gem" | "mvn" | "nuget" | "pip"
        | "pip3" => {
            let uses_registry = args.contains_any("install i add view info show search download");
            let has_url = args.iter().any(|word| word.contains("://"));
            found.insert_if(S::ShellEgress, uses_registry || has_url);
            // npm accepts abbreviated subcommands.
            let publishes = args.contains_any("publish unpublish upload push deploy")
                || name == "npm" && args.contains_any("pu pub publ publi publis")
                || has_operand_prefix(&["unpu"]);
            found.insert_if(S::ShellPublish, publishes);
        }
        "docker" | "podman" | "docker-compose" | "nerdctl" => {
            let is_forced = args.contains_any("rm rmi remove")
                && (args.contains_any("volume") || args.has_option("fv", &["force", "volumes"]));
            let removes_data =
                args.contains_any("prune") || args.contains_any("down") && args.has_option("v", &["volumes"]);
            found.insert_if(S::ShellContainerDestroy, is_forced || removes_data);
            found.insert_if(S::ShellPublish, args.contains_any("push --push"));
            found.insert_if(S::ShellPrivilege, args.contains_any("--privileged"));
            found.insert_if(S::ShellUnresolved, args.contains_any("run exec"));
        }
        "aws" | "az" | "gcloud" | "gsutil" | "doctl" | "gh" | "terraform" | "tofu" | "pulumi" => {
            let deletes_resources = args.contains_any("rm rb -destroy --delete")
                || has_operand_prefix(&["delete", "terminate", "destroy", "purge"]);
            found.insert_if(S::ShellCloudDelete, deletes_resources);
            found.insert_if(S::ShellEgress, name == "gh" || args.contains_any("cp sync api"));
        }
        "kubectl" | "oc" | "helm" => {
            found.insert_if(S::ShellClusterDelete, args.contains_any("delete uninstall drain"));
            found.insert_if(S::ShellUnresolved, args.contains_any("run exec"));
        }
        "dd" => {
            let mut outputs = args.iter().filter_map(|word| word.strip_prefix("of="));
            let writes_disk = outputs.any(|path| NormalizedPath::resolve(directory, path).is_disk());
            found.insert_if(S::ShellDiskWrite, writes_disk);
        }
        "tee" | "cp" | "mv" | "ln" | "install" => {
            found.insert_if(S::ShellDiskWrite, paths().any(|path| path.is_disk()));
            // `cp` and `install` write only to their last operand, unless an option names the
            // target or takes a value that looks like an operand. Otherwise, every operand is
            // treated as a possible target.
            let writes_only_last = in_word_list(name, "cp install")
                && !args.has_option("tmogS", &["target-directory", "suffix", "mode"]);
            let last_index = args.operands().count().saturating_sub(1);
            for target in paths().skip(if writes_only_last { last_index } else { 0 }) {
                let is_system_file = target.is_system() && !target.may_be_stream();
                found.insert_if(S::PathSystem, is_system_file || target.is_git_metadata());
            }
        }
        // These common programs have options that run another program or write a file.
        "awk" | "gawk" | "mawk" => {
            let has_side_effects = args
                .operands()
                .any(|program| program.contains("system") || program.contains(['|', '>', '@']));
            let loads_code = args.has_option("fEeil", &["file", "exec", "source", "include", "load"]);
            found.insert_if(S::ShellUnresolved, has_side_effects || loads_code);
        }
        "sed" => found.insert_if(S::ShellUnresolved, !is_harmless_sed(args)),
        "tar" => found.insert_if(S::ShellUnresolved, tar_runs_program(args)),
        "sort" => found.insert_if(
            S::ShellUnresolved,
            args.has_option("o", &["output", "compress-program"]),
        ),
        "rg" => found.insert_if(S::ShellUnresolved, args.has_option("", &["pre", "hostname-bin"])),
        // Some forms of these shell built-ins assign variables, run commands or change how the
        // shell treats later commands. For example, `printf -v PATH …` assigns to `PATH`.
        "printf" if args.operands().take(1).any(assigns_variable) => found |= S::ShellUnresolved,
        "export" | "jobs" => found.insert_if(S::ShellUnresolved, args.has_option("aAfx", &[])),
        "printf" | "test" | "[" | "wait" => found.insert_if(S::ShellUnresolved, args.has_option("vp", &[])),
        // The options `-k`, `-H` and `-B` affect assignments, history expansion and brace
        // expansion.
        "set" => {
            let is_harmless = |word: &str| in_word_list(word, "pipefail errexit nounset +e +x");
            let changes_parsing = args.has_option("kHB", &[]) || !args.operands().all(is_harmless);
            found.insert_if(S::ShellUnresolved, changes_parsing);
        }
        _ if name.starts_with("mkfs")
            || in_word_list(name, "mke2fs mkswap wipefs fdisk sfdisk sgdisk parted blkdiscard") =>
        {
            found |= S::ShellDiskWrite
        }
        _ => {
            found.insert_if(S::ShellEgress, in_word_list(name, NETWORK_PROGRAMS));
            found.insert_if(S::ShellUnresolved, in_word_list(name, UNANALYZABLE_COMMANDS));
        }
    }
    found
}

/// Returns whether tar is told to run another program, or to use an archive on a remote host.
fn tar_runs_program(args: Arguments<'_>) -> bool {
    const LONG_OPTIONS: &[&str] = &[
        "to-command",
        "checkpoint-action",
        "use-compress-program",
        "rsh-command",
        "info-script",
        "new-volume-script",
    ];
    // The first argument of tar is a cluster of options even without a dash.
    args.0.first().is_some_and(|first| first.contains(['I', 'F']))
        || args.iter().any(|word| word.contains(':'))
        || args.has_option("IF", LONG_OPTIONS)
}

/// Returns whether the command is a dry run or a listing, in a form that no other argument can
/// override.
fn is_dry_run(name: &str, args: Arguments<'_>) -> bool {
    match (name, args.0) {
        ("npm" | "pnpm" | "poetry" | "uv", ["publish", "--dry-run"]) => true,
        ("cargo", ["publish", ..]) => args.contains_any("--dry-run") && !args.contains_any("--"),
        ("fdisk" | "sfdisk" | "parted", ["-l" | "--list", disks @ ..]) => {
            disks.iter().all(|disk| disk.starts_with("/dev/"))
        }
        _ => false,
    }
}

/// Programs that always access the network.
const NETWORK_PROGRAMS: &str = "ssh scp sftp ftp tftp telnet http https aria2c rclone dig nslookup host ping mail sendmail iwr irm \
    invoke-webrequest invoke-restmethod";

/// Commands that change the meaning of later words, or that run code which this inspector does not
/// analyze.
const UNANALYZABLE_COMMANDS: &str = "for case select function coproc if then elif else while until do alias unset read mapfile readarray declare typeset local readonly let \
    getopts shopt enable hash fc bind compgen popd chroot nsenter unshare flock script strace ltrace gdb taskset chrt fakeroot systemd-run at crontab tmux screen \
    expect parallel runuser iex invoke-expression psql mysql sqlite3 redis-cli mongosh vi vim ex ed";

/// Returns whether a printf format contains `%n`, which assigns to a variable.
fn assigns_variable(format: &str) -> bool {
    let is_modifier = |c: char| !c.is_ascii_alphabetic() && c != '\\' || "hjlLtz".contains(c);
    format
        .split('%')
        .skip(1)
        .any(|rest| rest.trim_start_matches(is_modifier).starts_with('n'))
}

/// Returns whether the file names that a wildcard expands to could be taken for options,
/// subcommands or scripts of `program`. `are_paths` is true if all of the names start like a path.
pub(super) fn is_glob_sensitive(program: &str, are_paths: bool) -> bool {
    const ANALYZED_PROGRAMS: &str = "find git tar rsync sort rg test [ printf wait export jobs set npm pnpm yarn cargo docker kubectl helm aws gh terraform";
    let name = program.rsplit('/').next().unwrap_or(program);
    in_word_list(name, "sed awk gawk mawk sh bash dash ash zsh ksh")
        || !are_paths && in_word_list(name, ANALYZED_PROGRAMS)
}

/// Returns the index of the pattern argument of `grep` or `jq`, which is not a file even if it
/// looks like one.
pub(super) fn search_pattern_index(line: &[&str]) -> Option<usize> {
    let ["grep" | "jq", rest @ ..] = line else {
        return None;
    };
    // Only flags without a value may precede the pattern, because any other option could change its
    // position.
    let is_simple_flag =
        |letters: &str| !letters.is_empty() && letters.chars().all(|c| "nirlcqvwE".contains(c));
    let flag_count = rest
        .iter()
        .take_while(|word| word.strip_prefix('-').is_some_and(is_simple_flag))
        .count();
    let has_other_options = rest.iter().skip(flag_count).any(|word| word.starts_with('-'));
    (!has_other_options).then_some(flag_count + 1)
}

/// Returns whether `name` is a program that deletes files, on Unix or Windows.
pub(super) fn deletes(name: &str) -> bool {
    matches!(
        name,
        "rm" | "rmdir" | "unlink" | "shred" | "del" | "erase" | "rd" | "remove-item"
    )
}

/// The recognized Git subcommands. Any other could be an alias, a helper or a plumbing command that
/// runs arbitrary programs.
const GIT_SUBCOMMANDS: &str = "status diff log show add commit push pull fetch clone checkout switch restore branch tag merge rebase reset revert \
    stash cherry-pick cherry rm mv clean init config remote submodule worktree bisect blame grep describe shortlog reflog apply am format-patch \
    archive notes gc fsck version ls-files ls-tree ls-remote rev-parse rev-list merge-base cat-file show-ref for-each-ref symbolic-ref \
    check-ignore diff-tree range-diff name-rev count-objects sparse-checkout";

/// Returns the signals for running Git with these arguments.
fn git_risks(args: Arguments<'_>) -> Signals {
    let mut found = Signals::NONE;
    let mut rest = args.0;
    // Skip the global options to find the subcommand and its arguments.
    let (subcommand, args) = loop {
        rest = match rest {
            [] | ["--version"] => return found,
            ["-C", _, more @ ..] | ["--no-pager", more @ ..] => more,
            // Git settings can specify programs to run, such as an alias, a pager or a helper.
            [option @ ("-c" | "--git-dir" | "--work-tree"), _, more @ ..] | [option, more @ ..]
                if option.starts_with('-') =>
            {
                found |= Signal::ShellUnresolved;
                more
            }
            [subcommand, more @ ..] => break (*subcommand, Arguments(more)),
        };
    };
    // Deleting a remote branch counts as a force push. The refspec `+main` forces the update, and
    // `:main` deletes the branch.
    let is_forced = args.has_option("fd", &["force-with-lease", "mirror", "delete", "prune"])
        || args.operands().any(|refspec| refspec.starts_with(['+', ':']));
    found.insert_if(Signal::ShellForcePush, subcommand == "push" && is_forced);
    let uses_network = in_word_list(subcommand, "push pull fetch clone ls-remote")
        || in_word_list(subcommand, "remote submodule")
            && args.contains_any("add update show prune set-head")
        || subcommand == "archive" && args.has_option("", &["remote"]);
    found.insert_if(Signal::ShellEgress, uses_network);
    let deletes_untracked = subcommand == "clean" && args.has_option("f", &["force"]);
    found.insert_if(Signal::ShellDeleteRecursive, deletes_untracked);
    // These options run another program or write a file.
    let short_options = match subcommand {
        "rebase" => "x",
        "grep" => "O",
        "clone" => "uc",
        "archive" | "format-patch" => "o",
        _ => "",
    };
    let runs_program = args.has_option(
        short_options,
        &[
            "exec",
            "upload-pack",
            "receive-pack",
            "open-files-in-pager",
            "template",
            "output",
            "config",
        ],
    );
    let sets_identity = matches!(
        args.0,
        ["user.name" | "user.email", _] | ["--global" | "--local", "user.name" | "user.email", _]
    );
    let changes_config = subcommand == "config" && args.operands().count() > 1 && !sets_identity;
    let runs_per_item =
        in_word_list(subcommand, "bisect submodule") && args.contains_any("run foreach visualize view");
    found.insert_if(
        Signal::ShellUnresolved,
        runs_program || changes_config || runs_per_item,
    );
    found.insert_if(
        Signal::ShellUnresolved,
        !in_word_list(subcommand, GIT_SUBCOMMANDS),
    );
    found
}

/// Returns whether sed has a single script that only prints, deletes, quits or substitutes. Other
/// scripts can run programs and write files.
fn is_harmless_sed(args: Arguments<'_>) -> bool {
    // The caller checks the file of `sed -i` in the same way as a redirection.
    let args = match args.0 {
        ["-i", rest @ ..] if rest.len() == 2 => Arguments(rest),
        _ => args,
    };
    let is_harmless = |word: &str| !word.starts_with('-') || in_word_list(word, "-n -E -r");
    let has_one_script = args.iter().all(is_harmless);
    let script = args.operands().next().unwrap_or_default();
    // Skip a leading line address, such as `1,5` or `$`. The rest must be `p`, `d`, `q` or
    // `s/old/new/` with an optional `g`.
    let script = script.trim_start_matches(|c: char| c.is_ascii_digit() || matches!(c, ',' | '$'));
    has_one_script
        && matches!(
            script.splitn(4, '/').collect::<Vec<_>>().as_slice(),
            ["p" | "d" | "q"] | ["s", _, _, "" | "g"]
        )
}

/// Programs that run their remaining arguments as a command. Each entry has the program names, the
/// flags, the options that take a value, and the number of operands before the command.
const WRAPPERS: [(&str, &str, &str, usize); 14] = [
    ("sudo", "-E -H -n -S -k -b", "-u -g -p", 0),
    ("doas", "-n", "-u", 0),
    ("pkexec", "", "--user", 0),
    ("env", "- -i", "-u", 0),
    ("timeout", "--foreground --preserve-status", "-s -k", 1),
    ("nice", "", "-n", 0),
    ("ionice", "", "-c -n", 0),
    ("stdbuf", "-oL -eL -o0", "-i -o -e", 0),
    ("time", "-p -v", "", 0),
    ("command", "-p", "", 0),
    ("exec", "", "", 0),
    ("setsid", "-f -w", "", 0),
    ("nohup builtin busybox toybox noglob", "", "", 0),
    ("xargs", "-0 -r -t", "-n -P -I -L -d", 0),
];

/// Returns the command that a wrapper runs, and whether all of the wrapper's own arguments were
/// recognized. Returns `None` if `name` is not a wrapper.
///
/// For example, `timeout -s KILL 5 make test` runs `make test`. An unrecognized option might take a
/// value, in which case the returned command starts at the wrong word.
pub(super) fn wrapped_command<'a>(name: &str, mut rest: &'a [&'a str]) -> Option<(&'a [&'a str], bool)> {
    let (_, flags, with_value, operands) = WRAPPERS
        .into_iter()
        .find(|(names, ..)| in_word_list(name, names))?;
    let mut is_understood = true;
    loop {
        rest = match rest {
            // `command -v` only describes the command and does not run it.
            ["-v" | "-V", ..] if name == "command" => &[],
            [option, _, more @ ..] if in_word_list(option, with_value) => more,
            [option, more @ ..] if option.starts_with('-') => {
                is_understood &= *option == "--" || in_word_list(option, flags);
                more
            }
            [assignment, more @ ..] if assignment.contains('=') => {
                // Wrappers other than `env` and `sudo` would run this word as the program.
                is_understood &= in_word_list(name, "env sudo") && !is_sensitive_assignment(assignment);
                more
            }
            _ => return Some((rest.get(operands..).unwrap_or_default(), is_understood)),
        };
    }
}

/// Returns whether an assignment changes how commands are parsed or which programs run, or targets
/// a variable that the shell sets itself.
pub(super) fn is_sensitive_assignment(assignment: &str) -> bool {
    let name = assignment.split('=').next().unwrap_or_default();
    ["LD_", "DYLD_", "BASH", "GIT_", "PS"]
        .iter()
        .any(|start| name.starts_with(start))
        // A name that ends in `+` or `]` appends to a variable or assigns to an array element.
        || name.ends_with(['+', ']'])
        || in_word_list(
            name,
            "_ IFS PATH CDPATH HOME ENV SHELL SHELLOPTS GLOBIGNORE PROMPT_COMMAND PAGER EDITOR NODE_OPTIONS PERL5OPT \
            PWD OLDPWD RANDOM SRANDOM SECONDS LINENO OPTIND HISTCMD PIPESTATUS FUNCNAME DIRSTACK GROUPS UID EUID PPID",
        )
}
