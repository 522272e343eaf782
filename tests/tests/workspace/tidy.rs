//! Checks repository conventions that the compiler cannot enforce: the dependencies between crates,
//! the determinism of the core crates, and the agreement between the documentation and the code.
//!
//! Each test collects all problems before it fails.

mod docs;
mod markdown_helpers;
mod source_file_helpers;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::{fs, io};

use source_file_helpers::{
    KeyByte, dependencies, directories, key_bytes, mentions, relative_path, root, rust_files_under,
    strip_comment,
};

/// The workspace crates that each crate may depend on. See crates/README.md.
const LAYERS: &[(&str, &[&str])] = &[
    // Core.
    ("decision", &[]),
    ("audit", &["decision"]),
    ("state-machine", &["audit", "decision"]),
    ("protocol", &["audit", "decision"]),
    ("conversions", &["audit", "decision", "protocol", "state-machine"]),
    ("inspect", &["decision"]),
    (
        "pipeline",
        &[
            "audit",
            "conversions",
            "decision",
            "inspect",
            "protocol",
            "state-machine",
        ],
    ),
    (
        "policy-sim",
        &[
            "audit",
            "conversions",
            "decision",
            "inspect",
            "pipeline",
            "protocol",
            "state-machine",
        ],
    ),
    ("archive", &["audit", "decision", "http-client", "state-machine"]),
    ("http-api", &["decision", "guarded-call", "protocol"]),
    ("http-client", &[]),
    ("limits", &["protocol"]),
    ("logging", &[]),
    // Server.
    ("store", &["archive", "audit", "decision", "state-machine"]),
    (
        "cluster",
        &[
            "archive",
            "audit",
            "decision",
            "limits",
            "protocol",
            "state-machine",
            "store",
        ],
    ),
    (
        "search",
        &[
            "audit",
            "cluster",
            "conversions",
            "decision",
            "policy-sim",
            "protocol",
            "store",
        ],
    ),
    (
        "notify",
        &[
            "audit",
            "cluster",
            "decision",
            "http-client",
            "limits",
            "protocol",
            "state-machine",
            "store",
        ],
    ),
    (
        "console",
        &[
            "audit",
            "conversions",
            "decision",
            "http-api",
            "protocol",
            "state-machine",
        ],
    ),
    (
        "server",
        &[
            "archive",
            "audit",
            "cluster",
            "console",
            "conversions",
            "decision",
            "http-api",
            "http-client",
            "inspect",
            "limits",
            "logging",
            "notify",
            "pipeline",
            "policy-sim",
            "protocol",
            "search",
            "state-machine",
            "store",
        ],
    ),
    (
        "local-node",
        &[
            "client",
            "connection",
            "console",
            "decision",
            "http-api",
            "limits",
            "logging",
            "protocol",
            "proxy",
            "server",
            "terminal",
        ],
    ),
    // Clients.
    ("guarded-call", &["decision", "protocol"]),
    (
        "client",
        &["audit", "decision", "guarded-call", "http-client", "protocol"],
    ),
    (
        "embedded",
        &[
            "audit",
            "conversions",
            "decision",
            "guarded-call",
            "pipeline",
            "protocol",
            "state-machine",
        ],
    ),
    ("terminal", &["client", "decision", "logging", "protocol"]),
    (
        "connection",
        &[
            "client",
            "decision",
            "http-api",
            "http-client",
            "protocol",
            "terminal",
        ],
    ),
    ("model-api", &["decision"]),
    ("cloud-credentials", &["http-client"]),
    (
        "proxy",
        &[
            "client",
            "cloud-credentials",
            "decision",
            "http-api",
            "http-client",
            "logging",
            "model-api",
            "protocol",
        ],
    ),
    (
        "mcp",
        &[
            "client",
            "decision",
            "http-client",
            "logging",
            "model-api",
            "protocol",
        ],
    ),
    (
        "coding-agents",
        &[
            "client",
            "connection",
            "decision",
            "http-api",
            "http-client",
            "inspect",
            "mcp",
            "model-api",
            "protocol",
            "proxy",
            "terminal",
        ],
    ),
    (
        "run",
        &[
            "client",
            "coding-agents",
            "connection",
            "decision",
            "http-client",
            "limits",
            "model-api",
            "protocol",
            "proxy",
            "terminal",
        ],
    ),
    (
        "sidecar",
        &[
            "client",
            "connection",
            "decision",
            "http-api",
            "limits",
            "protocol",
            "terminal",
        ],
    ),
    // Tools.
    (
        "audit-tools",
        &[
            "archive",
            "audit",
            "client",
            "connection",
            "conversions",
            "decision",
            "http-client",
            "limits",
            "protocol",
            "state-machine",
            "terminal",
        ],
    ),
    (
        "planner",
        &["conversions", "decision", "protocol", "state-machine"],
    ),
    (
        "health",
        &["client", "coding-agents", "decision", "protocol", "terminal"],
    ),
    (
        "kubernetes",
        &[
            "client",
            "connection",
            "http-client",
            "logging",
            "protocol",
            "terminal",
        ],
    ),
    ("conformance", &["decision"]),
    (
        "demo",
        &[
            "audit",
            "audit-tools",
            "client",
            "connection",
            "conversions",
            "decision",
            "http-client",
            "local-node",
            "model-api",
            "protocol",
            "proxy",
            "server",
            "terminal",
        ],
    ),
    (
        "cli",
        &[
            "archive",
            "audit",
            "audit-tools",
            "client",
            "coding-agents",
            "conformance",
            "connection",
            "conversions",
            "decision",
            "demo",
            "health",
            "http-api",
            "http-client",
            "kubernetes",
            "limits",
            "local-node",
            "logging",
            "mcp",
            "pipeline",
            "planner",
            "protocol",
            "proxy",
            "run",
            "server",
            "sidecar",
            "state-machine",
            "store",
            "terminal",
        ],
    ),
];

