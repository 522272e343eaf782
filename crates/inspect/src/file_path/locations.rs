//! Matching of paths against the well-known locations in `locations.txt`, which also describes the
//! pattern syntax.

use std::sync::LazyLock;

use haltgate_decision::value::normalized_path::NormalizedPath;

/// The sections of `locations.txt`.
pub(super) struct KnownLocations {
    pub haltgate: Section,
    pub hooks: Section,
    pub settings: Section,
    pub secret: Section,
    pub scratch: Section,
}

pub(super) static KNOWN: LazyLock<KnownLocations> = LazyLock::new(|| KnownLocations {
    haltgate: Section::load("[haltgate]"),
    hooks: Section::load("[hooks]"),
    settings: Section::load("[settings]"),
    secret: Section::load("[secret]"),
    scratch: Section::load("[scratch]"),
});

/// A path in the form in which it is compared with patterns.
pub(super) struct Target<'p> {
    /// The components of the path.
    parts: &'p [&'p str],
    /// Whether the components start at the root directory, or may do so.
    is_absolute: bool,
    /// The components after the home directory, if the path is in one.
    in_home: Option<&'p [&'p str]>,
    /// Whether the shell expands wildcards in the components.
    is_glob: bool,
    /// The depth of the deepest directory in which a pattern for any directory can start.
    deepest_start: usize,
}

impl<'p> Target<'p> {
    pub fn new(path: &'p NormalizedPath<'p>, is_glob: bool) -> Self {
        let parts = path.canonical_parts();
        Self {
            parts,
            // Leading `..` components are assumed to reach the root directory.
            is_absolute: path.is_absolute() || path.escapes_root(),
            in_home: path.in_home(),
            is_glob,
            deepest_start: parts.len(),
        }
    }

    /// Returns a target that ignores the locations in directories deeper than `depth`.
    pub fn with_max_depth(&self, depth: usize) -> Self {
        Self {
            deepest_start: depth,
            ..*self
        }
    }

    /// Returns whether a component of this path can be the `name` of a pattern.
    fn can_be(&self, part: &str, name: &str) -> bool {
        // A wildcard never matches the dot that starts the name of a hidden file.
        let can_expand = || has_wildcard(part) && (part.starts_with('.') || !name.starts_with('.'));
        matches_name(name, part) || self.is_glob && can_expand() && matches_glob(part, name)
    }
}

/// Where a pattern starts to match.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Anchor {
    Root,
    Home,
    Anywhere,
}

/// A file or a directory that paths are compared with.
pub(super) struct Pattern<'t> {
    anchor: Anchor,
    names: Vec<&'t str>,
    /// Whether everything inside the directory matches too.
    is_tree: bool,
}

impl<'t> Pattern<'t> {
    fn parse(line: &'t str) -> Self {
        let (anchor, rest) = match (line.strip_prefix('/'), line.strip_prefix("~/")) {
            (Some(rest), _) => (Anchor::Root, rest),
            (_, Some(rest)) => (Anchor::Home, rest),
            _ => (Anchor::Anywhere, line),
        };
        Self {
            anchor,
            names: rest.split_terminator('/').collect(),
            is_tree: line.ends_with('/'),
        }
    }

    /// Returns the pattern for `path` and everything inside it.
    pub fn tree(path: &NormalizedPath<'t>) -> Self {
        let (anchor, names) = match path.in_home() {
            Some(names) => (Anchor::Home, names),
            None => (Anchor::Root, path.canonical_parts()),
        };
        Self {
            anchor,
            names: names.to_vec(),
            is_tree: true,
        }
    }

    /// Returns whether `target` is this location.
    pub fn matches(&self, target: &Target<'_>) -> bool {
        self.aligns(target, |length| {
            length == self.names.len() || self.is_tree && length > self.names.len()
        })
    }

    /// Returns whether `target` is a directory that contains this location, other than the one at
    /// which the pattern starts.
    pub fn is_inside(&self, target: &Target<'_>) -> bool {
        self.aligns(target, |length| (1..self.names.len()).contains(&length))
    }

    /// Returns whether the pattern and a tail of the path agree as far as both go, for a tail whose
    /// number of components is accepted by `accepts_length`.
    fn aligns(&self, target: &Target<'_>, accepts_length: impl Fn(usize) -> bool) -> bool {
        let agrees = |tail: &[&str]| {
            accepts_length(tail.len())
                && tail
                    .iter()
                    .zip(&self.names)
                    .all(|(part, name)| target.can_be(part, name))
        };
        match self.anchor {
            Anchor::Root => target.is_absolute && agrees(target.parts),
            Anchor::Home => target.in_home.is_some_and(agrees),
            Anchor::Anywhere => (0..=target.deepest_start).any(|start| {
                let tail = target.parts.get(start..).unwrap_or_default();
                agrees(tail) && tail.first().zip(self.names.first()).is_some_and(is_aimed_at)
            }),
        }
    }
}

