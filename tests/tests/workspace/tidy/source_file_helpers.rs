//! Helpers for the tidy checks. They list the repository's files, and extract dependencies, byte
//! constants and words from source text.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// The top-level directories that contain Rust code.
pub(crate) const RUST_DIRECTORIES: [&str; 3] = ["crates", "tests", "chaos"];

/// A `u8` constant that the store uses in its database keys.
pub(crate) struct KeyByte {
    pub(crate) group: String,
    pub(crate) name: String,
    /// The byte, or `None` if the constant is not a literal.
    pub(crate) value: Option<u8>,
}

/// Returns all `u8` constants in the code. A comment `// group: name` sets the group of the
/// constants that follow it. Values must be unique only within a group, because each group is used
/// at a different position in a database key.
pub(crate) fn key_bytes(code: &str) -> Vec<KeyByte> {
    let mut group = String::new();
    let mut found = Vec::new();
    for line in code.lines().map(str::trim) {
        if let Some(name) = line.strip_prefix("// group: ") {
            group = name.to_owned();
        }
        let Some((_, definition)) = line.split_once("const ") else {
            continue;
        };
        let Some((name, value)) = definition.split_once(": u8 = ") else {
            continue;
        };
        let value = value.split(';').next().unwrap_or(value);
        found.push(KeyByte {
            group: group.clone(),
            name: name.to_owned(),
            value: parse_byte(value.trim()),
        });
    }
    found
}

/// Parses a byte literal such as `7`, `0x07`, `0b111` or `b'x'`.
pub(crate) fn parse_byte(literal: &str) -> Option<u8> {
    if let Some(character) = literal.strip_circumfix("b'", '\'') {
        return match character.as_bytes() {
            [byte] => Some(*byte),
            _ => None,
        };
    }
    let digits = literal.replace('_', "");
    if let Some(hexadecimal) = digits.strip_prefix("0x") {
        u8::from_str_radix(hexadecimal, 16).ok()
    } else if let Some(binary) = digits.strip_prefix("0b") {
        u8::from_str_radix(binary, 2).ok()
    } else {
        digits.parse().ok()
    }
}

/// An entry in a dependency section of a Cargo manifest.
pub(crate) struct Dependency {
    /// The name of the package, without the prefix `haltgate-`.
    pub(crate) name: String,
    /// Whether the package has that prefix.
    pub(crate) is_in_workspace: bool,
    /// Whether only tests and benchmarks can use it.
    pub(crate) is_dev: bool,
}

impl Dependency {
    fn new(package: &str, is_dev: bool) -> Self {
        let directory = package.strip_prefix("haltgate-");
        Self {
            name: directory.unwrap_or(package).to_owned(),
            is_in_workspace: directory.is_some(),
            is_dev,
        }
    }
}

/// Returns the entries of all dependency sections of a Cargo manifest, in order.
pub(crate) fn dependencies(manifest: &str) -> Vec<Dependency> {
    let mut found = Vec::new();
    let (mut in_dependencies, mut is_dev) = (false, false);
    for line in manifest.lines().map(str::trim) {
        if let Some(section) = line.strip_prefix('[') {
            let section = section.trim_end_matches(']');
            in_dependencies = section.ends_with("dependencies");
            is_dev = section.contains("dev-dependencies");
            if let Some((_, name)) = section.split_once("dependencies.") {
                found.push(Dependency::new(name, is_dev));
            }
        } else if in_dependencies {
            let name: String = line
                .chars()
                .take_while(|c| c.is_ascii_alphanumeric() || "-_".contains(*c))
                .collect();
            if !name.is_empty() {
                found.push(Dependency::new(&name, is_dev));
            }
        }
    }
    found
}

/// Removes a trailing comment from a line. A `//` after a colon is treated as part of a URL.
pub(crate) fn strip_comment(line: &str) -> &str {
    let comment = line.match_indices("//").map(|(at, _)| at).find(|at| {
        let before = line.get(..*at).unwrap_or_default();
        !before.ends_with(':')
    });
    comment.and_then(|at| line.get(..at)).unwrap_or(line)
}