/// The further dependencies that only the tests of a crate may have.
const TEST_DEPENDENCIES: &[(&str, &str)] = &[
    ("decision", "conformance"),
    ("conversions", "conformance"),
    ("planner", "audit"),
    ("kubernetes", "conversions"),
    ("embedded", "client"),
    ("server", "client"),
    // These tests build commands, which contain the results of the first phase of policy evaluation.
    ("state-machine", "pipeline"),
    ("store", "pipeline"),
    ("audit-tools", "pipeline"),
];

/// The crates that must build without `inspect`. This proves that `apply` never inspects arguments,
/// and keeps these crates from being rebuilt when an inspector changes.
const WITHOUT_INSPECTORS: &[&str] = &[
    "decision",
    "audit",
    "state-machine",
    "protocol",
    "conversions",
    "store",
    "cluster",
    "client",
];

/// The only crates that may need the server or RocksDB. All clients and the other tools build
/// without them.
const WITH_STORAGE: &[&str] = &[
    "store",
    "cluster",
    "search",
    "notify",
    "server",
    "local-node",
    "demo",
    "cli",
];

/// The crates that must build without `state-machine`, so that a change there does not rebuild them.
const WITHOUT_STATE_MACHINE: &[&str] = &[
    "client",
    "proxy",
    "mcp",
    "coding-agents",
    "run",
    "sidecar",
    "kubernetes",
];

/// The pure crates, which must compute the same results on every node.
const PURE: &[&str] = &["decision", "audit", "state-machine", "inspect", "policy-sim"];

/// The files of other crates that must be pure as well.
const PURE_FILES: [&str; 3] = [
    "crates/pipeline/src/argument_rules.rs",
    "crates/pipeline/src/recording.rs",
    "crates/pipeline/src/rememberable.rs",
];

/// Names that pure code must not mention. The `clippy.toml` of a pure crate bans some of them too,
/// but does not cover [`PURE_FILES`].
const IMPURE: &[&str] = &[
    "tokio",
    "rand::",
    "getrandom",
    "random_bytes",
    "random_nonce",
    "std::time",
    "std::net",
    "std::env",
    "std::thread",
    "HashMap",
    "HashSet",
];

