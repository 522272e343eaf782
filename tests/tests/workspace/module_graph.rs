//! Finds which modules of a crate use each other.
//!
//! This reads tokens instead of a syntax tree, so that it also sees the paths in macros. It ignores
//! comments, strings, and `#[cfg(test)]` and `#[cfg(doc)]` items. It does not see method calls.

use std::collections::{BTreeMap, BTreeSet};
use std::slice;

use proc_macro2::TokenTree::{Group, Ident};
use proc_macro2::{Delimiter, TokenStream, TokenTree};

const ITEM_KEYWORDS: [&str; 7] = ["const", "enum", "fn", "static", "struct", "trait", "type"];

/// The segments of a path. The path of a module starts below the crate root.
type Path = Vec<String>;

/// Maps a module and a sibling that it uses to those uses. A module includes its submodules.
pub(crate) type Graph = BTreeMap<(String, String), BTreeSet<String>>;

/// Builds the graph of the crate that starts at the file `root`. `read` returns the text of a file
/// in the source directory.
pub(crate) fn build(root: &str, read: &dyn Fn(&str) -> String) -> Graph {
    let mut source = Source::default();
    source.scan(&[], read(root).parse().unwrap(), read);
    source.expand_globs();
    let mut graph = Graph::new();
    for (user, path) in &source.paths {
        let used = source.resolve(user, user, path);
        if let Some(depth) = user.iter().zip(&used).position(|(a, b)| a != b) {
            let edge = (user[..=depth].join("::"), used[..=depth].join("::"));
            let text = format!("{} uses {}", user.join("::"), path.join("::"));
            graph.entry(edge).or_default().insert(text);
        }
    }
    graph
}

/// Returns the edges that are part of a cycle.
pub(crate) fn cycles(graph: &Graph) -> Graph {
    let mut cycles = graph.clone();
    cycles.retain(|(user, used), _| {
        let (mut reached, mut unvisited) = (BTreeSet::new(), vec![used]);
        while let Some(module) = unvisited.pop() {
            if reached.insert(module) {
                unvisited.extend(graph.keys().filter(|(from, _)| from == module).map(|(_, to)| to));
            }
        }
        reached.contains(user)
    });
    cycles
}

#[derive(Default)]
struct Source {
    modules: BTreeSet<Path>,
    /// Maps a module and a name that it imports to the path in the `use` declaration.
    imports: BTreeMap<(Path, String), Path>,
    /// Each module with each path from which it imports `*`.
    globs: Vec<(Path, Path)>,
    /// Each module with each name that it defines.
    definitions: Vec<(Path, String)>,
    /// Each module with each path that it mentions.
    paths: BTreeSet<(Path, Path)>,
}

impl Source {
    fn scan(&mut self, module: &[String], tokens: TokenStream, read: &dyn Fn(&str) -> String) {
        let tokens = Vec::from_iter(tokens);
        let mut rest = tokens.as_slice();
        loop {
            rest = match rest {
                [] => return,
                [hash, attribute, item @ ..] if is(hash, '#') && is_ignored(attribute) => {
                    item.splitn(2, ends_item).nth(1).unwrap_or_default()
                }
                [Ident(word), Ident(name), body, rest @ ..] if word == "mod" => {
                    let child = [module, &[name.to_string()]].concat();
                    let body = match body {
                        Group(body) => body.stream(),
                        _ => read(&format!("{}.rs", child.join("/"))).parse().unwrap(),
                    };
                    self.scan(&child, body, read);
                    self.modules.insert(child);
                    rest
                }
                [Ident(word), Ident(name), ..] if ITEM_KEYWORDS.iter().any(|keyword| word == keyword) => {
                    self.definitions.push((module.to_vec(), name.to_string()));
                    &rest[1..]
                }
                [Ident(word), rest @ ..] if word == "use" => self.scan_path(module, Vec::new(), rest, true),
                [Ident(_), a, b, ..] if is(a, ':') && is(b, ':') => {
                    self.scan_path(module, Vec::new(), rest, false)
                }
                // A method such as `.parse::<u8>()` is not a path, but `..module::ITEM` is.
                [a, b, rest @ ..] if is(a, '.') && (is(b, '.') || matches!(b, Ident(_))) => rest,
                [Group(group), rest @ ..] => {
                    self.scan(module, group.stream(), read);
                    rest
                }
                [_, rest @ ..] => rest,
            };
        }
    }

    /// Records the path or group of paths that continues `path`, and returns the tokens after it.
    fn scan_path<'t>(
        &mut self,
        module: &[String],
        mut path: Path,
        tokens: &'t [TokenTree],
        is_import: bool,
    ) -> &'t [TokenTree] {
        let rest = match tokens {
            [Ident(name), a, b, rest @ ..] if is(a, ':') && is(b, ':') => {
                path.push(name.to_string());
                return self.scan_path(module, path, rest, is_import);
            }
            [Group(group), rest @ ..] => {
                for item in Vec::from_iter(group.stream()).split_inclusive(|token| is(token, ',')) {
                    self.scan_path(module, path.clone(), item, is_import);
                }
                return rest;
            }
            [Ident(last), rest @ ..] => {
                path.extend((last != "self").then(|| last.to_string()));
                let name = match rest {
                    [Ident(word), Ident(alias), ..] if word == "as" => alias.to_string(),
                    _ => path.last().unwrap().clone(),
                };
                // An import such as `use proptest::proptest` would resolve to itself forever.
                if is_import && name != path[0] {
                    self.imports.insert((module.to_vec(), name), path.clone());
                }
                rest
            }
            [star, rest @ ..] if is(star, '*') => {
                self.globs.push((module.to_vec(), path.clone()));
                rest
            }
            _ => tokens,
        };
        self.paths.insert((module.to_vec(), path));
        rest
    }

    fn expand_globs(&mut self) {
        for (module, path) in &self.globs {
            let target = self.resolve(module, module, path);
            for (_, name) in self.definitions.iter().filter(|(owner, _)| *owner == target) {
                let key = (module.clone(), name.clone());
                if !self.definitions.contains(&key) {
                    self.imports
                        .entry(key)
                        .or_insert([&["crate".to_owned()], &target[..], slice::from_ref(name)].concat());
                }
            }
        }
    }

    /// Returns the module to which `path` leads from `start`. It follows the imports of `user` and
    /// its ancestors. The imports of any other module are edges of that module.
    fn resolve(&self, user: &[String], start: &[String], path: &[String]) -> Path {
        let mut module = start.to_vec();
        for (index, name) in path.iter().enumerate() {
            let child = [module.as_slice(), slice::from_ref(name)].concat();
            match (name.as_str(), self.imports.get(&(module.clone(), name.clone()))) {
                ("crate", _) => module.clear(),
                ("super", _) => module.truncate(module.len() - 1),
                ("self", _) => {}
                _ if self.modules.contains(&child) => module = child,
                (_, Some(import)) if user.starts_with(&module) => {
                    return self.resolve(user, &module, &[import, &path[index + 1..]].concat());
                }
                _ => break,
            }
        }
        module
    }
}

fn is(token: &TokenTree, punctuation: char) -> bool {
    matches!(token, TokenTree::Punct(found) if found.as_char() == punctuation)
}

fn is_ignored(attribute: &TokenTree) -> bool {
    let text = attribute.to_string().replace(' ', "");
    text == "[cfg(test)]" || text == "[cfg(doc)]" || text.starts_with("[cfg(all(test,")
}

fn ends_item(token: &TokenTree) -> bool {
    is(token, ';') || matches!(token, Group(group) if group.delimiter() == Delimiter::Brace)
}