/// Returns whether a component that can match a name is specific enough to mean it. In an arbitrary
/// directory, `.e*` and `id_*` are attempts to name a secret, but `*` and `*.json` are not.
fn is_aimed_at((part, name): (&&str, &&str)) -> bool {
    let literal_length = part.find(['*', '?', '[']).unwrap_or(part.len());
    matches_name(name, part) || part.starts_with('.') || literal_length >= 3
}

/// One section of `locations.txt`.
pub(super) struct Section {
    patterns: Vec<Pattern<'static>>,
    exceptions: Vec<Pattern<'static>>,
}

impl Section {
    fn load(heading: &str) -> Self {
        let lines = include_str!("locations.txt")
            .lines()
            .skip_while(|line| *line != heading)
            .skip(1)
            .take_while(|line| !line.starts_with('['))
            .filter(|line| !line.is_empty() && !line.starts_with('#'));
        let (mut patterns, mut exceptions) = (Vec::new(), Vec::new());
        for line in lines {
            match line.strip_prefix('!') {
                Some(exception) => exceptions.push(Pattern::parse(exception)),
                None => patterns.push(Pattern::parse(line)),
            }
        }
        Self { patterns, exceptions }
    }

    /// Returns whether `target` is one of these locations.
    pub fn matches(&self, target: &Target<'_>) -> bool {
        // A wildcard that can match an exception can usually match other files too.
        let literal = Target {
            is_glob: false,
            ..*target
        };
        self.patterns.iter().any(|pattern| pattern.matches(target))
            && !self.exceptions.iter().any(|pattern| pattern.matches(&literal))
    }

    /// Returns whether `target` is one of the listed directories itself.
    pub fn is_top(&self, target: &Target<'_>) -> bool {
        let is_exact = |pattern: &Pattern<'_>| pattern.aligns(target, |length| length == pattern.names.len());
        self.patterns.iter().any(is_exact)
    }

    /// Returns whether `target` is a directory that contains one of these locations.
    pub fn is_inside(&self, target: &Target<'_>) -> bool {
        self.patterns.iter().any(|pattern| pattern.is_inside(target))
    }
}

/// Returns whether `part` matches a pattern's `name`, which has at most one `*`.
fn matches_name(name: &str, part: &str) -> bool {
    let (name, part) = (name.as_bytes(), part.as_bytes());
    let same = |a: Option<&[u8]>, b: &[u8]| a.is_some_and(|a| a.eq_ignore_ascii_case(b));
    match name {
        // Most comparisons end here.
        [first, ..] if *first != b'*' && !same(part.get(..1), &[*first]) => false,
        [b'*'] => true,
        // `*.key` does not match `.key`, which is more likely a `jq` filter than a file.
        [b'*', suffix @ ..] => {
            part.len() > suffix.len() && same(part.get(part.len() - suffix.len()..), suffix)
        }
        [prefix @ .., b'*'] => same(part.get(..prefix.len()), prefix),
        _ => name.eq_ignore_ascii_case(part),
    }
}

/// Returns whether the shell pattern `glob` can match `name`, ignoring case. A bracket expression
/// is assumed to match any character.
pub(super) fn matches_glob(glob: &str, name: &str) -> bool {
    let (mut glob, mut name) = (glob.as_bytes(), name.as_bytes());
    // The positions after the last `*`, at which matching resumes after a mismatch.
    let mut retry = None;
    loop {
        (glob, name) = match (glob, name) {
            ([], []) => return true,
            ([b'*', rest @ ..], _) => *retry.insert((rest, name)),
            ([b'[', _, rest @ ..], [_, others @ ..]) if rest.contains(&b']') => {
                // A class such as `[[:alpha:]]` ends with two brackets.
                let mut after = rest.splitn(2, |byte| *byte == b']').nth(1).unwrap_or_default();
                while let [b']', more @ ..] = after {
                    after = more;
                }
                (after, others)
            }
            ([expected, rest @ ..], [actual, others @ ..])
                if *expected == b'?' || expected.eq_ignore_ascii_case(actual) =>
            {
                (rest, others)
            }
            _ => match retry {
                Some((rest, [_, others @ ..])) => *retry.insert((rest, others)),
                _ => return false,
            },
        };
    }
}

pub(super) fn has_wildcard(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

#[cfg(test)]
mod tests {
    use super::KNOWN;

    #[test]
    fn every_pattern_uses_only_the_supported_syntax() {
        let known = &*KNOWN;
        let sections = [
            &known.haltgate,
            &known.hooks,
            &known.settings,
            &known.secret,
            &known.scratch,
        ];
        let headings = include_str!("locations.txt")
            .lines()
            .filter(|line| line.starts_with('['));
        assert_eq!(headings.count(), sections.len());
        for section in sections {
            assert!(!section.patterns.is_empty());
            let patterns = section.patterns.iter().chain(&section.exceptions);
            for name in patterns.flat_map(|pattern| &pattern.names) {
                let literal = name.strip_prefix('*').or(name.strip_suffix('*')).unwrap_or(name);
                assert!(!name.is_empty() && !literal.contains(['*', '?', '[']), "{name:?}");
            }
        }
    }
}
