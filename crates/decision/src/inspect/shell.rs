//! The shell inspector, which analyzes POSIX shell and Bash commands without running them.
//!
//! The inspector performs the same quote removal and expansions as a shell, so `r''m` is recognized
//! as `rm`. It then checks each simple command against the allowlist and against known dangerous
//! programs, and follows wrappers such as `sudo` and `sh -c` to the commands that they run.
//!
//! Findings are reported as *signals*, on which policy rules can act. For example, `ShellEgress`
//! means that the script accesses the network, and `ShellListed` that a command is allowlisted.
//!
//! The analysis has four recursive levels:
//!
//! 1. `analyze_script` splits a script into simple commands and tracks pipes and subshells.
//! 2. `analyze_command` expands one command's words, assignments and redirections.
//! 3. `analyze_program` checks the resulting program and arguments.
//! 4. `analyze_embedded` finds code in those arguments, as in `sh -c '…'`, and analyzes it in turn.
//!
//! Anything that depends on the state of the running shell produces the signal `shell.unresolved`,
//! which means that the analysis was inconclusive. The analysis continues after that, so that risks
//! are still reported. A value that cannot be determined, such as `$(date)`, is replaced with the
//! placeholder `$`. Each step consumes [`Fuel`] in rough proportion to its cost, which limits the
//! total work.

mod expand;
mod known_programs;
mod lex;

use base64ct::{Base64, Encoding as _};
use expand::{Field, Scope};
use known_programs::Arguments;
use lex::{Command, Part, Redirect, Terminator, Word};

use super::Context;
use super::file_path::{NormalizedPath, PATH_BYTES_MAX};
use super::list_lookup::{in_word_list, is_allowlisted};
use super::{secrets, url};
use crate::inspector_signal::{Signal, Signals};
use crate::tool_catalog::Inspect;
use crate::value::wildcard_pattern::Pattern;
use crate::work_limit::Fuel;

/// The maximum number of simple commands that are analyzed in one value.
const SHELL_COMMANDS_MAX: usize = 256;
/// The maximum nesting depth of commands that run other commands.
const SHELL_DEPTH_MAX: u32 = 4;

/// Inspects one shell script and adds its signals to `found`.
///
/// Returns `None` if the fuel runs out or the script has too many commands. The caller then adds
/// `shell.unresolved` and keeps the signals found so far.
pub(super) fn inspect(
    text: &str,
    inspect: &Inspect,
    _: &Context<'_>,
    fuel: &mut Fuel,
    found: &mut Signals,
) -> Option<()> {
    fuel.take(64)?;
    let mut shell = Shell {
        allowlist: &inspect.allowlist,
        fuel,
        found: Signals::NONE,
        command_count: 0,
        directory: String::new(),
        prints_environment: false,
    };
    let result = shell.analyze_script(text, 0);
    // Some risks are combinations of findings from different commands of the script.
    let has = |signal: Signal| shell.found.has(signal);
    let reads_secrets = has(Signal::ShellSecretPath) || shell.prints_environment;
    let leaks_secrets = reads_secrets && has(Signal::ShellEgress);
    found.insert_if(Signal::ShellSecretToNetwork, leaks_secrets);
    let runs_download = has(Signal::ShellDownload) && has(Signal::ShellRunFile);
    found.insert_if(Signal::ShellRemoteScript, runs_download);
    found.insert_if(Signal::ShellUnlisted, !has(Signal::ShellListed));
    *found |= shell.found;
    if found.has(Signal::ShellUnlisted) {
        *found = *found - Signal::ShellListed;
    }
    result
}

/// The data in a pipe, or `None` if it cannot be determined statically.
type Stream = Option<String>;

/// The state of the analysis of one script.
///
/// Methods return `None` if a limit stops the analysis. In an `Option<Stream>`, `Some(None)`
/// therefore means that the analysis continues but the command's output is unknown.
struct Shell<'s> {
    /// The patterns of the permitted commands.
    allowlist: &'s [Pattern],
    fuel: &'s mut Fuel,
    /// The signals found so far. Each command adds `ShellListed` or `ShellUnlisted`, so both can be
    /// present. The parent module removes `ShellListed` if any command was unlisted.
    found: Signals,
    /// The number of simple commands analyzed so far, including nested ones.
    command_count: usize,
    /// The working directory after the `cd` commands so far. It is empty before the first `cd`.
    directory: String,
    /// Whether a command prints the environment variables, which often contain secrets.
    prints_environment: bool,
}

