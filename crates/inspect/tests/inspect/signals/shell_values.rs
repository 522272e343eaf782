//! Compares the values that the shell inspector considers with those that a real Bash prints.
//!
//! Each generated script assigns variables and has one command `touch "/srv/app/=$a="`. In Bash,
//! `touch` is a function that prints its argument. The inspector is then told that the printed path
//! is protected, so it reports `haltgate.access` exactly if it has considered that value.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use haltgate_decision::Signal;
use haltgate_decision::params::json::Value;
use haltgate_decision::tool_catalog::{Dialect, Kind};
use haltgate_inspect::Context;

use super::shell::rng;
use crate::inspector_helpers;

// In these templates, which are separated by `§`, `V` is a variable, `W` a word, `C` a condition,
// `Z` a statement, `S` one or two statements, and `Q` the same in single quotes.
const WORDS: &str = r#"k§l§m§no§pq§''§'r s'§$V§"$V"§${V}t§$V$V§${V:-u}§${V-v}§"${V:-$V}""#;
const RARE_WORDS: &str = r#"${V:=w}§${V=x}§${V:+y}§${V%o}§${#V}§$1§"$2"§"$*"§$((V=7))§$((1/0))§$(echo W)§`echo $V`§$(S; echo $V)§$(C && echo k)§$(echo k >&2)§$(echo -n k; echo l)§$(printf %s W)§$(printf %.1s W)§$(printf %3s W)§$(echo W | cat)§$(echo k | cat -E)§$(if C; then echo k; else echo l; fi)§$(for V in k l; do echo -n $V; done)§$REPLY§${V:?}"#;
const CONDITIONS: &str = r#"true§false§[ -n "$V" ]§[ "$V" = k ]§! true§V=W§{ V=W; false; }"#;
const SIMPLE: &str = "V=W§V=W§V=W§V=W V=W§V+=W§V=W true§V=W :§export V=W§export V§unset V§declare V=W§local V=W§\
    local V§f W W§V=W f§break§continue§return";
const RARE_SIMPLE: &str = "read V <<< W§read V V <<< W§REPLY=k; read <<< W§read -a V <<< W§printf -v V %s W§V=(W W)§\
    V+=(W)§V[0]=W§declare -n V=V§declare -i V§declare -u V§declare -g V=W§declare -p V=W§declare -r V=W§\
    readonly V§readonly V=W§typeset V§export -n V§export V+=W§let V=3§((V=4))§((V++))§[[ V=5 -eq 5 ]]§: W§\
    mapfile -t V <<< W§getopts k V -k§set -- W W§shift§unset -f f§unset f§command export V=W§env V=W true§\
    builtin read V <<< W§eval V=W§break 2§C || exit§set -a§set -o posix§shopt -s lastpipe§time V=W§time f§\
    V=W export V§V=W unset V§: $[V=6]§: ${V:V=1}";
const COMPOUND: &str = "if C; then S; fi§if C; then S; else S; fi§if C; then S; elif C; then S; else S; fi§\
    C && { S; }§C || { S; }§C && V=W || { S; }§( S )§{ S; }§{ S; } | true§true | { S; }§{ S; } & wait§\
    { S; } </missing§for V in W W; do S; done§for V in $V; do S; done§for V in {1..3}; do S; done§\
    while read -r line; do S; done <<< $'1\\n2\\n3\\n4'§until true; do S; done§\
    case W in k) S;; l) S;; esac§case W in k) S;; *) S;; esac§case k in k) S;& *) S;; esac§\
    f() { S; }§f() { S; }; V=W; f W§eval Q§V=W eval Q";
const RARE_COMPOUND: &str = "trap Q EXIT§trap Q ERR§trap 'V=k' DEBUG; S§source /dev/stdin <<< Q§bash -c Q§\
    V=W bash -c Q bash W§env -u V bash -c Q§for V; do S; done§! { S; }§f() ( S ); f";

#[test]
fn inspector_considers_every_value_that_bash_prints() {
    compare_with_bash(1_000);
}

#[test]
#[ignore = "slow; run `make test SUITE=shell-parser`"]
fn inspector_considers_every_value_in_ten_thousand_scripts() {
    compare_with_bash(10_000);
}

