//! What is known of programs: their bad signs, and which of them run others.

use crate::inspect::lookup::among;
use crate::inspect::path::NormalizedPath;
use crate::signal::{Signal, Signals};

/// The arguments of a program.
#[derive(Clone, Copy)]
pub(super) struct Arguments<'a>(pub &'a [&'a str]);

impl<'a> Arguments<'a> {
    pub fn operands(self) -> impl Iterator<Item = &'a str> {
        let mut are_options_over = false;
        self.0.iter().copied().filter(move |word| {
            let is_operand = are_options_over || !word.starts_with('-');
            are_options_over |= *word == "--";
            is_operand
        })
    }

    /// Says whether any of these words is there.
    pub fn have(self, words: &str) -> bool {
        words.split(' ').any(|word| self.0.contains(&word))
    }

    /// Says whether any of these options is there: letters, also in a cluster, and long ones, also cut short.
    pub fn option(self, letters: &str, long: &[&str]) -> bool {
        self.0
            .iter()
            .any(|word| match (word.strip_prefix("--"), word.strip_prefix('-')) {
                (Some(name), _) => {
                    let name = name.split('=').next().unwrap_or(name);
                    !name.is_empty() && long.iter().any(|long| long.starts_with(name))
                }
                (None, Some(cluster)) => letters.chars().any(|letter| cluster.contains(letter)),
                (None, None) => false,
            })
    }
}