impl Shell<'_> {
    /// Analyzes each command of a script. `depth` is the number of enclosing commands.
    fn analyze_script(&mut self, text: &str, depth: u32) -> Option<()> {
        if depth > SHELL_DEPTH_MAX {
            self.mark_unresolved_if(true);
            return Some(());
        }
        self.fuel.take(text.len() + self.directory.len() + 32)?;
        let script = lex::lex(text);
        self.fuel.take(script.token_count * 8)?;
        self.mark_unresolved_if(script.is_ambiguous);
        let mut scope = Scope::default();
        // These hold the operator before the current command, the output of the previous command,
        // and the name of the most recently defined function.
        let (mut previous_end, mut stream, mut function_name) = (Terminator::Sequence, None, None);
        // The working directory is restored when a subshell ends.
        let (initial_directory, mut directory_stack) = (self.directory.clone(), Vec::new());
        for command in &script.commands {
            let keywords = command.words.iter().take_while(|word| lex::is_keyword(word));
            let keyword_count = keywords.count();
            let words = command.words.get(keyword_count..)?;
            // After a keyword such as `if` or `while`, a subshell or a background job, the
            // inspector no longer knows which assignments have taken effect.
            scope.is_uncertain |= keyword_count > 0
                || matches!(
                    command.end,
                    Terminator::OpenParen | Terminator::CloseParen | Terminator::Background
                );
            // A fork bomb defines a function, as in `f()`, that pipes into itself or runs itself in
            // the background.
            match command.end {
                Terminator::OpenParen if previous_end != Terminator::CloseParen => {
                    function_name = words.last()
                }
                Terminator::Pipe | Terminator::Background => self.found.insert_if(
                    Signal::ShellForkBomb,
                    function_name.is_some() && function_name == words.first(),
                ),
                Terminator::OpenParen
                | Terminator::CloseParen
                | Terminator::Sequence
                | Terminator::Condition => {}
            }
            // The command's assignments are reliable only if it does not follow `&&` or `||`, is
            // not part of a pipeline, and has no redirection that could fail.
            let always_runs = previous_end == Terminator::Sequence
                && command.end != Terminator::Pipe
                && command.redirects.is_empty();
            let input = stream.filter(|_| previous_end == Terminator::Pipe);
            stream = self.analyze_command(command, words, input, (&mut scope, always_runs), depth)?;
            self.mark_unresolved_if(scope.has_guessed);
            previous_end = command.end;
            if previous_end == Terminator::OpenParen {
                self.fuel.take(self.directory.len())?;
                directory_stack.push(self.directory.clone());
            } else if previous_end == Terminator::CloseParen
                && let Some(outer) = directory_stack.pop()
            {
                self.directory = outer;
            }
        }
        self.directory = initial_directory;
        Some(())
    }

    /// Analyzes a simple command and returns its output. `words` are its words without leading
    /// keywords, `input` is the data piped into it, and `always_runs` is true if it runs
    /// unconditionally in the current shell.
    fn analyze_command(
        &mut self,
        command: &Command<'_>,
        words: &[Word<'_>],
        mut input: Stream,
        (scope, always_runs): (&mut Scope, bool),
        depth: u32,
    ) -> Option<Stream> {
        self.command_count += usize::from(!words.is_empty());
        (self.command_count <= SHELL_COMMANDS_MAX).then_some(())?;
        // Analyze the scripts inside command substitutions, such as `$(…)`.
        let redirect_targets = command.redirects.iter().map(|(_, word)| word);
        for part in words.iter().chain(redirect_targets).flatten() {
            if let Part::Substitution(script) = part {
                self.analyze_script(script, depth + 1)?;
            }
        }
        // Separate the leading assignments, as in `A=1 make`, from the program and its arguments.
        let (assignments, words) =
            words.split_at_checked(words.iter().take_while(|word| is_assignment(word)).count())?;
        let fields = self.expand_words(words, scope)?;
        for assignment in assignments {
            let assignment = scope.text(assignment, self.fuel)?;
            self.check_allowlist(&[&assignment])?;
            // In most shells, an assignment before a command applies only to that command.
            self.assign(&assignment, scope, always_runs && words.is_empty())?;
        }
        for (redirect, word) in &command.redirects {
            self.fuel.take(64)?;
            if *redirect == Redirect::HereDocument {
                input = Some(scope.text(word, self.fuel)?);
                continue;
            }
            // Any other redirection except a write may replace the piped input with unknown data.
            input = input.filter(|_| *redirect == Redirect::Write);
            for file in self.expand_words(std::slice::from_ref(word), scope)? {
                self.check_redirect(*redirect, &file.text)?;
            }
        }
        let line: Vec<_> = fields.iter().map(|field| field.text.as_str()).collect();
        if line.contains(&"export") {
            for assignment in line.iter().filter(|word| word.contains('=')) {
                self.assign(assignment, scope, false)?;
            }
        }
        // A wildcard expands to unknown file names, and a file could be named like an option. A
        // lone `[` is the `test` command and not a wildcard.
        let globs = || fields.iter().filter(|field| field.has_wildcard);
        if globs().any(|glob| glob.text != "[") {
            self.fuel.take(line.len() * 16)?;
            let are_paths = globs().all(|glob| glob.text == "[" || glob.expands_to_paths());
            let is_sensitive = |word: &&str| known_programs::is_glob_sensitive(word, are_paths);
            self.mark_unresolved_if(line.iter().any(is_sensitive));
        }
        let output = self.analyze_program(&line, input, depth)?;
        // The computed output is wrong if the shell would have expanded a wildcard.
        Some(output.filter(|_| globs().next().is_none()))
    }

    /// Records the assignment `name=value`. If `is_certain` is false, the assignment might not take
    /// effect, so later variable expansions make the script unresolved.
    fn assign(&mut self, assignment: &str, scope: &mut Scope, is_certain: bool) -> Option<()> {
        self.fuel.take(64)?;
        self.mark_unresolved_if(known_programs::is_sensitive_assignment(assignment));
        let (name, value) = assignment.split_once('=')?;
        scope.variables.insert(name.to_owned(), value.to_owned());
        scope.is_uncertain |= !is_certain;
        Some(())
    }

    /// Expands words into arguments, and checks the files that the arguments might refer to.
    fn expand_words(&mut self, words: &[Word<'_>], scope: &mut Scope) -> Option<Vec<Field>> {
        let mut fields = Vec::new();
        for word in words {
            scope.fields(word, &mut fields, self.fuel)?;
        }
        let words: Vec<_> = fields.iter().map(|field| field.text.as_str()).collect();
        let is_ssh = matches!(words.first(), Some(&"ssh" | &"scp" | &"sftp"));
        // `ssh -i FILE` uses a private key to log in, but does not disclose it.
        let mut is_identity = false;
        let search_pattern_index = known_programs::search_pattern_index(&words)
            .filter(|_| !fields.iter().any(|field| field.has_wildcard));
        for (index, Field { text, has_wildcard }) in fields.iter().enumerate() {
            let is_read = !is_identity && search_pattern_index != Some(index);
            self.fuel
                .take(text.len().min(PATH_BYTES_MAX) * 2 + self.directory.len() * 2 + 40)?;
            self.found |= secrets::detect(text);
            // Extract the path from forms such as `--data=@file`. Without a slash, it is the text
            // after the last `=` or `@`. Otherwise, it is the text after the first one, unless that
            // character is already inside the path. Text with spaces but no slash is treated as
            // prose and not as a path.
            let path = text.rsplit(['=', '@']).next().filter(|_| !text.contains('/'));
            let path = path.unwrap_or_else(|| {
                text.split_once(['=', '@'])
                    .filter(|(before, _)| !before.contains('/'))
                    .map_or(text.as_str(), |(_, path)| path)
            });
            if path.len() <= PATH_BYTES_MAX && (!path.contains(' ') || path.contains('/')) {
                let normalized = NormalizedPath::resolve(&self.directory, path.trim_start_matches('@'));
                self.found
                    .insert_if(Signal::ShellSecretPath, is_read && normalized.is_secret());
                // `~+`, `~-` and `~N` expand to directories from the shell's own state.
                let uses_shell_state = matches!(path.as_bytes(), [b'~', b'+' | b'-' | b'0'..=b'9', ..]);
                self.found.insert_if(Signal::ShellUnresolved, uses_shell_state);
                if *has_wildcard {
                    let name = text.split('=').next().unwrap_or_default();
                    let is_glob_option = name.starts_with('-') && name.contains(['*', '?', '[']);
                    self.mark_unresolved_if(is_glob_option || normalized.glob_may_be_sensitive());
                }
            }
            is_identity = is_ssh && text == "-i";
        }
        Some(fields)
    }

    /// Checks the file that a redirection reads or writes.
    fn check_redirect(&mut self, redirect: Redirect, file: &str) -> Option<()> {
        if file.starts_with("/dev/tcp/") || file.starts_with("/dev/udp/") {
            self.found |= Signal::ShellEgress | Signal::ShellReverseShell;
        }
        let is_descriptor = redirect == Redirect::Duplicate && (file == "-" || file.parse::<u8>().is_ok());
        let is_standard_device = in_word_list(file, "/dev/null /dev/stdout /dev/stderr");
        if redirect == Redirect::Read || is_descriptor || is_standard_device {
            return Some(());
        }
        let path = NormalizedPath::resolve(&self.directory, file);
        self.found.insert_if(Signal::ShellDiskWrite, path.is_disk());
        // Git runs hooks and programs that are configured in `.git`.
        self.mark_unresolved_if(path.is_git_metadata());
        // The target needs its own allowlist entry, because `ls *` does not permit writing to
        // arbitrary files.
        self.check_allowlist(&[">", file])
    }

    /// Records whether a command is on the allowlist. Spaces inside an argument are replaced with
    /// tabs, so that they cannot match the separator between two arguments.
    fn check_allowlist(&mut self, line: &[&str]) -> Option<()> {
        let mut is_listed = false;
        if !self.allowlist.is_empty() {
            let words: Vec<_> = line.iter().map(|word| word.replace(' ', "\t")).collect();
            is_listed = is_allowlisted(self.allowlist, &words.join(" "), matches_command, self.fuel)?;
        }
        self.found.insert_if(Signal::ShellListed, is_listed);
        self.found.insert_if(Signal::ShellUnlisted, !is_listed);
        Some(())
    }

    /// Analyzes a program with its arguments, including any commands that it runs, and returns its
    /// output.
    fn analyze_program(&mut self, line: &[&str], input: Stream, depth: u32) -> Option<Stream> {
        // An empty command is harmless, but one that is nested too deeply is unresolved.
        let Some((program, rest)) = line.split_first().filter(|_| depth <= SHELL_DEPTH_MAX) else {
            self.mark_unresolved_if(!line.is_empty());
            return Some(None);
        };
        self.fuel
            .take(line.iter().map(|word| word.len() / 2 + 16).sum::<usize>() + 160)?;
        self.check_allowlist(line)?;
        let is_unusual = |c: char| c.is_ascii() && !c.is_ascii_alphanumeric() && !"/._-+:~@".contains(c);
        self.mark_unresolved_if(*program != "[" && program.contains(is_unusual));
        // A program without a directory is assumed to be installed. A program in any other
        // directory than these is an arbitrary file, such as `./setup.sh`.
        let (directory, name) = program.rsplit_once('/').unwrap_or(("/bin", program));
        let is_installed = in_word_list(directory, "/bin /usr/bin /sbin /usr/sbin /usr/local/bin");
        self.found.insert_if(Signal::ShellRunFile, !is_installed);
        let name = name.to_ascii_lowercase();
        let name = name.strip_suffix(".exe").unwrap_or(&name);
        let args = Arguments(rest);
        self.found |= known_programs::risks(name, args, &self.directory);
        self.prints_environment |= name == "printenv" || matches!(name, "env" | "set") && rest.is_empty();
        // For a wrapper such as `sudo` or `env`, continue with the command that it runs. `xargs` is
        // always unresolved, because its input can add any arguments.
        if let Some((inner, is_understood)) = known_programs::wrapped_command(name, rest) {
            self.mark_unresolved_if(!is_understood || name == "xargs");
            let wrapper_args = rest.strip_suffix(inner)?;
            self.mark_unresolved_if(wrapper_args.iter().any(|word| word.contains(['*', '?', '['])));
            for assignment in wrapper_args.iter().filter(|word| word.contains('=')) {
                self.check_allowlist(&[assignment])?;
            }
            if name != "xargs" {
                return self.analyze_program(inner, input, depth + 1);
            }
            // xargs appends the words of its input to the command.
            let appended = input.iter().flat_map(|text| text.split_whitespace()).take(16);
            let line: Vec<_> = inner.iter().copied().chain(appended).collect();
            return self.analyze_program(&line, None, depth + 1);
        }
        // The output of `echo`, `printf`, `cat` and `base64 -d` is computed, because it may be
        // piped into a shell, as in `echo … | base64 -d | sh`. The output of all other programs is
        // unknown.
        match (name, rest) {
            // The output of `echo` is known if it has no option other than `-n`, and no escape
            // sequence or `$?`.
            ("echo", ["-n", words @ ..] | words)
                if Arguments(words).operands().next() == words.first().copied() =>
            {
                let text = words.join(" ");
                return Some((!text.contains('\\') && !text.contains("$?")).then_some(text));
            }
            ("printf", [format]) if !format.contains(['%', '"']) => return Some(lex::unescaped(format)),
            ("cat", [] | ["-"]) => return Some(input),
            ("base64", ["-d" | "-D" | "--decode"]) => {
                self.fuel.take(input.as_ref().map_or(0, String::len))?;
                return Some(input.and_then(|text| decode_base64(&text)));
            }
            ("cd" | "pushd", _) => {
                // The `cd` might fail or be skipped, which would leave the shell in the current
                // directory.
                self.mark_unresolved_if(NormalizedPath::resolve(&self.directory, "").is_sensitive());
                let target = args.operands().next().unwrap_or("~");
                let is_relative = !target.starts_with(['/', '~']) && !self.directory.is_empty();
                self.directory = if is_relative {
                    format!("{}/{target}", self.directory)
                } else {
                    target.to_owned()
                };
            }
            ("curl" | "wget", _) => rest
                .iter()
                .try_for_each(|word| self.check_transfer_argument(word))?,
            ("sed", ["-i", _, file]) => self.check_redirect(Redirect::Write, file)?,
            _ => self.analyze_embedded(name, args, input, depth + 1)?,
        }
        Some(None)
    }

    /// Checks an argument of curl or wget, which can be an address or can name files to upload.
    fn check_transfer_argument(&mut self, word: &str) -> Option<()> {
        self.fuel.take(word.len() + 128)?;
        // Short words, such as the `30` in `--max-time 30`, would otherwise parse as IPv4
        // addresses.
        let is_address = word.contains(['.', '/', ':']) && word.len() > 4 || word.len() > 8;
        if is_address && !word.starts_with('-') {
            self.found |= url::mention_signals(word) - Signal::UrlCredentials;
        }
        // curl performs its own expansion of braces and ranges.
        let without_scheme = word.split_once("://").map_or(word, |(_, rest)| rest);
        let host = without_scheme.split(['/', '?']).next()?;
        let is_host = host.contains('.') && !host.contains('=') && !word.contains(['"', ' ']);
        self.mark_unresolved_if(is_host && host.contains(['{', '[']));
        // Files are uploaded with `@file`, `<file` or `-Tfile`.
        let attached = word.strip_prefix('-').and_then(|options| options.split_once('T'));
        if let Some((_, files)) = word.split_once(['@', '<']).or(attached) {
            for file in files.split([';', ',', '"']) {
                self.fuel.take(self.directory.len() + 40)?;
                let is_secret = NormalizedPath::resolve(&self.directory, file).is_secret();
                self.found.insert_if(Signal::ShellSecretPath, is_secret);
            }
        }
        Some(())
    }

    /// Analyzes the code that a shell, an interpreter or `find` is asked to run.
    fn analyze_embedded(&mut self, name: &str, args: Arguments<'_>, input: Stream, depth: u32) -> Option<()> {
        // Ignore a version suffix, as in `python3.12`.
        match name.trim_end_matches(|c: char| name.len() > 1 && (c.is_ascii_digit() || c == '.')) {
            "sh" | "bash" | "dash" | "ash" | "zsh" | "ksh" => {
                let is_option = |word: &&str| word.starts_with(['-', '+']) || *word == "pipefail";
                let count = args.iter().take_while(is_option).count();
                let (options, operands) = args.0.split_at_checked(count)?;
                // These options, such as `-c` and `-e`, do not change how the script is parsed.
                let is_harmless = |option: &&str| {
                    option.starts_with('-') && option.chars().skip(1).all(|c| "celsuvx".contains(c))
                };
                self.mark_unresolved_if(!options.iter().all(is_harmless));
                // The script is the argument of `-c`, a file, or the standard input, in that order.
                match (operands.first(), input) {
                    (Some(script), _) if Arguments(options).has_option("c", &[]) => {
                        self.analyze_inline_script(script, depth)?
                    }
                    (Some(file), _) if !Arguments(options).has_option("s", &[]) => {
                        self.mark_script_file(file)
                    }
                    (_, Some(script)) => {
                        // A command in the script can consume the following lines as its own input,
                        // which changes how the shell parses the remaining quotes.
                        self.mark_unresolved_if(
                            script.trim_end().contains('\n') && script.contains(['\'', '"', '#', '<']),
                        );
                        self.analyze_script(&script, depth)?;
                    }
                    (_, None) => self.mark_hidden_code(),
                }
            }
            "source" | "." => {
                self.mark_unresolved_if(true);
                self.mark_script_file(args.0.first().unwrap_or(&""));
            }
            // Code in other languages is not analyzed. Running a script file is reported as such,
            // and inline code is unresolved.
            "python" | "pypy" | "perl" | "ruby" | "node" | "nodejs" | "php" | "lua" | "deno" | "bun"
            | "rscript" | "osascript" | "fish" | "csh" | "tcsh" => match args.0 {
                ["--version" | "-V"] => {}
                ["-m", module, rest @ ..] => {
                    self.found |=
                        known_programs::risks(module, Arguments(rest), &self.directory) | Signal::ShellRunFile
                }
                [] | ["-", ..] if input.is_none() => self.mark_hidden_code(),
                [file, ..] if !file.starts_with('-') && *file != "eval" => self.mark_script_file(file),
                _ => self.mark_unresolved_if(true),
            },
            // These programs have their own rules for quoting and options.
            "eval" | "trap" | "watch" | "su" | "ssh" | "cmd" | "powershell" | "pwsh" => {
                self.mark_unresolved_if(true);
                let is_option =
                    |word: &str| word.starts_with('-') || word.len() == 2 && word.starts_with('/');
                // The script follows `-c` for su, and the host name for ssh.
                let script_option = args.iter().position(|word| name == "su" && word == "-c");
                let words = args
                    .iter()
                    .skip(script_option.unwrap_or(0))
                    .skip_while(|word| is_option(word))
                    .skip(usize::from(name == "ssh"));
                // PowerShell's encoded commands are Base64-encoded UTF-16.
                let encoded = args.iter().last().filter(|_| name.starts_with('p'));
                let script = match encoded.and_then(decode_base64) {
                    Some(decoded) => decoded.replace('\0', ""),
                    None => words.collect::<Vec<_>>().join(" "),
                };
                self.analyze_inline_script(&script, depth)?;
            }
            "find" => {
                self.mark_unresolved_if(args.contains_any("-fprint -fprint0 -fprintf -fls"));
                let mut rest = args.0;
                let is_exec = |word: &&str| matches!(*word, "-exec" | "-execdir" | "-ok" | "-okdir");
                // Analyze the command of each `-exec … ;` or `-exec … {} +` action.
                while let Some(index) = rest.iter().position(is_exec) {
                    rest = rest.get(index + 1..)?;
                    let end = rest
                        .windows(2)
                        .position(|pair| matches!(pair, [_, ";"] | ["{}", "+"]));
                    let line = end.and_then(|end| rest.get(..=end)).unwrap_or(rest);
                    // The files that `sed -i` would modify are unknown.
                    let has_sed = line.iter().any(|word| word.ends_with("sed"));
                    self.mark_unresolved_if(has_sed && line.contains(&"-i"));
                    // A file name that is substituted into a script can inject code.
                    self.mark_unresolved_if(line.iter().any(|word| *word != "{}" && word.contains("{}")));
                    let mut names = line.iter().filter_map(|word| word.rsplit('/').next());
                    let deletes = names.any(known_programs::deletes);
                    self.found.insert_if(Signal::ShellFindDelete, deletes);
                    self.fuel.take(line.len() * 16)?;
                    self.analyze_program(line, None, depth)?;
                }
            }
            _ => {}
        }
        Some(())
    }

    /// Analyzes a script that is passed as an argument. `$` is the placeholder for an unknown
    /// value.
    fn analyze_inline_script(&mut self, script: &str, depth: u32) -> Option<()> {
        if script == "$" {
            self.mark_hidden_code();
        }
        self.analyze_script(script, depth)
    }

    /// Records that the command runs the script in `file`.
    fn mark_script_file(&mut self, file: &str) {
        if file == "$" || NormalizedPath::resolve(&self.directory, file).may_be_stream() {
            self.mark_hidden_code();
        } else {
            self.found |= Signal::ShellRunFile;
        }
    }

    /// Records that the command runs code which is not visible in its text. If the script has
    /// already accessed the network, as in `curl … | sh`, the code may have been downloaded.
    fn mark_hidden_code(&mut self) {
        self.mark_unresolved_if(true);
        self.found
            .insert_if(Signal::ShellRemoteScript, self.found.has(Signal::ShellEgress));
    }

    fn mark_unresolved_if(&mut self, condition: bool) {
        self.found.insert_if(Signal::ShellUnresolved, condition);
    }
}

/// Returns whether a command line matches an allowlist pattern.
///
/// A `*` that is a word of its own matches any number of arguments. A `*` inside a word matches
/// within one argument, which must not contain `..`. For example, `git log *` matches `git log` and
/// `git log -n 3`, but `cat logs/*` matches neither `cat logs/a /etc/passwd` nor
/// `cat logs/../.env`.
fn matches_command(pattern: &Pattern, line: &str) -> bool {
    let has_inner_wildcard = |word: &str| word != "*" && word.contains('*');
    let prefix = pattern.as_str().strip_suffix(" *");
    let matches_as_text = pattern.matches(line) || prefix == Some(line);
    if !matches_as_text || !pattern.as_str().split(' ').any(has_inner_wildcard) {
        return matches_as_text;
    }
    // Matching as text lets an inner `*` span several arguments, so also compare word by word.
    let mut words = line.split(' ');
    let all_words_match = prefix.unwrap_or(pattern.as_str()).split(' ').all(|expected| {
        let word = words
            .next()
            .filter(|word| !has_inner_wildcard(expected) || !word.contains(".."));
        word.zip(Pattern::parse(expected).ok())
            .is_some_and(|(word, expected)| expected.matches(word))
    });
    all_words_match && (prefix.is_some() || words.next().is_none())
}

fn is_assignment(word: &Word<'_>) -> bool {
    matches!(word.first(), Some(Part::Bare(text)) if text.split_once('=').is_some_and(|(name, _)| lex::is_name(name)))
}

fn decode_base64(base64: &str) -> Option<String> {
    String::from_utf8(Base64::decode_vec(&base64.replace('\n', "")).ok()?).ok()
}
