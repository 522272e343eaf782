//! Checks repository conventions that the compiler cannot enforce: the dependencies between crates,
//! the determinism of the core crates, and the agreement between the documentation and the code.
//!
//! Each test collects all problems before it fails.

mod docs;
mod markdown_helpers;
mod source_file_helpers;

use std::collections::BTreeMap;
use std::fs;

use source_file_helpers::{
    KeyByte, dependencies, directories, key_bytes, mentions, relative_path, root, rust_files_under,
    strip_comment,
};

/// The workspace crates that each crate may depend on. See docs/internals/architecture.md.
const LAYERS: [(&str, &[&str]); 23] = [
    // `decision` and `wire` use `conformance`, and `daemon` uses `client`, only in their tests.
    ("decision", &["conformance"]),
    ("conformance", &["decision"]),
    ("audit", &["decision"]),
    ("state-machine", &["audit", "decision"]),
    ("wire", &["state-machine", "audit", "decision", "conformance"]),
    ("pipeline", &["wire", "state-machine", "audit", "decision"]),
    ("session", &["wire", "decision"]),
    (
        "embedded",
        &[
            "pipeline",
            "session",
            "wire",
            "state-machine",
            "audit",
            "decision",
        ],
    ),
    ("store", &["wire", "state-machine", "audit", "decision"]),
    (
        "cluster",
        &["store", "wire", "state-machine", "audit", "decision"],
    ),
    (
        "search",
        &["cluster", "store", "policy-sim", "wire", "audit", "decision"],
    ),
    ("logging", &[]),
    ("http-client", &[]),
    (
        "notify",
        &[
            "http-client",
            "cluster",
            "store",
            "wire",
            "state-machine",
            "audit",
            "decision",
        ],
    ),
    ("http-api", &["session", "wire", "decision"]),
    ("console", &["http-api", "wire", "audit", "decision"]),
    (
        "server",
        &[
            "search",
            "notify",
            "http-client",
            "console",
            "http-api",
            "cluster",
            "store",
            "wire",
            "state-machine",
            "audit",
            "decision",
            "client",
            "pipeline",
            "logging",
        ],
    ),
    (
        "client",
        &["session", "wire", "state-machine", "audit", "decision"],
    ),
    ("proxy", &["client", "logging", "wire", "decision"]),
    ("mcp", &["proxy", "client", "logging", "wire", "decision"]),
    ("local-node", &[]),
    ("bench", &["decision"]),
    (
        "cli",
        &[
            "client",
            "proxy",
            "mcp",
            "local-node",
            "logging",
            "bench",
            "http-client",
            "server",
            "console",
            "http-api",
            "cluster",
            "store",
            "wire",
            "state-machine",
            "audit",
            "decision",
            "conformance",
        ],
    ),
];

/// The pure crates, which must compute the same results on every replica.
const PURE: [&str; 3] = ["decision", "audit", "state-machine"];

/// Paths that the code of a pure crate must not mention.
const IMPURE: [&str; 5] = ["tokio", "rand::", "getrandom", "std::time", "std::net"];

/// The only file in the pure crates that may use floating-point types. It formats numbers in call
/// parameters as the SP/1.0 reference implementation does. Clippy's `disallowed-types` cannot ban
/// primitive types.
const FLOAT_FILE: &str = "crates/decision/src/params/float.rs";

/// Crates that a pure crate must not depend on, even in tests.
const IMPURE_CRATES: [&str; 3] = ["tokio", "rand", "getrandom"];

#[test]
fn crates_depend_on_lower_layers_only() {
    let layers = BTreeMap::from(LAYERS);
    let mut problems = Vec::new();
    for name in directories(&root().join("crates")).unwrap() {
        let manifest = fs::read_to_string(root().join("crates").join(&name).join("Cargo.toml")).unwrap();
        let Some(allowed) = layers.get(name.as_str()) else {
            problems.push(format!("crates/{name} is missing from LAYERS"));
            continue;
        };
        for dependency in dependencies(&manifest) {
            // A crate may depend on itself to enable a feature in its own tests.
            if dependency != name
                && layers.contains_key(dependency.as_str())
                && !allowed.contains(&dependency.as_str())
            {
                problems.push(format!("crates/{name} may not depend on {dependency}"));
            }
            if PURE.contains(&name.as_str()) && IMPURE_CRATES.contains(&dependency.as_str()) {
                problems.push(format!(
                    "crates/{name} is pure and may not depend on {dependency}"
                ));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// The CLI prints untrusted text, such as agent names and halt reasons. All output must therefore
/// pass through `output.rs`, which escapes terminal control characters.
#[test]
fn cli_prints_only_through_output_module() {
    let source = root().join("crates/cli/src");
    let mut problems = Vec::new();
    for file in rust_files_under(&source).unwrap() {
        if file.ends_with("output.rs") || file.ends_with("verify/tamper_tests.rs") {
            continue;
        }
        let text = fs::read_to_string(&file).unwrap();
        let non_test_code = text.split("#[cfg(test)]").next().unwrap_or_default();
        for (number, line) in non_test_code.lines().enumerate() {
            // This is the captured output of a child process.
            let line = strip_comment(line).replace("?.stdout", "");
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
    for name in PURE {
        for file in rust_files_under(&root().join("crates").join(name).join("src")).unwrap() {
            for (number, line) in fs::read_to_string(&file).unwrap().lines().enumerate() {
                for word in IMPURE
                    .into_iter()
                    .filter(|word| mentions(strip_comment(line), word))
                {
                    problems.push(format!("{}:{} uses {word}", relative_path(&file), number + 1));
                }
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn pure_crates_use_floats_in_one_file_only() {
    let mut problems = Vec::new();
    for name in PURE {
        for file in rust_files_under(&root().join("crates").join(name).join("src")).unwrap() {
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
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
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
