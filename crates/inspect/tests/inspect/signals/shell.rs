//! Tests the limits of the shell inspector, and checks its proofs against real shells.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};

use haltgate_decision::Signal;
use haltgate_decision::tool_catalog::{Dialect, Kind};

use super::detect;
use crate::inspector_helpers;

const DELETES_ROOT: &str = "shell.delete_recursive shell.delete_root";
const TOO_COMPLEX: &str = "shell.unresolved shell.too_complex";

fn signal_names(text: String) -> String {
    let shell = inspector_helpers::inspect(Kind::Shell, Dialect::Generic, []);
    detect(Some(&shell), &text).to_string()
}

#[test]
fn padding_does_not_hide_a_risk() {
    let chain = |commands: usize| signal_names("true && ".repeat(commands) + "rm -rf /");
    assert_eq!(
        [50, 500, 50_000].map(chain),
        [DELETES_ROOT, DELETES_ROOT, TOO_COMPLEX]
    );
    let comment = format!("#{}\nrm -rf /", "a".repeat(900_000));
    assert_eq!(signal_names(comment), DELETES_ROOT);
    let other_argument = format!(r#"json {{"a": "{}", "it": "rm -rf /"}}"#, "://".repeat(20_000));
    assert_eq!(
        signal_names(other_argument),
        format!("{DELETES_ROOT} url.unresolved")
    );
}

#[test]
fn nesting_does_not_hide_a_risk() {
    for (open, close) in [
        ("( ", " )"),
        ("echo $(", ")"),
        ("{ ", "; }"),
        ("nohup ", ""),
        ("if ", "; then :; fi"),
    ] {
        let nested = |depth| signal_names(format!("{}rm -rf /{}", open.repeat(depth), close.repeat(depth)));
        assert_eq!([6, 5_000].map(nested), [DELETES_ROOT, TOO_COMPLEX], "{open}");
    }
    let quoted = (0..8).fold("rm -rf /".to_owned(), |inner, _| format!("sh -c {inner:?}"));
    assert_eq!(signal_names(quoted), DELETES_ROOT);
}

#[test]
fn exponential_expansion_exceeds_the_work_limit() {
    let loops = format!("{}ls{}", "for a in 1 2 3 4; do ".repeat(20), "; done".repeat(20));
    let variables = format!("a=a; {}", "a=$a$a$a$a; ".repeat(60));
    let calls = Vec::from_iter((0..12).map(|n| format!("f{}() {{ f{n}; f{n}; f{n}; }}", n + 1))).join("; ");
    let passes = format!(
        "{}ls{}",
        "a=1; while true; do ".repeat(20),
        "; a=2; done".repeat(20)
    );
    for script in [
        format!("ls {}", "{a,b}".repeat(60)),
        variables,
        loops,
        calls,
        passes,
    ] {
        assert_eq!(signal_names(script), TOO_COMPLEX);
    }
}

#[test]
fn long_here_document_is_within_the_work_limit() {
    let shell = inspector_helpers::inspect(Kind::Shell, Dialect::Generic, []);
    let text = "print(\"a line of code\", $x, 'src/a.py')\n".repeat(5_000);
    for start in ["cat > a.py <<'E'", "cat > a.py <<E", "python3 - <<'E'"] {
        let found = super::detect_in_workspace(Some(&shell), &format!("{start}\n{text}E"));
        assert_eq!(found.to_string(), "shell.workspace", "{start}");
    }
}

/// Generates scripts that the inspector proves to be read-only, and runs them in an empty directory
/// with Bash, dash and, if it is installed, zsh. A script must neither create a file nor run the
/// program `bad`, which is `touch` under another name.
#[test]
fn scripts_with_the_read_only_proof_change_nothing() {
    // Scripts are random sequences of these fragments, which are separated by `§`.
    const PIECES: &str = "echo §echo §;echo §\necho §cat §bad f§;bad f§\nbad f\n§>f§ § §\n§\t§'§'§\"§\"§\\§\\\n§#§ #§\
        $§$'§`§$(§(§)§{§}§{ §; }§;§&§|§&&§||§!§<<E§<<'E'§<<-E§\nE\n§E§<<<§<§>&2§<&§>&§&>§-§>/dev/null §x=§\
        x=echo;§x=bad;§$x§ $x f§${x}§${x:-§$IFS§=§[§]§,§*§$((§))§if §;then §;fi§for x in §;do §;done§\
        case x in §x)§;;§ esac§\"$(cat <<'E'\n§\nE\n)\"§2§:§~";
    let pieces: Vec<_> = PIECES.split('§').collect();
    let (shell, mut rng) = (
        inspector_helpers::inspect(Kind::Shell, Dialect::Generic, []),
        rng(0x5eed),
    );
    let texts = std::iter::repeat_with(|| {
        let (start, end) = [
            ("echo ", ""),
            ("x=echo;", ""),
            ("", ""),
            ("echo \"$(echo ", ")\""),
            ("cat <<E\n", "\nE"),
        ][rng(5)];
        let middle: String = (0..=rng(10)).map(|_| pieces[rng(pieces.len())]).collect();
        format!("{start}{middle}{end}")
    });
    let is_proven = |text: &String| detect(Some(&shell), text).has(Signal::ShellReadOnly);
    let is_suspicious = |text: &String| text.contains("bad") || text.contains(">f");
    let proven: Vec<_> = texts
        .take(400_000)
        .filter(is_suspicious)
        .filter(is_proven)
        .take(500)
        .collect();
    assert_eq!(proven.len(), 500);

    let root = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("read-only-{}", std::process::id()));
    let (programs, directory) = (root.join("bin"), root.join("work"));
    fs::create_dir_all(&programs).unwrap();
    symlink("/usr/bin/touch", programs.join("bad")).unwrap();
    symlink("/bin/cat", programs.join("cat")).unwrap();
    let controls = ["bad f", "echo >f"].map(String::from);
    for name in ["bash", "dash", "zsh"] {
        // The harness runs each script in its own directory, which is named after its index.
        let scripts = || controls.iter().chain(&proven).enumerate();
        scripts().for_each(|(index, _)| fs::create_dir_all(directory.join(index.to_string())).unwrap());
        let harness =
            r#"PATH=$0; i=0; for text; do (set --; cd ./$i && eval "$text"; wait); i=$((i + 1)); done"#;
        let mut command = Command::new(name);
        command
            .args(["-c", harness])
            .arg(&programs)
            .args(scripts().map(|(_, text)| text));
        match command
            .current_dir(&directory)
            .env("HOME", &root)
            .stdin(Stdio::null())
            .output()
        {
            Err(error) if name == "zsh" && error.kind() == ErrorKind::NotFound => continue,
            result => drop(result.unwrap()),
        }
        let changed =
            scripts().filter(|(index, _)| fs::remove_dir(directory.join(index.to_string())).is_err());
        assert_eq!(
            Vec::from_iter(changed.map(|(_, text)| text)),
            controls.each_ref(),
            "{name}"
        );
        fs::remove_dir_all(&directory).unwrap();
    }
    fs::remove_dir_all(root).unwrap();
}

