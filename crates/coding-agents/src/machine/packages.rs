//! Reads the scripts of `package.json` files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use haltgate_decision::machine_facts::PackageScript;
use serde_json::Value;

use super::paths::{expand, is_missing, read_text};

const MANIFEST: &str = "package.json";
/// The manifests that pnpm also accepts. Their scripts are unknown.
const OTHER_MANIFESTS: [&str; 2] = ["package.yaml", "package.json5"];

/// Returns the scripts that a package manager in `directory` runs for `name`. A selector that is not
/// the name or directory of a package selects all of them.
pub fn scripts(directory: &Path, selector: &str, name: &str) -> Option<Vec<PackageScript>> {
    let mut packages = Vec::from_iter(nearest_package(directory));
    if !selector.is_empty() {
        packages.extend(workspace_members(directory)?);
    }
    let mut manifests = Vec::from_iter(packages.iter().map(|package| (package, manifest(package))));
    let is_selected = |(package, manifest): &(&PathBuf, Option<Value>)| {
        manifest
            .as_ref()
            .and_then(|manifest| manifest.get("name")?.as_str())
            == Some(selector)
            || selector.contains('/') && package.starts_with(directory.join(selector))
    };
    if manifests.iter().any(is_selected) {
        manifests.retain(is_selected);
    }
    let mut scripts = Vec::new();
    for (package, manifest) in &manifests {
        let Some(entries) = manifest.as_ref()?.get("scripts") else {
            continue;
        };
        let entries = entries.as_object()?;
        // pnpm runs every script that matches a regular expression.
        let names = if name.starts_with('/') && name.ends_with('/') {
            entries.keys().cloned().collect()
        } else if let Some((start, _)) = name.split_once('*') {
            entries
                .keys()
                .filter(|key| key.starts_with(start))
                .cloned()
                .collect()
        } else {
            vec![format!("pre{name}"), name.to_owned(), format!("post{name}")]
        };
        for (name, text) in names.iter().filter_map(|name| entries.get_key_value(name)) {
            scripts.push(PackageScript {
                directory: package.to_str()?.to_owned(),
                name: name.clone(),
                text: text.as_str()?.to_owned(),
            });
        }
    }
    Some(scripts)
}

/// Returns the package that contains a directory. If possible, it keeps the spelling of the path,
/// which the inspectors compare with the workspace.
fn nearest_package(directory: &Path) -> Option<PathBuf> {
    let is_package = |directory: &&Path| {
        OTHER_MANIFESTS
            .iter()
            .chain(&[MANIFEST])
            .any(|name| !is_missing(&directory.join(name)))
    };
    let physical = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
    let package = physical.ancestors().find(is_package)?;
    let spelled = directory
        .ancestors()
        .find(|other| other.canonicalize().is_ok_and(|other| other == package));
    Some(spelled.unwrap_or(package).to_owned())
}

fn manifest(package: &Path) -> Option<Value> {
    serde_json::from_str(read_text(&package.join(MANIFEST))?.trim_start_matches('\u{feff}')).ok()
}

/// Returns the packages of the monorepo that contains a directory, including its root.
fn workspace_members(directory: &Path) -> Option<BTreeSet<PathBuf>> {
    let declared = directory
        .ancestors()
        .find_map(|root| Some((root, member_patterns(root)?)));
    let (root, patterns) = declared.unwrap_or_else(|| (directory, vec!["**".to_owned()]));
    let mut members = BTreeSet::from([root.to_owned()]);
    for pattern in patterns.iter().filter(|pattern| !pattern.starts_with('!')) {
        let mut unvisited = expand(&root.join(pattern))?;
        while let Some(member) = unvisited.pop() {
            if pattern.contains("**") && member.is_dir() {
                for entry in member.read_dir().ok()? {
                    let entry = entry.ok()?;
                    let is_skipped = entry.file_name() == "node_modules" || entry.file_name() == ".git";
                    unvisited.extend((entry.file_type().ok()?.is_dir() && !is_skipped).then(|| entry.path()));
                }
            }
            members.insert(member);
        }
    }
    members.retain(|member| member.join(MANIFEST).exists());
    Some(members)
}

/// Returns the patterns for the packages of a monorepo, or `None` if this is not the root of one.
fn member_patterns(root: &Path) -> Option<Vec<String>> {
    if let Some(yaml) = read_text(&root.join("pnpm-workspace.yaml")) {
        let lines = yaml
            .lines()
            .skip_while(|line| !line.starts_with("packages:"))
            .skip(1);
        let items = lines
            .take_while(|line| !line.starts_with(char::is_alphabetic))
            .filter_map(|line| line.trim().strip_prefix("- ")?.split(" #").next());
        let patterns = Vec::from_iter(items.map(|item| item.trim_matches([' ', '"', '\'']).to_owned()));
        // With any other form of YAML, every directory is searched.
        return Some(if patterns.is_empty() {
            vec!["**".to_owned()]
        } else {
            patterns
        });
    }
    let manifest = manifest(root)?;
    let patterns = manifest
        .pointer("/workspaces/packages")
        .or(manifest.get("workspaces"))?;
    serde_json::from_value(patterns.clone()).ok()
}