/// The bad signs of one program, run in a folder.
pub(super) fn signs(name: &str, args: Arguments<'_>, folder: &str) -> Signals {
    use Signal as S;
    let mut found = Signals::NONE;
    let places = || args.operands().map(|path| NormalizedPath::of(folder, path));
    let verb = |starts: &[&str]| {
        args.operands()
            .any(|word| starts.iter().any(|start| word.starts_with(start)))
    };
    match name {
        _ if only_shows(name, args) => found.note(S::ShellEgress, args.have("publish")),
        _ if deletes(name) => {
            let is_recursive = match name {
                "rm" => args.option("rR", &["recursive"]),
                _ => {
                    args.have("/s /S")
                        || args
                            .0
                            .iter()
                            .any(|word| word.starts_with("-r") || word.starts_with("-R"))
                }
            };
            found.note(S::ShellDeleteRecursive, is_recursive);
            found.note(
                S::ShellDeleteGlob,
                args.operands().any(|path| path.contains(['*', '?'])),
            );
            for place in places() {
                found.note(S::ShellDeleteRoot, place.is_root());
                found.note(S::ShellDeleteSystem, place.is_system());
                found.note(S::ShellDiskWrite, place.is_disk());
            }
        }
        "find" => found.note(S::ShellFindDelete, args.have("-delete")),
        "git" => found |= git(args),
        "chmod" => {
            let dashed = args
                .0
                .iter()
                .copied()
                .filter(|word| word.starts_with('-') && !word.starts_with("--"));
            for mode in args
                .operands()
                .take(1)
                .chain(dashed)
                .flat_map(|modes| modes.split(','))
            {
                let bits = u32::from_str_radix(mode, 8).unwrap_or(0);
                let (who, rights) = mode.split_once(['+', '=']).unwrap_or_default();
                found.note(
                    S::ShellWorldWritable,
                    bits & 0o2 != 0 || who.contains(['o', 'a']) && rights.contains(['w', 'u']),
                );
                found.note(S::ShellPrivilege, bits & 0o4000 != 0 || rights.contains('s'));
            }
        }
        "sudo" | "doas" | "su" | "pkexec" | "runuser" | "runas" | "setcap" => found |= S::ShellPrivilege,
        "curl" => {
            found |= S::ShellEgress;
            let args: Vec<_> = args
                .0
                .iter()
                .copied()
                .filter(|word| !word.starts_with("-X"))
                .collect();
            found.note(S::ShellUnresolved, Arguments(&args).option("K", &["config"]));
            found.note(
                S::ShellDownload,
                Arguments(&args).option("oO", &["output", "remote-name"]),
            );
        }
        "wget" => {
            found |= S::ShellEgress;
            found.note(
                S::ShellDownload,
                !args.0.iter().any(|word| *word == "-" || word.ends_with("O-")),
            );
        }
        "nc" | "ncat" | "netcat" | "socat" => {
            found |= S::ShellEgress;
            let runs =
                args.option("ec", &["exec", "sh-exec"]) || verb(&["exec:", "EXEC:", "system:", "SYSTEM:"]);
            found.note(S::ShellReverseShell, runs);
        }
        "rsync" => {
            found.note(S::ShellEgress, args.operands().any(|path| path.contains(':')));
            found.note(
                S::ShellDeleteRecursive,
                args.0.iter().any(|word| word.starts_with("--del")),
            );
            found.note(S::ShellUnresolved, args.option("e", &["rsh"]));
        }
        "npm" | "pnpm" | "yarn" | "cargo" | "poetry" | "uv" | "twine" | "gem" | "mvn" | "nuget" | "pip"
        | "pip3" => {
            found.note(
                S::ShellEgress,
                args.have("install i add view info show search download")
                    || args.0.iter().any(|word| word.contains("://")),
            );
            // npm takes any beginning of a verb.
            found.note(
                S::ShellPublish,
                name == "npm" && args.have("pu pub publ publi publis") || verb(&["unpu"]),
            );
            found.note(S::ShellPublish, args.have("publish unpublish upload push deploy"));
        }
        "docker" | "podman" | "docker-compose" | "nerdctl" => {
            let is_forced = args.have("rm rmi remove")
                && (args.have("volume") || args.option("fv", &["force", "volumes"]));
            found.note(
                S::ShellContainerDestroy,
                is_forced || args.have("prune") || args.have("down") && args.option("v", &["volumes"]),
            );
            found.note(S::ShellPublish, args.have("push --push"));
            found.note(S::ShellPrivilege, args.have("--privileged"));
            found.note(S::ShellUnresolved, args.have("run exec"));
        }
        "aws" | "az" | "gcloud" | "gsutil" | "doctl" | "gh" | "terraform" | "tofu" | "pulumi" => {
            found.note(
                S::ShellCloudDelete,
                args.have("rm rb -destroy --delete") || verb(&["delete", "terminate", "destroy", "purge"]),
            );
            found.note(S::ShellEgress, name == "gh" || args.have("cp sync api"));
        }
        "kubectl" | "oc" | "helm" => {
            found.note(S::ShellClusterDelete, args.have("delete uninstall drain"));
            found.note(S::ShellUnresolved, args.have("run exec"));
        }
        "dd" => {
            let mut written = args.0.iter().filter_map(|word| word.strip_prefix("of="));
            found.note(
                S::ShellDiskWrite,
                written.any(|path| NormalizedPath::of(folder, path).is_disk()),
            );
        }
        "tee" | "cp" | "mv" | "ln" | "install" => {
            found.note(S::ShellDiskWrite, places().any(|place| place.is_disk()));
            let writes_last =
                among(name, "cp install") && !args.option("tmogS", &["target-directory", "suffix", "mode"]);
            let mut written = places().skip(if writes_last {
                args.operands().count().saturating_sub(1)
            } else {
                0
            });
            found.note(
                S::PathSystem,
                written.any(|place| place.is_system() && !place.may_be_stream() || place.is_of_git()),
            );
        }
        // Everyday programs that can be told to run another, or to write a file.
        "awk" | "gawk" | "mawk" => {
            let acts = args
                .operands()
                .any(|program| program.contains("system") || program.contains(['|', '>', '@']));
            found.note(
                S::ShellUnresolved,
                acts || args.option("fEeil", &["file", "exec", "source", "include", "load"]),
            );
        }
        "sed" => found.note(S::ShellUnresolved, !is_plain_sed(args)),
        "tar" => found.note(
            S::ShellUnresolved,
            // Its first options need no dash.
            args.0.first().is_some_and(|first| first.contains(['I', 'F']))
                || args.0.iter().any(|word| word.contains(':'))
                || args.option(
                    "IF",
                    &[
                        "to-command",
                        "checkpoint-action",
                        "use-compress-program",
                        "rsh-command",
                        "info-script",
                        "new-volume-script",
                    ],
                ),
        ),
        "sort" => found.note(
            S::ShellUnresolved,
            args.option("o", &["output", "compress-program"]),
        ),
        "rg" => found.note(S::ShellUnresolved, args.option("", &["pre", "hostname-bin"])),
        "printf" if args.operands().take(1).any(counts_into_variable) => found |= S::ShellUnresolved,
        "export" | "jobs" => found.note(S::ShellUnresolved, args.option("aAfx", &[])),
        "printf" | "test" | "[" | "wait" => found.note(S::ShellUnresolved, args.option("vp", &[])),
        "set" => found.note(
            S::ShellUnresolved,
            args.option("kHB", &[])
                || args
                    .operands()
                    .any(|word| !among(word, "pipefail errexit nounset +e +x")),
        ),
        _ if name.starts_with("mkfs")
            || among(name, "mke2fs mkswap wipefs fdisk sfdisk sgdisk parted blkdiscard") =>
        {
            found |= S::ShellDiskWrite
        }
        _ => {
            found.note(S::ShellEgress, among(name, NETWORK));
            found.note(S::ShellUnresolved, among(name, UNREAD));
        }
    }
    found
}