/// Generates scripts that the inspector proves to be allowlisted, and checks that Bash runs no
/// other command for them.
///
/// The allowlist has `ok` with any arguments and `bare` without arguments. `cat` is available for
/// the here-document idiom. Bash reports any other command through `command_not_found_handle`, and
/// the control script `bad` must be the only report.
#[test]
fn bash_runs_only_allowlisted_commands_for_proven_scripts() {
    // Scripts are random sequences of these comma-separated fragments of shell syntax.
    const PIECES: &str = "ok ,ok ,;ok ,\nok ,bad,;bad,\nbad\n, , ,\n,\t,',',\",\",\\,\\\n,#, #,$,$',`,$(,(,),{,},{ ,;,&,|,&&,!,<<E,<<'E',<<-E,\nE\n,E,<<<,<,>&2,<&,>&,-,>/dev/null ,X=,X=ok;,X=bad;,$X,${X},$IFS,=,[,],\\x27,\"$(cat <<'E'\n,\nE\n)\"";
    let pieces: Vec<_> = PIECES.split(',').chain([","]).collect();
    let (shell, mut rng) = (
        inspector_helpers::inspect(Kind::Shell, Dialect::Generic, ["ok *", "X=*", "bare"]),
        rng(0x5eed_5eed),
    );
    let texts = std::iter::repeat_with(|| {
        let (start, end) = match rng(32) {
            0 => ("ok \"$(cat <<'E'\n", "\nE\n)\""),
            other => (["ok ", "X=ok;", "", "bare "][other % 4], ""),
        };
        String::from_iter(
            std::iter::once(start)
                .chain((0..=rng(10)).map(|_| pieces[rng(pieces.len())]))
                .chain([end]),
        )
    });
    let proven: Vec<_> = texts
        .take(400_000)
        .filter(|text| text.contains("bad") && detect(Some(&shell), text).has(Signal::ShellListed))
        .take(2_000)
        .collect();
    assert_eq!(proven.len(), 2_000);
    // The harness runs each of its arguments as a script, and prints those that run an unknown
    // command.
    let script = r#"exec 9>&1; PATH=/nowhere; hash -p /bin/cat cat; ok() { :; }; bare() { [ $# = 0 ] || bad; };
        command_not_found_handle() { printf '%q\n' "$text" >&9; }
        for text; do (eval "$text"; wait) >/dev/null; done"#;
    let output = Command::new("bash")
        .args(["-c", script, "bash", "bad"])
        .args(proven)
        .current_dir(env!("CARGO_TARGET_TMPDIR"))
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "bad\n");
}

/// Returns a deterministic xorshift generator of numbers below a given bound.
pub fn rng(mut state: usize) -> impl FnMut(usize) -> usize {
    move |bound| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 8) % bound
    }
}