pub(crate) fn strip_comments(code: &str) -> String {
    code.lines().map(strip_comment).collect::<Vec<_>>().join("\n")
}

/// Returns whether `word` occurs in the code at the start of an identifier.
pub(crate) fn mentions(code: &str, word: &str) -> bool {
    code.match_indices(word).any(|(at, _)| {
        let before = code.get(..at).unwrap_or_default();
        !before.ends_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
    })
}

pub(crate) fn root() -> PathBuf {
    let here = std::env::current_dir().unwrap();
    here.parent().unwrap().to_owned()
}

pub(crate) fn relative_path(file: &Path) -> String {
    file.strip_prefix(root()).unwrap_or(file).display().to_string()
}

pub(crate) fn rust_files() -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for directory in RUST_DIRECTORIES {
        found.extend(rust_files_under(&root().join(directory))?);
    }
    Ok(found)
}

pub(crate) fn rust_files_under(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = files_under(directory)?;
    found.retain(|file| file.extension().is_some_and(|extension| extension == "rs"));
    Ok(found)
}

pub(crate) fn markdown_files() -> io::Result<Vec<PathBuf>> {
    let mut found = files_under(&root().join("docs"))?;
    for entry in fs::read_dir(root())? {
        found.push(entry?.path());
    }
    found.retain(|file| file.extension().is_some_and(|extension| extension == "md"));
    Ok(found)
}

/// Returns the sorted names of the subdirectories.
pub(crate) fn directories(directory: &Path) -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            found.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    found.sort();
    Ok(found)
}

/// Returns the sorted paths of all files under a directory, except for build output.
pub(crate) fn files_under(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    let mut unvisited = vec![directory.to_owned()];
    while let Some(directory) = unvisited.pop() {
        for entry in fs::read_dir(&directory)? {
            let entry = entry?;
            if !entry.file_type()?.is_dir() {
                found.push(entry.path());
            } else if entry.file_name() != "target" {
                unvisited.push(entry.path());
            }
        }
    }
    found.sort();
    Ok(found)
}

#[test]
fn dependencies_are_read_from_every_kind_of_section() {
    let manifest = "[package]\nname = \"x\"\n[dependencies]\nhaltgate-a.workspace = true\nb = \"1\"\n# c = \"1\"\n\
                    [dev-dependencies]\nd-e = { version = \"1\", features = [\n  \"f\",\n] }\n\
                    [target.'cfg(unix)'.dependencies]\ng = \"1\"\n[dependencies.h]\nversion = \"1\"\n[lints]\ni = true\n";
    let names = |select: fn(&Dependency) -> bool| {
        let selected = dependencies(manifest).into_iter().filter(select);
        Vec::from_iter(selected.map(|dependency| dependency.name))
    };
    assert_eq!(names(|_| true), ["a", "b", "d-e", "g", "h"]);
    assert_eq!(names(|dependency| dependency.is_in_workspace), ["a"]);
    assert_eq!(names(|dependency| dependency.is_dev), ["d-e"]);
}

#[test]
fn key_bytes_are_read_with_their_group() {
    let code = "const A: u8 = 0x01;\npub const B: u8 = b'_';\nconst C: usize = 7;\n// group: second\nconst D: u8 = 1;\nconst E: u8 = A;\n";
    let read: Vec<_> = key_bytes(code)
        .into_iter()
        .map(|key| (key.group, key.name, key.value))
        .collect();
    let expected = [
        ("", "A", Some(1)),
        ("", "B", Some(b'_')),
        ("second", "D", Some(1)),
        ("second", "E", None),
    ];
    assert_eq!(
        read,
        expected.map(|(group, name, value)| (group.to_owned(), name.to_owned(), value))
    );
}

#[test]
fn mentions_ignores_comments_and_longer_names() {
    assert!(mentions("use rand::Rng;", "rand::"));
    assert!(!mentions("operand::new()", "rand::"));
    assert!(!mentions(
        strip_comment("let x = 1; // std::time is banned"),
        "std::time"
    ));
    assert!(mentions(
        strip_comment("let url = \"http://x\"; std::time::Instant::now()"),
        "std::time"
    ));
}
