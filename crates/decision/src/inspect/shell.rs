//! Shell commands, reduced as a POSIX shell or bash would before it runs anything. What is left to the running shell is
//! unresolved; bad signs are looked for all the same.

mod expand;
mod lex;
mod programs;

use base64ct::{Base64, Encoding as _};

use super::lookup::{among, is_known};
use super::path::{NormalizedPath, PATH_BYTES_MAX};
use super::{secrets, url};
use crate::catalogue::Inspect;
use crate::fuel::Fuel;
use crate::signal::{Signal, Signals};
use crate::value::pattern::Pattern;
use expand::{Field, Scope};
use lex::{Command, End, Part, Redirect, Word};
use programs::Arguments;

/// Simple commands of one text that are read.
const SHELL_COMMANDS_MAX: usize = 256;
/// Commands inside commands that are unfolded.
const SHELL_DEPTH_MAX: u32 = 4;

pub(super) fn inspect(text: &str, inspect: &Inspect, steps: &mut Fuel, found: &mut Signals) -> Option<()> {
    steps.take(64)?;
    let mut shell = Shell {
        known: &inspect.allowlist,
        steps,
        found: Signals::NONE,
        commands: 0,
        folder: String::new(),
        shows_environment: false,
    };
    let ended = shell.script(text, 0);
    let has = |signal: Signal| shell.found.has(signal);
    found.note(
        Signal::ShellSecretToNetwork,
        has(Signal::ShellEgress) && (has(Signal::ShellSecretPath) || shell.shows_environment),
    );
    found.note(
        Signal::ShellRemoteScript,
        has(Signal::ShellDownload) && has(Signal::ShellRunFile),
    );
    found.note(Signal::ShellUnlisted, !has(Signal::ShellListed));
    *found |= shell.found;
    ended
}

/// What flows through a pipe; unset where only running would tell.
type Stream = Option<String>;

/// Reads one text. Each of its functions gives none where a bound ends the reading.
struct Shell<'s> {
    known: &'s [Pattern],
    steps: &'s mut Fuel,
    found: Signals,
    commands: usize,
    /// Where `cd` has led.
    folder: String,
    shows_environment: bool,
}

