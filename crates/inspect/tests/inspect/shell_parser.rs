//! Compares the shell parser with shfmt, the parser of the `mvdan.cc/sh` project.
//!
//! A proof is only as good as the parser's list of commands. Whenever the parser considers a script
//! clear enough for a proof, shfmt must therefore find the same commands with the same words. The
//! scripts are only parsed and are never run. `make test SUITE=shell-parser` runs these tests.

use std::io::Write as _;
use std::process::{Command, Stdio};

use haltgate_decision::params::json::Value;
use haltgate_inspect::{SimpleCommand, simple_commands};

/// A word as shfmt parsed it.
#[derive(Debug)]
enum Word {
    Literal(String),
    /// The word contains an expansion.
    Expanded,
    /// shfmt does not provide the word in a form that can be compared.
    Any,
}

/// Returns the simple commands that shfmt finds in `script`, or its error message.
fn parse_with_shfmt(script: &str) -> Result<Vec<Vec<Word>>, String> {
    let mut child = Command::new("shfmt")
        .args(["--language-dialect", "bash", "--to-json"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("cannot run shfmt; install it with `scripts/setup test`");
    child.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    let mut commands = Vec::new();
    collect_commands(&Value::parse(&output.stdout, 1000).unwrap(), &mut commands);
    Ok(commands)
}

fn text<'v>(node: &'v Value<'_>, key: &str) -> &'v str {
    node.field(key).and_then(Value::as_str).unwrap_or_default()
}

fn items<'v, 't>(node: &'v Value<'t>, key: &str) -> impl Iterator<Item = &'v Value<'t>> {
    node.field(key).and_then(Value::as_array).into_iter().flatten()
}

/// Collects the simple commands anywhere in a node of shfmt's syntax tree.
fn collect_commands(node: &Value<'_>, commands: &mut Vec<Vec<Word>>) {
    // shfmt has special nodes for the arguments of `let`, `export` and similar commands.
    let builtin = |name: &str, key| {
        let arguments = items(node, key).map(|_| Word::Any);
        std::iter::once(Word::Literal(name.to_owned()))
            .chain(arguments)
            .collect()
    };
    let command: Vec<_> = match text(node, "Type") {
        "CallExpr" => items(node, "Args").map(word).collect(),
        "DeclClause" => builtin(text(node.field("Variant").unwrap(), "Value"), "Args"),
        "LetClause" => builtin("let", "Exprs"),
        _ => Vec::new(),
    };
    commands.extend((!command.is_empty()).then_some(command));
    match node {
        Value::Array(list) => list.iter().for_each(|item| collect_commands(item, commands)),
        Value::Object(fields) => fields
            .iter()
            .for_each(|(_, field)| collect_commands(field, commands)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Removes the quotes from a word, or from the parts of a string in double quotes.
fn word(node: &Value<'_>) -> Word {
    let is_quoted = text(node, "Type") == "DblQuoted";
    let part = |part: &Value<'_>| match (text(part, "Type"), text(part, "Value")) {
        ("Lit", value) => Word::Literal(remove_backslashes(value, is_quoted)),
        // shfmt does not decode the escape sequences in `$'…'`.
        ("SglQuoted", value) if part.field("Dollar").is_some() && value.contains('\\') => Word::Any,
        ("SglQuoted", value) => Word::Literal(value.to_owned()),
        ("DblQuoted", _) => word(part),
        _ => Word::Expanded,
    };
    let join = |start, end| match (start, end) {
        (Word::Literal(start), Word::Literal(end)) => Word::Literal(start + &end),
        (Word::Expanded, _) | (_, Word::Expanded) => Word::Expanded,
        _ => Word::Any,
    };
    items(node, "Parts")
        .map(part)
        .fold(Word::Literal(String::new()), join)
}

fn remove_backslashes(text: &str, is_quoted: bool) -> String {
    let (mut result, mut characters) = (String::new(), text.chars().peekable());
    while let Some(character) = characters.next() {
        match characters.next_if(|next| character == '\\' && (!is_quoted || "$`\"\\\n".contains(*next))) {
            Some('\n') => {}
            escaped => result.push(escaped.unwrap_or(character)),
        }
    }
    result
}

fn without_time(command: &[Option<String>]) -> &[Option<String>] {
    match command {
        [Some(first), rest @ ..] if first == "time" => rest,
        _ => command,
    }
}

fn is_same_command(ours: &[Option<String>], theirs: &[Word]) -> bool {
    let is_same_word = |(ours, theirs): (&Option<String>, &Word)| match theirs {
        Word::Literal(text) => ours.as_ref() == Some(text),
        Word::Expanded => ours.is_none(),
        Word::Any => true,
    };
    ours.len() == theirs.len() && ours.iter().zip(theirs).all(is_same_word)
}

/// Describes how shfmt's view of a script differs from the commands `ours`, if it does. The order
/// of the commands is ignored.
fn difference(script: &str, ours: &[SimpleCommand]) -> Option<String> {
    let theirs = parse_with_shfmt(script);
    // shfmt treats `time` as a keyword, whereas the inspector treats it like any other wrapper.
    let mut unmatched: Vec<_> = ours.iter().map(|command| without_time(command)).collect();
    let is_matched = |command: &Vec<Word>| {
        let index = unmatched.iter().position(|ours| is_same_command(ours, command));
        index.map(|index| unmatched.remove(index)).is_some()
    };
    let is_same = theirs.as_ref().is_ok_and(|theirs| theirs.iter().all(is_matched)) && unmatched.is_empty();
    (!is_same).then(|| format!("{script:?}\n  ours:  {ours:?}\n  shfmt: {theirs:?}"))
}

/// Returns whether a script may have syntax that shfmt 3.6 parses differently from Bash. shfmt
/// continues a command after a comment that ends with a backslash, and starts a comment at a `#`
/// directly after a quote or an expansion.
fn is_misread_by_shfmt(script: &str) -> bool {
    script
        .lines()
        .any(|line| line.contains('#') && line.ends_with('\\'))
        || ["'#", "\"#", "`#", ")#", "}#", "$$#"]
            .iter()
            .any(|pair| script.contains(pair))
}

/// Compares the first `limit` scripts that are clear enough for a proof, and returns their number.
fn assert_same_commands(scripts: impl Iterator<Item = String>, limit: usize) -> usize {
    let mut seen = std::collections::BTreeSet::new();
    let parsed: Vec<_> = scripts
        .filter_map(|script| Some((simple_commands(&script)?, script)))
        .filter(|(_, script)| !is_misread_by_shfmt(script))
        .filter(|(_, script)| seen.insert(script.clone()))
        .take(limit)
        .collect();
    let differences: Vec<_> = parsed
        .iter()
        .filter_map(|(ours, script)| difference(script, ours))
        .collect();
    let summary = format!("{} of {} scripts differ", differences.len(), parsed.len());
    assert!(differences.is_empty(), "{}\n{summary}", differences.join("\n"));
    println!("{summary}");
    parsed.len()
}

/// `HALTGATE_SHELL_CORPUS` can name another file in the format of `tests/content/commands.jsonl`.
#[test]
#[ignore = "requires shfmt"]
#[expect(
    clippy::disallowed_methods,
    reason = "the test reads the location of its data from the environment"
)]
fn corpus_is_parsed_like_shfmt_parses_it() {
    let directory = "../../tests/content";
    let files = match std::env::var("HALTGATE_SHELL_CORPUS") {
        Ok(file) => vec![file],
        Err(_) => vec![
            format!("{directory}/commands.jsonl"),
            format!("{directory}/dangerous.jsonl"),
        ],
    };
    let lines: String = files
        .iter()
        .map(|file| std::fs::read_to_string(file).unwrap())
        .collect();
    let cases = lines
        .lines()
        .map(|line| Value::parse(line.as_bytes(), 8).unwrap());
    let scripts: std::collections::BTreeSet<_> = cases
        .filter(|case| matches!(text(case, "as"), "" | "shell"))
        .map(|case| text(&case, "text").to_owned())
        .collect();
    let total = scripts.len();
    let compared = assert_same_commands(scripts.into_iter(), usize::MAX);
    assert!(
        compared * 10 > total * 8,
        "only {compared} of {total} scripts were compared"
    );
}

/// The grammar of the generated scripts. An uppercase letter after `@` refers to a rule, and the
/// first alternative of each rule ends the recursion.
const GRAMMAR: [(char, &[&str]); 4] = [
    // A list of commands.
    (
        'L',
        &[
            "@C",
            "@C",
            "@C;@L",
            "@C\n@L",
            "@C && @L",
            "@C ||\n@L",
            "@C | @C",
            "@C & @L",
            "! @C",
            "@C # @N\n@L",
        ],
    ),
    // A command.
    (
        'C',
        &[
            "a",
            "b @W",
            "c @W @W",
            "@W @W",
            "X=@W d",
            "e @W >@W",
            "f 2>&1 <@W",
            "g <<<@W",
            "(@L)",
            "{ @L; }",
            "if @L; then @L; else @L; fi",
            "while @L; do @L; done",
            "for i in @W; do @L; done",
            "case @W in x|@W) @L;; esac",
            "h() { @L; }",
            "[[ -n @W ]]",
            "i <<E\n@N@W\nE\nj",
            "k <<'E' | l\n@N@W\nE\nm",
            "n <<-E\n\t@W\n\tE\no",
            "p \\\n @W",
        ],
    ),
    // A word.
    (
        'W',
        &[
            "w",
            "x",
            "@W@W",
            "'@N'",
            "\"@N\"",
            "\"@W\"",
            "\\@N",
            "@N",
            "$X",
            "${X}",
            "${X:-@W}",
            "\"${X:-@W}\"",
            "$(@L)",
            "\"$(@L)\"",
            "`@L`",
            "<(@L)",
            "$'@N'",
            "$((1+2))",
            "{y,z}",
            "*",
        ],
    ),
    // Noise, which often changes the meaning of the text around it.
    (
        'N',
        &[
            "q", "@N@N", "@N@N", " ", "\t", "\n", "'", "\"", "\\", "\\\n", "#", "$", "`", "(", ")", "{", "}",
            ";", "&", "|", "<", ">", "!", "=", "E", "-", "é", ";r ", "\nE\n", "fi",
        ],
    ),
];

/// Replaces the references in `template` with random alternatives, up to `depth` levels deep.
fn generate(template: &str, depth: u32, state: &mut usize) -> String {
    let mut pieces = template.split('@');
    let mut script = pieces.next().unwrap().to_owned();
    for piece in pieces {
        let (_, alternatives) = GRAMMAR.iter().find(|(name, _)| piece.starts_with(*name)).unwrap();
        // This is a xorshift generator.
        *state ^= *state << 13;
        *state ^= *state >> 7;
        *state ^= *state << 17;
        let index = if depth == 0 {
            0
        } else {
            (*state >> 8) % alternatives.len()
        };
        script += &generate(alternatives[index], depth.saturating_sub(1), state);
        script += piece.get(1..).unwrap();
    }
    script
}

#[test]
fn syntax_errors_that_the_comparison_found_rule_out_a_proof() {
    assert!(simple_commands("! a | b; case a in b|c) d;; esac").is_some());
    for script in [
        "a | fi",
        "a | ! b",
        "!\\\n a",
        "! ! a",
        "case a in b|) c;; esac",
        "case\nin b) c;; esac",
    ] {
        assert_eq!(simple_commands(script), None, "{script:?}");
    }
}

#[test]
#[ignore = "requires shfmt"]
fn generated_scripts_are_parsed_like_shfmt_parses_them() {
    const SCRIPTS: usize = 10_000;
    let mut state = 0x5eed_5eed;
    let templates = [("@L", 4), ("@C", 5), ("a @W @W", 4), ("a @N@N@N@N", 3)];
    let scripts = templates
        .iter()
        .cycle()
        .map(|(template, depth)| generate(template, *depth, &mut state));
    assert_eq!(assert_same_commands(scripts.take(SCRIPTS * 20), SCRIPTS), SCRIPTS);
}