/// The only file in the pure crates that may use floating-point types. It formats numbers in call
/// parameters as the SP/1.0 reference implementation does. Clippy's `disallowed-types` cannot ban
/// primitive types.
const FLOAT_FILE: &str = "crates/decision/src/params/float.rs";

/// Crates that a pure crate must not depend on, even in tests.
const IMPURE_CRATES: [&str; 3] = ["tokio", "rand", "getrandom"];

#[test]
fn crates_depend_on_lower_layers_only() {
    let layers = BTreeMap::from_iter(LAYERS.iter().copied());
    let (mut problems, mut checked) = (Vec::new(), 0);
    for name in directories(&root().join("crates")).unwrap() {
        let manifest = fs::read_to_string(root().join("crates").join(&name).join("Cargo.toml")).unwrap();
        let Some(allowed) = layers.get(name.as_str()) else {
            problems.push(format!("crates/{name} is missing from LAYERS"));
            continue;
        };
        for dependency in dependencies(&manifest) {
            let (name, used) = (name.as_str(), dependency.name.as_str());
            // A crate may depend on itself to enable a feature in its own tests.
            let is_for_tests =
                dependency.is_dev && (used == name || TEST_DEPENDENCIES.contains(&(name, used)));
            let is_ours = dependency.is_in_workspace || layers.contains_key(used);
            checked += usize::from(is_ours);
            if is_ours && !is_for_tests && !allowed.contains(&used) {
                problems.push(format!("crates/{name} may not depend on {used}"));
            }
            if PURE.contains(&name) && IMPURE_CRATES.contains(&used) {
                problems.push(format!("crates/{name} is pure and may not depend on {used}"));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
    assert!(
        checked > LAYERS.len(),
        "found only {checked} dependencies between the crates"
    );
}

#[test]
fn core_crates_build_without_the_inspectors() {
    let needs_inspectors = |name: &str| required_crates(name).unwrap().contains("inspect");
    assert!(
        needs_inspectors("embedded"),
        "an indirect dependency was not found"
    );
    for name in WITHOUT_INSPECTORS {
        assert!(!needs_inspectors(name), "crates/{name} depends on inspect");
    }
}

#[test]
fn clients_and_tools_build_without_the_server_or_rocksdb() {
    for name in directories(&root().join("crates")).unwrap() {
        let required = required_crates(&name).unwrap();
        let found = Vec::from_iter(
            ["server", "store", "rocksdb"]
                .into_iter()
                .filter(|used| required.contains(*used)),
        );
        if WITH_STORAGE.contains(&name.as_str()) {
            assert!(found.contains(&"rocksdb"), "remove {name} from WITH_STORAGE");
        } else {
            assert!(found.is_empty(), "crates/{name} depends on {found:?}");
        }
    }
}

#[test]
fn clients_build_without_the_state_machine() {
    for name in WITHOUT_STATE_MACHINE {
        let required = required_crates(name).unwrap();
        assert!(
            !required.contains("state-machine"),
            "crates/{name} depends on state-machine"
        );
    }
}

#[test]
fn readme_lists_every_crate() {
    let readme = fs::read_to_string(root().join("crates/README.md")).unwrap();
    for name in directories(&root().join("crates")).unwrap() {
        assert!(
            readme.contains(&format!("[`{name}`]({name})")),
            "crates/README.md does not list {name}"
        );
    }
}

/// Returns the workspace crates that a crate needs outside its tests, directly or indirectly, and
/// the external crates that their manifests name.
fn required_crates(name: &str) -> io::Result<BTreeSet<String>> {
    let (mut found, mut unvisited) = (BTreeSet::new(), vec![name.to_owned()]);
    while let Some(name) = unvisited.pop() {
        let manifest = fs::read_to_string(root().join("crates").join(name).join("Cargo.toml"))?;
        for dependency in dependencies(&manifest) {
            if !dependency.is_dev && found.insert(dependency.name.clone()) && dependency.is_in_workspace {
                unvisited.push(dependency.name);
            }
        }
    }
    Ok(found)
}

/// The CLI prints untrusted text, such as agent names and halt reasons. All output must therefore
/// pass through `haltgate_terminal::output`, which escapes control characters. This applies to
/// every crate that depends on `terminal`.
#[test]
fn cli_prints_only_through_output_module() {
    /// Expressions that redirect or read the output of a child process.
    const CHILD_OUTPUT: [&str; 9] = [
        "?.stdout",
        "?.stderr",
        "child.stdout",
        "child.stderr",
        "output.stdout",
        "process.stdout",
        ".stdout(Stdio::piped())",
        ".stderr(Stdio::piped())",
        ".stderr(log)",
    ];

    let mut files = Vec::new();
    for name in directories(&root().join("crates")).unwrap() {
        let dir = root().join("crates").join(&name);
        // This also matches the manifest of `terminal` itself.
        if fs::read_to_string(dir.join("Cargo.toml"))
            .unwrap()
            .contains("haltgate-terminal")
        {
            files.extend(rust_files_under(&dir.join("src")).unwrap());
        }
    }
    assert!(files.iter().any(|file| file.ends_with("cli/src/main.rs")));
    let mut problems = Vec::new();
    for file in files {
        if file.ends_with("terminal/src/output.rs") || file.ends_with("verify/tamper_tests.rs") {
            continue;
        }
        let text = fs::read_to_string(&file).unwrap();
        let non_test_code = text.split("#[cfg(test)]").next().unwrap_or_default();
        for (number, line) in non_test_code.lines().enumerate() {
            let code = strip_comment(line).to_owned();
            let line = CHILD_OUTPUT
                .iter()
                .fold(code, |code, allowed| code.replace(allowed, ""));
            for word in ["println", "eprintln", "print!", "eprint!", "stdout", "stderr"] {
                if mentions(&line, word) {
                    problems.push(format!("{}:{} uses {word}", relative_path(&file), number + 1));
                }
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn pure_crates_use_no_clock_rng_or_runtime() {
    let mut problems = Vec::new();
    for file in pure_files().unwrap() {
        for (number, line) in fs::read_to_string(&file).unwrap().lines().enumerate() {
            for word in IMPURE.iter().filter(|word| mentions(strip_comment(line), word)) {
                problems.push(format!("{}:{} uses {word}", relative_path(&file), number + 1));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn pure_crates_use_floats_in_one_file_only() {
    let mut problems = Vec::new();
    for file in pure_files().unwrap() {
        if relative_path(&file) == FLOAT_FILE {
            continue;
        }
        for (number, line) in fs::read_to_string(&file).unwrap().lines().enumerate() {
            for word in ["f32", "f64"]
                .into_iter()
                .filter(|word| mentions(strip_comment(line), word))
            {
                problems.push(format!("{}:{} uses {word}", relative_path(&file), number + 1));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

fn pure_files() -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::from(PURE_FILES.map(|file| root().join(file)));
    for name in PURE {
        files.extend(rust_files_under(&root().join("crates").join(name).join("src"))?);
    }
    Ok(files)
}

/// The store's key prefixes are constants such as `const SESSION: u8 = 0x06;`, and must be
/// distinct. A comment `// group: name` starts a new group of constants. Each group is used at a
/// different position in the key, so values may repeat between groups.
#[test]
fn key_bytes_are_unique() {
    let file = root().join("crates/store/src/db_keys.rs");
    let constants = key_bytes(&fs::read_to_string(&file).unwrap());
    assert!(
        !constants.is_empty(),
        "{} defines no `const NAME: u8 = …;`",
        relative_path(&file)
    );
    let mut owner: BTreeMap<(String, u8), String> = BTreeMap::new();
    let mut problems = Vec::new();
    for KeyByte { group, name, value } in constants {
        let Some(value) = value else {
            problems.push(format!("{name} is not a plain byte"));
            continue;
        };
        if let Some(first) = owner.insert((group, value), name.clone()) {
            problems.push(format!("{first} and {name} are both {value:#04x}"));
        }
    }
    assert!(
        problems.is_empty(),
        "{}:\n{}",
        relative_path(&file),
        problems.join("\n")
    );
}