impl Shell<'_> {
    fn script(&mut self, text: &str, depth: u32) -> Option<()> {
        if depth > SHELL_DEPTH_MAX {
            self.doubt(true);
            return Some(());
        }
        self.steps.take(text.len() + self.folder.len() + 32)?;
        let script = lex::lex(text);
        self.steps.take(script.pieces * 8)?;
        self.doubt(script.is_doubtful);
        let mut scope = Scope::default();
        let (mut before, mut stream, mut function) = (End::Sequence, None, None);
        // Behind a subshell the folder of before holds again.
        let (first_folder, mut folders) = (self.folder.clone(), Vec::new());
        for command in &script.commands {
            let keywords = command
                .words
                .iter()
                .take_while(|word| lex::is_keyword(word))
                .count();
            let words = command.words.get(keywords..)?;
            scope.is_unsure |=
                keywords > 0 || matches!(command.end, End::Open | End::Close | End::Background);
            match command.end {
                End::Open if before != End::Close => function = words.last(),
                End::Pipe | End::Background => self.found.note(
                    Signal::ShellForkBomb,
                    function.is_some() && function == words.first(),
                ),
                End::Open | End::Close | End::Sequence | End::Condition => {}
            }
            let surely_runs =
                before == End::Sequence && command.end != End::Pipe && command.redirects.is_empty();
            let input = stream.filter(|_| before == End::Pipe);
            stream = self.command(command, words, input, (&mut scope, surely_runs), depth)?;
            self.doubt(scope.has_guessed);
            before = command.end;
            if before == End::Open {
                self.steps.take(self.folder.len())?;
                folders.push(self.folder.clone());
            } else if before == End::Close
                && let Some(outer) = folders.pop()
            {
                self.folder = outer;
            }
        }
        self.folder = first_folder;
        Some(())
    }

    /// Reads a simple command; gives what it prints.
    fn command(
        &mut self,
        command: &Command<'_>,
        words: &[Word<'_>],
        mut input: Stream,
        (scope, surely_runs): (&mut Scope, bool),
        depth: u32,
    ) -> Option<Stream> {
        self.commands += usize::from(!words.is_empty());
        (self.commands <= SHELL_COMMANDS_MAX).then_some(())?;
        for part in words
            .iter()
            .chain(command.redirects.iter().map(|(_, word)| word))
            .flatten()
        {
            if let Part::Output(script) = part {
                self.script(script, depth + 1)?;
            }
        }
        let (assignments, words) =
            words.split_at_checked(words.iter().take_while(|word| is_assignment(word)).count())?;
        let fields = self.fields(words, scope)?;
        for assignment in assignments {
            let assignment = scope.text(assignment, self.steps)?;
            self.list(&[&assignment])?;
            // Before a command it is for that one alone, in most shells.
            self.assign(&assignment, scope, surely_runs && words.is_empty())?;
        }
        for (redirect, word) in &command.redirects {
            self.steps.take(64)?;
            if *redirect == Redirect::Here {
                input = Some(scope.text(word, self.steps)?);
                continue;
            }
            input = input.filter(|_| *redirect == Redirect::Write);
            for file in self.fields(std::slice::from_ref(word), scope)? {
                self.redirect(*redirect, &file.text)?;
            }
        }
        let line: Vec<_> = fields.iter().map(|field| field.text.as_str()).collect();
        if line.contains(&"export") {
            for assignment in line.iter().filter(|word| word.contains('=')) {
                self.assign(assignment, scope, false)?;
            }
        }
        let mut wild = fields
            .iter()
            .filter(|field| field.is_wild && field.text != "[")
            .peekable();
        if wild.peek().is_some() {
            self.steps.take(line.len() * 16)?;
            let are_paths = wild.all(Field::stays_a_path);
            self.doubt(
                line.iter()
                    .any(|word| programs::is_steered_by_names(word, are_paths)),
            );
        }
        let output = self.run(&line, input, depth)?;
        Some(output.filter(|_| !fields.iter().any(|field| field.is_wild)))
    }

    fn assign(&mut self, assignment: &str, scope: &mut Scope, is_sure: bool) -> Option<()> {
        self.steps.take(64)?;
        self.doubt(programs::steers(assignment));
        let (name, value) = assignment.split_once('=')?;
        scope.variables.insert(name.to_owned(), value.to_owned());
        scope.is_unsure |= !is_sure;
        Some(())
    }

    /// Expands words, and looks at the files that they may name.
    fn fields(&mut self, words: &[Word<'_>], scope: &mut Scope) -> Option<Vec<Field>> {
        let mut fields = Vec::new();
        for word in words {
            scope.fields(word, &mut fields, self.steps)?;
        }
        let logs_in = fields
            .first()
            .is_some_and(|name| among(&name.text, "ssh scp sftp"));
        let mut is_identity = false;
        let words: Vec<_> = fields.iter().map(|field| field.text.as_str()).collect();
        let searched = programs::searched(&words).filter(|_| !fields.iter().any(|field| field.is_wild));
        for (at, Field { text, is_wild }) in fields.iter().enumerate() {
            let is_read = !is_identity && searched != Some(at);
            self.steps
                .take(text.len().min(PATH_BYTES_MAX) * 2 + self.folder.len() * 2 + 40)?;
            self.found |= secrets::secrets(text);
            // As in `--data=@file`. Sentences are no paths.
            let path = text.rsplit(['=', '@']).next().filter(|_| !text.contains('/'));
            let path = path.unwrap_or_else(|| {
                text.split_once(['=', '@'])
                    .filter(|(before, _)| !before.contains('/'))
                    .map_or(text.as_str(), |(_, path)| path)
            });
            if path.len() <= PATH_BYTES_MAX && (!path.contains(' ') || path.contains('/')) {
                let place = NormalizedPath::of(&self.folder, path.trim_start_matches('@'));
                self.found
                    .note(Signal::ShellSecretPath, is_read && place.is_secret());
                // Folders that the shell remembers.
                self.found.note(
                    Signal::ShellUnresolved,
                    matches!(path.as_bytes(), [b'~', b'+' | b'-' | b'0'..=b'9', ..]),
                );
                self.doubt(
                    *is_wild
                        && (place.may_hide()
                            || text
                                .split('=')
                                .take(1)
                                .any(|option| option.starts_with('-') && option.contains(['*', '?', '[']))),
                );
            }
            is_identity = logs_in && text == "-i";
        }
        Some(fields)
    }

    fn redirect(&mut self, redirect: Redirect, file: &str) -> Option<()> {
        if file.starts_with("/dev/tcp/") || file.starts_with("/dev/udp/") {
            self.found = self.found | Signal::ShellEgress | Signal::ShellReverseShell;
        }
        let is_descriptor = redirect == Redirect::Copy && (file == "-" || file.parse::<u8>().is_ok());
        if redirect == Redirect::Read || is_descriptor || among(file, "/dev/null /dev/stdout /dev/stderr") {
            return Some(());
        }
        self.found.note(
            Signal::ShellDiskWrite,
            NormalizedPath::of(&self.folder, file).is_disk(),
        );
        // What is written into `.git` is run by git.
        self.doubt(NormalizedPath::of(&self.folder, file).is_of_git());
        // `ls *` does not say that `ls` may write anywhere.
        self.list(&[">", file])
    }

    /// Notes whether the guard knows a command. A blank inside a word is none between two.
    fn list(&mut self, line: &[&str]) -> Option<()> {
        let mut is_listed = false;
        if !self.known.is_empty() {
            let line = line
                .iter()
                .map(|word| word.replace(' ', "\t"))
                .collect::<Vec<_>>()
                .join(" ");
            is_listed = is_known(self.known, &line, fits, self.steps)?;
        }
        self.found |= if is_listed {
            Signal::ShellListed
        } else {
            Signal::ShellUnlisted
        };
        Some(())
    }

    /// Reads a program with its arguments, and what it runs in turn; gives what it prints.
    fn run(&mut self, line: &[&str], input: Stream, depth: u32) -> Option<Stream> {
        let Some((program, rest)) = line.split_first().filter(|_| depth <= SHELL_DEPTH_MAX) else {
            self.doubt(!line.is_empty());
            return Some(None);
        };
        self.steps
            .take(line.iter().map(|word| word.len() / 2 + 16).sum::<usize>() + 160)?;
        self.list(line)?;
        let is_odd = |c: char| {
            c.is_ascii()
                && !c.is_ascii_alphanumeric()
                && !matches!(c, '/' | '.' | '_' | '-' | '+' | ':' | '~' | '@')
        };
        self.doubt(*program != "[" && program.contains(is_odd));
        let (folder, name) = program.rsplit_once('/').unwrap_or(("/bin", program));
        self.found.note(
            Signal::ShellRunFile,
            !among(folder, "/bin /usr/bin /sbin /usr/sbin /usr/local/bin"),
        );
        let name = name.to_ascii_lowercase();
        let name = name.strip_suffix(".exe").unwrap_or(&name);
        let args = Arguments(rest);
        self.found |= programs::signs(name, args, &self.folder);
        self.shows_environment |= name == "printenv" || matches!(name, "env" | "set") && rest.is_empty();
        if let Some((inner, is_understood)) = programs::wrapped(name, rest) {
            self.doubt(!is_understood || name == "xargs");
            let own = rest.strip_suffix(inner)?;
            self.doubt(own.iter().any(|word| word.contains(['*', '?', '['])));
            for assignment in own.iter().filter(|word| word.contains('=')) {
                self.list(&[assignment])?;
            }
            if name != "xargs" {
                return self.run(inner, input, depth + 1);
            }
            let more = input.iter().flat_map(|text| text.split_whitespace()).take(16);
            return self.run(
                &inner.iter().copied().chain(more).collect::<Vec<_>>(),
                None,
                depth + 1,
            );
        }
        match (name, rest) {
            ("echo", ["-n", words @ ..] | words)
                if Arguments(words).operands().next() == words.first().copied() =>
            {
                return Some(
                    Some(words.join(" ")).filter(|text| !text.contains('\\') && !text.contains("$?")),
                );
            }
            ("printf", [format]) if !format.contains(['%', '"']) => return Some(lex::unescaped(format)),
            ("cat", [] | ["-"]) => return Some(input),
            ("base64", ["-d" | "-D" | "--decode"]) => {
                self.steps.take(input.as_ref().map_or(0, String::len))?;
                return Some(input.and_then(|text| decoded(&text)));
            }
            ("cd" | "pushd", _) => {
                // It may fail, or never run.
                self.doubt(NormalizedPath::of(&self.folder, "").is_sensitive());
                let to = args.operands().next().unwrap_or("~");
                let stays = !to.starts_with(['/', '~']) && !self.folder.is_empty();
                self.folder = if stays {
                    format!("{}/{to}", self.folder)
                } else {
                    to.to_owned()
                };
            }
            ("curl" | "wget", _) => rest.iter().try_for_each(|word| self.sent(word))?,
            ("sed", ["-i", _, file]) => self.redirect(Redirect::Write, file)?,
            _ => self.unfold(name, args, input, depth + 1)?,
        }
        Some(None)
    }

    /// Looks at an argument of curl or wget: an address, or the files that it sends.
    fn sent(&mut self, word: &str) -> Option<()> {
        self.steps.take(word.len() + 128)?;
        let is_address = word.contains(['.', '/', ':']) && word.len() > 4 || word.len() > 8;
        if is_address && !word.starts_with('-') {
            self.found |= url::mentioned(word) - Signal::UrlCredentials;
        }
        // curl has braces and ranges of its own.
        let host = word
            .split_once("://")
            .map_or(word, |(_, rest)| rest)
            .split(['/', '?'])
            .next()?;
        self.doubt(
            host.contains(['{', '['])
                && host.contains('.')
                && !word.contains(['"', ' '])
                && !host.contains('='),
        );
        let attached = word.strip_prefix('-').and_then(|options| options.split_once('T'));
        if let Some((_, files)) = word.split_once(['@', '<']).or(attached) {
            for file in files.split([';', ',', '"']) {
                self.steps.take(self.folder.len() + 40)?;
                self.found.note(
                    Signal::ShellSecretPath,
                    NormalizedPath::of(&self.folder, file).is_secret(),
                );
            }
        }
        Some(())
    }

    /// Reads what a shell, an interpreter or `find` is told to run.
    fn unfold(&mut self, name: &str, args: Arguments<'_>, input: Stream, depth: u32) -> Option<()> {
        match name.trim_end_matches(|c: char| name.len() > 1 && (c.is_ascii_digit() || c == '.')) {
            "sh" | "bash" | "dash" | "ash" | "zsh" | "ksh" => {
                let count = args
                    .0
                    .iter()
                    .take_while(|word| word.starts_with(['-', '+']) || **word == "pipefail")
                    .count();
                let (options, operands) = args.0.split_at_checked(count)?;
                let is_plain = |option: &&str| {
                    option.starts_with('-') && option.chars().skip(1).all(|c| "celsuvx".contains(c))
                };
                self.doubt(!options.iter().all(is_plain));
                match (operands.first(), input) {
                    (Some(script), _) if Arguments(options).option("c", &[]) => self.inline(script, depth)?,
                    (Some(file), _) if !Arguments(options).option("s", &[]) => self.file(file),
                    (_, Some(script)) => {
                        // A command may take the lines behind it for its own input, and leave the shell half of a quote.
                        self.doubt(
                            script.trim_end().contains('\n') && script.contains(['\'', '"', '#', '<']),
                        );
                        self.script(&script, depth)?;
                    }
                    (_, None) => self.unseen(),
                }
            }
            "source" | "." => {
                self.doubt(true);
                self.file(args.0.first().unwrap_or(&""));
            }
            "python" | "pypy" | "perl" | "ruby" | "node" | "nodejs" | "php" | "lua" | "deno" | "bun"
            | "rscript" | "osascript" | "fish" | "csh" | "tcsh" => match args.0 {
                ["--version" | "-V"] => {}
                ["-m", module, rest @ ..] => {
                    self.found |=
                        programs::signs(module, Arguments(rest), &self.folder) | Signal::ShellRunFile
                }
                [] | ["-", ..] if input.is_none() => self.unseen(),
                [file, ..] if !file.starts_with('-') && *file != "eval" => self.file(file),
                _ => self.doubt(true),
            },
            // These have their own ways with quotes and options.
            "eval" | "trap" | "watch" | "su" | "ssh" | "cmd" | "powershell" | "pwsh" => {
                self.doubt(true);
                let is_option =
                    |word: &str| word.starts_with('-') || word.len() == 2 && word.starts_with('/');
                let own = args
                    .0
                    .iter()
                    .position(|word| *word == "-c")
                    .filter(|_| name == "su")
                    .unwrap_or(0);
                let words = args
                    .0
                    .iter()
                    .copied()
                    .skip(own)
                    .skip_while(|word| is_option(word))
                    .skip(usize::from(name == "ssh"));
                let script = words.collect::<Vec<_>>().join(" ");
                // PowerShell's encoded commands are UTF-16.
                let encoded = args
                    .0
                    .last()
                    .filter(|_| name.starts_with('p'))
                    .and_then(|last| decoded(last));
                self.inline(&encoded.map_or(script, |script| script.replace('\0', "")), depth)?;
            }
            "find" => {
                self.doubt(args.have("-fprint -fprint0 -fprintf -fls"));
                let mut rest = args.0;
                while let Some(at) = rest
                    .iter()
                    .position(|word| matches!(*word, "-exec" | "-execdir" | "-ok" | "-okdir"))
                {
                    rest = rest.get(at + 1..)?;
                    let end = rest
                        .windows(2)
                        .position(|two| matches!(two, [_, ";"] | ["{}", "+"]));
                    let line = end.and_then(|end| rest.get(..=end)).unwrap_or(rest);
                    // It is not known which files are changed.
                    self.doubt(line.contains(&"-i") && line.iter().any(|word| word.ends_with("sed")));
                    // The name of a file, put into a script, is a script.
                    self.doubt(line.iter().any(|word| *word != "{}" && word.contains("{}")));
                    self.found.note(
                        Signal::ShellFindDelete,
                        line.iter()
                            .filter_map(|word| word.rsplit('/').next())
                            .any(programs::deletes),
                    );
                    self.steps.take(line.len() * 16)?;
                    self.run(line, None, depth)?;
                }
            }
            _ => {}
        }
        Some(())
    }

    fn inline(&mut self, script: &str, depth: u32) -> Option<()> {
        if script == "$" {
            self.unseen();
        }
        self.script(script, depth)
    }

    fn file(&mut self, file: &str) {
        match file == "$" || NormalizedPath::of(&self.folder, file).may_be_stream() {
            true => self.unseen(),
            false => self.found |= Signal::ShellRunFile,
        }
    }

    /// Something runs that the text does not show.
    fn unseen(&mut self) {
        self.doubt(true);
        self.found
            .note(Signal::ShellRemoteScript, self.found.has(Signal::ShellEgress));
    }

    fn doubt(&mut self, is_due: bool) {
        self.found.note(Signal::ShellUnresolved, is_due);
    }
}

/// A `*` that is a word stands for any words. One inside a word stays there, and does not lead out of its folder.
fn fits(pattern: &Pattern, line: &str) -> bool {
    let is_partial = |word: &str| word != "*" && word.contains('*');
    let head = pattern.as_str().strip_suffix(" *");
    let fits_as_text = pattern.matches(line) || head == Some(line);
    if !fits_as_text || !pattern.as_str().split(' ').any(is_partial) {
        return fits_as_text;
    }
    let mut words = line.split(' ');
    let each_fits = head.unwrap_or(pattern.as_str()).split(' ').all(|wanted| {
        let word = words
            .next()
            .filter(|word| !is_partial(wanted) || !word.contains(".."));
        word.zip(Pattern::parse(wanted).ok())
            .is_some_and(|(word, wanted)| wanted.matches(word))
    });
    each_fits && (head.is_some() || words.next().is_none())
}

fn is_assignment(word: &Word<'_>) -> bool {
    matches!(word.first(), Some(Part::Bare(text)) if text.split_once('=').is_some_and(|(name, _)| lex::is_name(name)))
}

fn decoded(base64: &str) -> Option<String> {
    String::from_utf8(Base64::decode_vec(&base64.replace('\n', "")).ok()?).ok()
}
