//! What the analysis knows about an argument, a variable or the data in a pipe.

/// Stands for unknown text. It has the form of a variable, so that the path inspector and the
/// parser of a nested script also treat it as unknown.
pub(super) const UNKNOWN: &str = "${_}";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Value {
    pub text: String,
    pub certainty: Certainty,
    /// Whether the shell replaces the text with the names of matching files.
    pub has_wildcard: bool,
    /// Whether the value could be any number of arguments.
    pub may_split: bool,
    pub origin: Origin,
}

/// How well the text of a value is known. The variants are ordered from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Certainty {
    #[default]
    Exact,
    /// The text is the most likely one, which is not enough for a proof.
    Likely,
    /// Some or all of the text is unknown.
    Unknown,
}

/// The set of sources that a value was derived from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Origin(u16);

impl Origin {
    pub const NETWORK: Self = Self(1);
    /// A command that prints secrets, or that reads a whole home directory.
    pub const SECRET_OUTPUT: Self = Self(2);
    pub const SECRET_VARIABLE: Self = Self(4);
    /// A search for files.
    pub const SEARCH: Self = Self(8);
    /// A search for files with the name of a secret.
    pub const SECRET_SEARCH: Self = Self(16);
    /// A command that was given the name or a port of Haltgate, such as `pgrep haltgate`.
    pub const HALTGATE: Self = Self(32);
    /// A shell that runs the commands in its unknown input.
    pub const INTERACTIVE_SHELL: Self = Self(64);
    /// Output that may or may not be printed. Its text serves only to find risks.
    pub const GUESS: Self = Self(128);
    /// The contents of a file.
    pub const FILE: Self = Self(256);
    /// Text that the script reads into a variable, decodes or otherwise transforms.
    pub const COMPUTED: Self = Self(512);
    /// Output that never ends.
    pub const ENDLESS: Self = Self(1024);
    /// An archive or a patch that restores committed files.
    pub const OLD_FILES: Self = Self(2048);
    /// Text that the script contains in a format or an encoding that the analysis cannot read.
    pub const ENCODED: Self = Self(4096);

    pub fn has(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub fn add(&mut self, other: Self) {
        self.0 |= other.0;
    }

    pub fn remove(&mut self, other: Self) {
        self.0 &= !other.0;
    }

    pub fn add_if(&mut self, other: Self, condition: bool) {
        if condition {
            self.add(other);
        }
    }
}

impl Value {
    pub fn new(text: impl Into<String>, certainty: Certainty) -> Self {
        Self {
            text: text.into(),
            certainty,
            ..Self::default()
        }
    }

    pub fn unknown() -> Self {
        Self::new(UNKNOWN, Certainty::Unknown)
    }

    /// Returns a value with another text and the same properties.
    pub fn with_text(&self, text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            ..*self
        }
    }

    /// Joins values with spaces.
    pub fn join<'v>(values: impl IntoIterator<Item = &'v Self>) -> Self {
        let mut joined = Self::default();
        for (index, value) in values.into_iter().enumerate() {
            joined.text.extend((index > 0).then_some(' '));
            joined.append(value);
        }
        joined
    }

    pub fn append(&mut self, other: &Self) {
        self.text.push_str(&other.text);
        self.certainty = self.certainty.max(other.certainty);
        self.has_wildcard |= other.has_wildcard;
        self.may_split |= other.may_split;
        self.origin.add(other.origin);
    }

    /// Marks the text as a [guess](Origin::GUESS), unless it is empty.
    pub fn guess_if(&mut self, condition: bool) {
        if condition && !self.text.is_empty() {
            self.certainty = Certainty::Unknown;
            self.origin.add(Origin::GUESS);
        }
    }

    /// Makes this output also cover `other`, with each alternative on its own line.
    pub fn add_alternative(&mut self, other: &Self) {
        if self.text == other.text {
            return self.append(&other.with_text(""));
        }
        if !self.text.is_empty() && !self.text.ends_with('\n') {
            self.text.push('\n');
        }
        self.append(other);
        self.guess_if(true);
    }

    /// Returns the value with a certainty of at most `Likely`.
    pub fn into_likely(mut self) -> Self {
        self.certainty = self.certainty.max(Certainty::Likely);
        self
    }

    pub fn is_exact(&self) -> bool {
        self.certainty == Certainty::Exact
    }

    pub fn is_unknown(&self) -> bool {
        self.certainty == Certainty::Unknown
    }

    /// Returns whether a whole line of the text is unknown, and not only a word in it.
    pub fn has_unknown_line(&self) -> bool {
        let is_unknown = |line: &str| line.contains("${") && known_parts(line).trim().is_empty();
        self.is_unknown() && self.text.lines().any(is_unknown)
    }

    /// Returns whether a line of this code starts with unknown text from the given source.
    /// Downloaded code does not count, because it has a more specific risk.
    pub fn has_unknown_code_from(&self, source: Origin) -> bool {
        self.origin.has(source)
            && !self.origin.has(Origin::NETWORK)
            && self
                .text
                .lines()
                .any(|line| line.trim_start().starts_with(UNKNOWN))
    }

    /// Returns whether any part of this script is unknown. A download does not count, because it has
    /// a more specific risk.
    pub fn is_unreadable_script(&self) -> bool {
        (self.is_unknown() || self.has_wildcard) && !self.origin.has(Origin::NETWORK)
    }

    /// Returns whether the program receives exactly this text as one argument.
    pub fn is_literal(&self) -> bool {
        self.is_exact() && !self.has_wildcard
    }

    /// Returns the part of a path after the last separator.
    pub fn file_name(&self) -> &str {
        self.text.rsplit(['/', '\\']).next().unwrap_or_default()
    }
}

/// Returns text without its unknown parts.
pub(super) fn known_parts(text: &str) -> String {
    let mut parts = text.split("${");
    let first = parts.next();
    first
        .into_iter()
        .chain(parts.map(|part| part.split_once('}').map_or(part, |(_, after)| after)))
        .collect()
}