fn compare_with_bash(count: usize) {
    let mut random = rng(0x5eed_0050);
    let scripts = Vec::from_iter((0..count).map(|_| script(&mut random)));
    // Without the allowlist, a command that is merely not trusted would make a script unresolved.
    let shell = inspector_helpers::inspect(Kind::Shell, Dialect::Generic, ["*"]);
    let (mut resolved, mut considered, mut unknown, mut missed) = (0, 0, 0, Vec::new());
    for (index, path) in printed_by_bash(&scripts) {
        let context = Context {
            workspace: &["/srv/app".to_owned()],
            protected_paths: std::slice::from_ref(&path),
            ..Context::default()
        };
        let script = scripts[index].as_str();
        let found = inspector_helpers::detect_in(&context, Some(&shell), Value::String(script.into()));
        match (
            found.has(Signal::HaltgateAccess),
            found.has(Signal::ShellUnresolved),
        ) {
            (true, false) => resolved += 1,
            (true, true) => considered += 1,
            (false, true) => unknown += 1,
            (false, false) => missed.push(format!("{path} from {script:?}")),
        }
    }
    println!(
        "{resolved} resolved, {considered} considered but also unknown, {unknown} only unknown, {} missed",
        missed.len()
    );
    missed.sort_by_key(String::len);
    missed.truncate(20);
    assert!(missed.is_empty(), "{}", missed.join("\n"));
    // An inspector that calls everything unknown must not pass.
    assert!(resolved > count * 2 / 5 && unknown < count / 5);
}

/// Returns a script that prints `$a` at its end or after a random statement.
fn script(random: &mut impl FnMut(usize) -> usize) -> String {
    let start = ["a=g; b=h", "a=g; b=h", "export a=g b=h", "b=h"][random(4)];
    let text = expand(&format!("f() {{ b=i; }}; {start}; S\nS"), 0, random);
    let mut parts = Vec::from_iter(text.split_terminator('¶').map(String::from));
    let position = random(parts.len() * 2).min(parts.len() - 1);
    parts[position].push_str(r#"; touch "/srv/app/=$a=""#);
    parts.concat()
}

/// Fills in a template, and marks the end of each statement with `¶`.
fn expand(template: &str, depth: usize, random: &mut impl FnMut(usize) -> usize) -> String {
    let mut text = String::new();
    for c in template.chars() {
        let is_rare = depth < 4 && random(8) == 0;
        let choices = match c {
            'V' => "a§a§b",
            'W' if is_rare => RARE_WORDS,
            'W' => WORDS,
            'C' => CONDITIONS,
            'S' => "Z¶§Z¶§Z¶; Z¶",
            'Z' if depth < 4 && random(5) < 2 => [COMPOUND, RARE_COMPOUND][usize::from(is_rare)],
            'Z' => [SIMPLE, RARE_SIMPLE][usize::from(is_rare)],
            'Q' => {
                text += &format!("'{}'", expand("S", depth, random).replace('\'', r"'\''"));
                continue;
            }
            _ => {
                text.push(c);
                continue;
            }
        };
        let choices = Vec::from_iter(choices.split('§'));
        text += &expand(choices[random(choices.len())], depth + 1, random);
    }
    text
}

/// Runs each script in a subshell, and returns what it prints together with its index.
fn printed_by_bash(scripts: &[String]) -> BTreeSet<(usize, String)> {
    let harness = r#"exec 9>&1 >/dev/null 2>&1; touch() { printf '%s %s\0' "$index" "$1" >&9; }
        export -f touch; export index=0 FUNCNEST=3
        while IFS= read -r -d '' text; do (eval "$text") </dev/null; index=$((index + 1)); done"#;
    let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!(
        "scripts-{}-{}",
        std::process::id(),
        scripts.len()
    ));
    fs::write(&file, scripts.join("\0") + "\0").unwrap();
    let output = Command::new("bash")
        .args(["-c", harness])
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .stdin(File::open(&file).unwrap())
        .output()
        .unwrap();
    fs::remove_file(file).unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let records = text
        .split_terminator('\0')
        .map(|record| record.split_once(' ').unwrap());
    records
        .map(|(index, path)| (index.parse().unwrap(), path.to_owned()))
        .collect()
}