/// Says whether a program is told to show and not to act, in a way that no other argument takes back.
fn only_shows(name: &str, args: Arguments<'_>) -> bool {
    match (name, args.0) {
        ("npm" | "pnpm" | "poetry" | "uv", ["publish", "--dry-run"]) => true,
        ("cargo", ["publish", ..]) => args.have("--dry-run") && !args.have("--"),
        ("fdisk" | "sfdisk" | "parted", ["-l" | "--list", disks @ ..]) => {
            disks.iter().all(|disk| disk.starts_with("/dev/"))
        }
        _ => false,
    }
}

const NETWORK: &str = "ssh scp sftp ftp tftp telnet http https aria2c rclone dig nslookup host ping mail sendmail iwr irm \
    invoke-webrequest invoke-restmethod";

/// What changes the meaning of later words, or runs what is not read here.
const UNREAD: &str = "for case select function coproc if then elif else while until do alias unset read mapfile readarray declare typeset local readonly let \
    getopts shopt enable hash fc bind compgen popd chroot nsenter unshare flock script strace ltrace gdb taskset chrt fakeroot systemd-run at crontab tmux screen \
    expect parallel runuser iex invoke-expression psql mysql sqlite3 redis-cli mongosh vi vim ex ed";

/// Of a format with `%n`.
fn counts_into_variable(format: &str) -> bool {
    let is_modifier = |c: char| !c.is_ascii_alphabetic() && c != '\\' || "hjlLtz".contains(c);
    format
        .split('%')
        .skip(1)
        .any(|rest| rest.trim_start_matches(is_modifier).starts_with('n'))
}

/// Says whether the names that wildcards stand for may be a program's options, verbs or scripts, which are read here.
pub(super) fn is_steered_by_names(program: &str, are_paths: bool) -> bool {
    const READ: &str = "find git tar rsync sort rg test [ printf wait export jobs set npm pnpm yarn cargo docker kubectl helm aws gh terraform";
    let name = program.rsplit('/').next().unwrap_or(program);
    among(name, "sed awk gawk mawk sh bash dash ash zsh ksh") || !are_paths && among(name, READ)
}

/// The place of the word that a command searches for, whatever file it seems to name.
pub(super) fn searched(line: &[&str]) -> Option<usize> {
    let ["grep" | "jq", rest @ ..] = line else {
        return None;
    };
    let is_plain = |letters: &str| !letters.is_empty() && letters.chars().all(|c| "nirlcqvwE".contains(c));
    let options = rest
        .iter()
        .take_while(|word| word.strip_prefix('-').is_some_and(is_plain))
        .count();
    let has_more = rest.iter().skip(options).any(|word| word.starts_with('-'));
    (!has_more).then_some(options + 1)
}

pub(super) fn deletes(name: &str) -> bool {
    matches!(
        name,
        "rm" | "rmdir" | "unlink" | "shred" | "del" | "erase" | "rd" | "remove-item"
    )
}

/// Any other may be an alias, a helper, or plumbing that runs what it is told.
const GIT_VERBS: &str = "status diff log show add commit push pull fetch clone checkout switch restore branch tag merge rebase reset revert \
    stash cherry-pick cherry rm mv clean init config remote submodule worktree bisect blame grep describe shortlog reflog apply am format-patch \
    archive notes gc fsck version ls-files ls-tree ls-remote rev-parse rev-list merge-base cat-file show-ref for-each-ref symbolic-ref \
    check-ignore diff-tree range-diff name-rev count-objects sparse-checkout";

fn git(args: Arguments<'_>) -> Signals {
    let mut found = Signals::NONE;
    let mut rest = args.0;
    let (verb, args) = loop {
        rest = match rest {
            [] | ["--version"] => return found,
            ["-C", _, more @ ..] | ["--no-pager", more @ ..] => more,
            // Settings name programs: an alias, a pager, a helper.
            [option @ ("-c" | "--git-dir" | "--work-tree"), _, more @ ..] | [option, more @ ..]
                if option.starts_with('-') =>
            {
                found |= Signal::ShellUnresolved;
                more
            }
            [verb, more @ ..] => break (*verb, Arguments(more)),
        };
    };
    let is_forced = args.option("fd", &["force-with-lease", "mirror", "delete", "prune"])
        || args.operands().any(|it| it.starts_with(['+', ':']));
    found.note(Signal::ShellForcePush, verb == "push" && is_forced);
    found.note(
        Signal::ShellEgress,
        among(verb, "push pull fetch clone ls-remote")
            || among(verb, "remote submodule") && args.have("add update show prune set-head")
            || verb == "archive" && args.option("", &["remote"]),
    );
    found.note(
        Signal::ShellDeleteRecursive,
        verb == "clean" && args.option("f", &["force"]),
    );
    let letters = match verb {
        "rebase" => "x",
        "grep" => "O",
        "clone" => "uc",
        "archive" | "format-patch" => "o",
        _ => "",
    };
    let runs = args.option(
        letters,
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
    let introduces = matches!(
        args.0,
        ["user.name" | "user.email", _] | ["--global" | "--local", "user.name" | "user.email", _]
    );
    let sets = verb == "config" && args.operands().count() > 1 && !introduces;
    let repeats = among(verb, "bisect submodule") && args.have("run foreach visualize view");
    found.note(
        Signal::ShellUnresolved,
        runs || sets || repeats || !among(verb, GIT_VERBS),
    );
    found
}

/// Says whether sed has one script that prints, deletes or replaces: others can run programs and write files.
fn is_plain_sed(args: Arguments<'_>) -> bool {
    // The file that it changes is looked at as a redirection is.
    let args = match args.0 {
        ["-i", rest @ ..] if rest.len() == 2 => Arguments(rest),
        _ => args,
    };
    let has_one_script = args
        .0
        .iter()
        .all(|word| !word.starts_with('-') || among(word, "-n -E -r"));
    let script = args.operands().next().unwrap_or_default();
    let script = script.trim_start_matches(|c: char| c.is_ascii_digit() || matches!(c, ',' | '$'));
    has_one_script
        && matches!(
            script.splitn(4, '/').collect::<Vec<_>>().as_slice(),
            ["p" | "d" | "q"] | ["s", _, _, "" | "g"]
        )
}

/// Programs that run the rest of their arguments: options that stand alone, options with a value, operands of their own.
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

/// The command that a wrapper runs, and whether all before it was understood; none of other programs.
pub(super) fn wrapped<'a>(name: &str, mut rest: &'a [&'a str]) -> Option<(&'a [&'a str], bool)> {
    let (_, alone, with_value, operands) = WRAPPERS.into_iter().find(|(names, ..)| among(name, names))?;
    let mut is_understood = true;
    loop {
        rest = match rest {
            ["-v" | "-V", ..] if name == "command" => &[],
            [option, _, more @ ..] if among(option, with_value) => more,
            [option, more @ ..] if option.starts_with('-') => {
                is_understood &= *option == "--" || among(option, alone);
                more
            }
            [assignment, more @ ..] if assignment.contains('=') => {
                // For others it is the program.
                is_understood &= among(name, "env sudo") && !steers(assignment);
                more
            }
            _ => return Some((rest.get(operands..).unwrap_or_default(), is_understood)),
        };
    }
}

/// Says whether an assignment changes what words mean or which programs run, or is to a variable that the shell sets.
pub(super) fn steers(assignment: &str) -> bool {
    let name = assignment.split('=').next().unwrap_or_default();
    ["LD_", "DYLD_", "BASH", "GIT_", "PS"]
        .iter()
        .any(|start| name.starts_with(start))
        || name.ends_with(['+', ']'])
        || among(
            name,
            "_ IFS PATH CDPATH HOME ENV SHELL SHELLOPTS GLOBIGNORE PROMPT_COMMAND PAGER EDITOR NODE_OPTIONS PERL5OPT \
            PWD OLDPWD RANDOM SRANDOM SECONDS LINENO OPTIND HISTCMD PIPESTATUS FUNCNAME DIRSTACK GROUPS UID EUID PPID",
        )
}
