//! Matches a command line with the entry of its program: finds the subcommand, separates options
//! from operands, applies the rules, and gives each argument its role.

use super::data::{self, Behavior, Entry, OptionSpec, Role, Rule, Syntax, Test, Trust};
use super::value::Value;

/// The number of operands after which the rest of a command line cannot start another command. The
/// work limit ends the analysis before a wrapper has this many assignments.
const OPERANDS_BEFORE_COMMAND_MAX: usize = 4096;

/// A command line as its program understands it.
pub(super) struct Invocation<'v> {
    /// The program and its subcommands.
    levels: Vec<Level>,
    /// The entry of the last subcommand.
    pub entry: &'static Entry,
    pub options: Vec<GivenOption<'v>>,
    /// The arguments that are not options, including the names of subcommands.
    words: Vec<&'v Value>,
    /// The index in `words` of the first word that cannot be an option, after `--` for example.
    pub options_end: Option<usize>,
    has_double_dash: bool,
    /// The index in `words` of an operand that might be the value of an unknown option.
    pub doubtful_word: Option<usize>,
    /// Whether another implementation of the program could read the arguments differently.
    pub is_inexact: bool,
}

#[derive(Clone, Copy)]
struct Level {
    entry: &'static Entry,
    /// The numbers of words and options before the arguments of this entry.
    first_word: usize,
    first_option: usize,
}

pub(super) struct GivenOption<'v> {
    /// The argument that has the option, and the option's name as it is written there.
    pub word: &'v Value,
    pub name: String,
    pub spec: Option<&'static OptionSpec>,
    /// For an unknown option, the text that would be its value if it took one.
    pub values: Vec<Value>,
    /// The highest trust that a command with this option can have.
    pub trust: Trust,
}

impl<'v> Invocation<'v> {
    pub fn new(entry: &'static Entry, mut rest: &'v [Value]) -> Self {
        let mut this = Self {
            levels: vec![Level {
                entry,
                first_word: 0,
                first_option: 0,
            }],
            entry,
            options: Vec::new(),
            words: Vec::new(),
            options_end: None,
            has_double_dash: false,
            doubtful_word: None,
            is_inexact: false,
        };
        if let (Syntax::Bundled, [first, more @ ..]) = (this.syntax(), rest)
            && !first.text.starts_with('-')
        {
            rest = more;
            for letter in first.text.chars() {
                this.add_option(first, format!("-{letter}"), None, &mut rest);
            }
        }
        let mut follows_unknown_option = false;
        while let [word, more @ ..] = rest {
            rest = more;
            if this.options_end.is_none() && this.syntax() != Syntax::Plain && this.takes_options() {
                if word.text == "--" {
                    (this.options_end, this.has_double_dash) = (Some(this.words.len()), true);
                    continue;
                }
                if this.parse_option(word, &mut rest) {
                    let is_unknown = this.options.last().is_some_and(|option| option.spec.is_none());
                    follows_unknown_option = is_unknown && !word.text.contains('=');
                    continue;
                }
            }
            this.add_word(word, std::mem::take(&mut follows_unknown_option));
        }
        this
    }

    pub fn operands(&self) -> &[&'v Value] {
        self.words.get(self.subcommand_count()..).unwrap_or_default()
    }

    /// Returns the number of words before the operands.
    pub fn subcommand_count(&self) -> usize {
        self.levels.last().map_or(0, |level| level.first_word)
    }

    pub fn subcommands(&self) -> &[&'v Value] {
        self.words.get(..self.subcommand_count()).unwrap_or_default()
    }

    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &'static Entry> {
        self.levels.iter().map(|level| level.entry)
    }

    pub fn syntax(&self) -> Syntax {
        self.entries()
            .rev()
            .find_map(|entry| entry.syntax)
            .unwrap_or_default()
    }

    /// Returns whether the command only asks for help or for the version.
    pub fn asks_for_help(&self) -> bool {
        let is_topic = |word: &&Value| {
            word.text
                .bytes()
                .all(|byte| byte.is_ascii_lowercase() || byte == b'-')
        };
        let has_only_topics = self.entry.behavior.operands.is_none() && self.operands().iter().all(is_topic);
        match self.options.as_slice() {
            [only] if !self.has_double_dash && only.word.is_literal() => match only.word.text.as_str() {
                "--help" => self.operands().is_empty() || has_only_topics,
                "--version" => self.words.is_empty(),
                _ => false,
            },
            _ => false,
        }
    }

    /// Applies the rules, and returns the resulting behavior.
    pub fn apply_rules(&mut self) -> Behavior {
        let mut replacements = Vec::new();
        let mut behavior = self.entry.behavior.clone();
        for (index, level) in self.levels.iter().enumerate() {
            behavior.risks |= level.entry.behavior.risks;
            for rule in level.entry.rules.iter().filter(|rule| self.holds(rule, level)) {
                let new = &rule.behavior;
                behavior.risks |= new.risks;
                if index + 1 == self.levels.len() {
                    behavior.trust = new.trust.or(behavior.trust);
                    behavior.operands = new.operands.clone().or(behavior.operands);
                    behavior.stdin = new.stdin.clone().or(behavior.stdin);
                    behavior.output = new.output.or(behavior.output);
                    behavior.effect = new.effect.or(behavior.effect);
                    replacements.extend(rule.options.iter());
                }
            }
        }
        for (name, new) in replacements {
            for option in &mut self.options {
                option.spec = option.spec.map(|old| {
                    if old.names.contains(name) {
                        new.as_ref()
                    } else {
                        old
                    }
                });
            }
        }
        behavior
    }

    /// Returns whether a rule depends on the value of this option.
    pub fn tests_value_of(&self, option: &GivenOption<'_>) -> bool {
        let terms = self
            .entries()
            .flat_map(|entry| &entry.rules)
            .flat_map(|rule| &rule.terms);
        let mut tests = terms.flat_map(|term| &term.alternatives);
        tests.any(|test| matches!(test, Test::Option(name, Some(_)) if self.is_named(option, name)))
    }

    /// Returns whether this option appears in a rule that removes all trust.
    pub fn removes_trust(&self, option: &GivenOption<'_>) -> bool {
        let rules = self
            .entry
            .rules
            .iter()
            .filter(|rule| rule.behavior.trust == Some(Trust::None));
        let mut tests = rules
            .flat_map(|rule| &rule.terms)
            .flat_map(|term| &term.alternatives);
        tests.any(|test| matches!(test, Test::Option(name, _) if self.is_named(option, name)))
    }

    fn holds(&self, rule: &Rule, level: &Level) -> bool {
        let operands = self.words.get(level.first_word..).unwrap_or_default();
        let matches = |pattern: &str, value: &Value| data::matches_ignore_case(pattern, &value.text);
        let passes = |test: &Test| match test {
            Test::Count(range) => range.contains(&operands.len()),
            Test::Operand(Some(index), pattern) => {
                operands.get(*index).is_some_and(|word| matches(pattern, word))
            }
            Test::Operand(None, pattern) => {
                // Options without a dash, such as `/s`, are written like operands in a condition.
                let options = self.options.iter().map(|option| option.word);
                let mut words = operands
                    .iter()
                    .copied()
                    .chain(options.filter(|word| !word.text.starts_with('-')));
                words.any(|word| matches(pattern, word))
            }
            Test::Option(name, _) if name == "--" => self.has_double_dash,
            Test::Option(name, pattern) => self.options.iter().enumerate().any(|(index, option)| {
                let applies = index >= level.first_option || option.spec.is_none_or(|spec| spec.is_global);
                let has_value = |pattern: &String| option.values.iter().any(|value| matches(pattern, value));
                applies && self.is_named(option, name) && pattern.as_ref().is_none_or(has_value)
            }),
        };
        rule.terms
            .iter()
            .all(|term| term.alternatives.iter().any(passes) != term.is_negated)
    }

    fn is_named(&self, option: &GivenOption<'_>, name: &str) -> bool {
        match option.spec {
            Some(spec) => spec.names.iter().any(|spelling| self.is_same(spelling, name)),
            None => {
                option.word.text == name
                    || self.is_same(&option.name, name)
                    || self.abbreviates(&option.name, name)
            }
        }
    }

    fn is_same(&self, a: &str, b: &str) -> bool {
        a == b || a.eq_ignore_ascii_case(b) && self.syntax() == Syntax::Windows
    }

    fn abbreviates(&self, short: &str, name: &str) -> bool {
        let is_prefix = name
            .get(..short.len())
            .is_some_and(|start| self.is_same(start, short));
        is_prefix && (short.starts_with("--") && short.len() > 2 || self.syntax() == Syntax::Windows)
    }

    fn add_word(&mut self, word: &'v Value, follows_unknown_option: bool) {
        let is_doubtful = |index| Some(index) == self.doubtful_word;
        let may_be_subcommand = (self.subcommand_count()..self.words.len()).all(is_doubtful);
        let subcommand = may_be_subcommand.then(|| {
            let lowercase = || self.entry.subcommand(&word.text.to_ascii_lowercase());
            let entry = self.entry.subcommand(&word.text);
            entry.or_else(|| lowercase().filter(|_| self.syntax() == Syntax::Windows))
        });
        self.words.push(word);
        if let Some(entry) = subcommand.flatten() {
            let (first_word, first_option) = (self.words.len(), self.options.len());
            self.levels.push(Level {
                entry,
                first_word,
                first_option,
            });
            self.entry = entry;
            // The subcommand parses its own options, even after `--`.
            self.options_end = None;
            return;
        }
        if follows_unknown_option && self.operands().len() <= 2 {
            self.doubtful_word = Some(self.words.len() - 1);
        }
        // The arguments of an inner command are not options of this one.
        let is_inner = |role: &Role, is_repeated: bool| {
            role.is_command() || *role == Role::Eval || *role == Role::Shell && is_repeated
        };
        if self.options_end.is_none() && self.role_of_operand(self.operands().len() - 1, is_inner) {
            self.options_end = Some(self.words.len());
        }
    }

    /// Returns whether the next argument can still be an option.
    fn takes_options(&mut self) -> bool {
        let has_code = || {
            self.options
                .iter()
                .filter_map(|option| option.spec?.values.first())
                .any(Role::is_code)
        };
        let count = self.operands().len();
        let is_over = (count > 0 || has_code()) && self.role_of_operand(count, |role, _| *role == Role::Args);
        self.options_end = is_over.then_some(self.words.len());
        !is_over
    }

    /// Tests the role that an operand has if it is not followed by others that change it.
    fn role_of_operand(&self, index: usize, test: impl Fn(&Role, bool) -> bool) -> bool {
        let rules = self
            .entry
            .rules
            .iter()
            .rev()
            .filter(|rule| rule.behavior.operands.is_some());
        // Evaluating the rules for each of many operands would take quadratic time.
        let behaviors = rules
            .clone()
            .map(|rule| &rule.behavior)
            .chain([&self.entry.behavior]);
        let mut roles = behaviors
            .flat_map(|behavior| &behavior.operands)
            .flat_map(|operands| &operands.roles);
        if index > OPERANDS_BEFORE_COMMAND_MAX || !roles.any(|role| test(role, true)) {
            return false;
        }
        let mut matching =
            rules.filter(|rule| self.levels.last().is_some_and(|level| self.holds(rule, level)));
        let behavior = matching
            .next()
            .map_or(&self.entry.behavior, |rule| &rule.behavior);
        let Some(operands) = &behavior.operands else {
            return false;
        };
        let is_assignment = |index: usize| {
            self.operands()
                .get(index)
                .is_none_or(|word| word.text.contains('='))
        };
        let position = match operands.repeated.filter(|repeated| index >= *repeated) {
            Some(repeated)
                if operands.roles.get(repeated) == Some(&Role::Assign) && !is_assignment(index) =>
            {
                repeated + 1
            }
            repeated => repeated.unwrap_or(index),
        };
        operands
            .roles
            .get(position)
            .is_some_and(|role| test(role, operands.repeated == Some(position)))
    }

    /// Parses `word` if it is an option, and takes its values from `rest`.
    fn parse_option(&mut self, word: &'v Value, rest: &mut &'v [Value]) -> bool {
        let (text, syntax) = (word.text.as_str(), self.syntax());
        let (name, attached) = text
            .split_once('=')
            .map_or((text, None), |(name, value)| (name, Some(value)));
        let is_long = text.starts_with("--") || name.len() > 2 || !text.starts_with('-');
        let is_switch = syntax == Syntax::Windows && text.starts_with('/') && text.len() <= 4;
        let is_shell_option = text.starts_with('+') && self.entry.behavior.stdin == Some(Role::Shell);
        let fits = |spec: &OptionSpec| text.starts_with('-') || attached.is_some() != spec.values.is_empty();
        if is_long && self.find(name).is_some_and(fits) || is_switch || is_shell_option {
            self.add_option(word, name.to_owned(), attached, rest);
        } else if text.len() < 2 || !text.starts_with('-') {
            return false;
        } else if text.bytes().skip(1).all(|byte| byte.is_ascii_digit()) && self.find("-NUM").is_some() {
            self.add_option(word, "-NUM".to_owned(), None, rest);
        } else if text.starts_with("--") || matches!(syntax, Syntax::Words | Syntax::Windows) {
            self.add_option(word, name.to_owned(), attached, rest);
        } else {
            // A long cluster is text, such as a message that starts with a dash.
            for (index, letter) in text.char_indices().skip(1).take(32) {
                let name = format!("-{letter}");
                let after = text
                    .get(index + letter.len_utf8()..)
                    .filter(|after| !after.is_empty());
                let takes_value = self.find(&name).map(|spec| !spec.values.is_empty());
                self.add_option(word, name, after.filter(|_| takes_value != Some(false)), rest);
                if takes_value == Some(true) {
                    return true;
                }
            }
            if text.len() > 33 {
                self.add_option(word, text.to_owned(), None, rest);
            }
        }
        true
    }

    fn add_option(&mut self, word: &'v Value, name: String, attached: Option<&str>, rest: &mut &'v [Value]) {
        let exact = self.find(&name);
        let other_trust = self.entry.other_options.unwrap_or_default();
        let spec = exact.or_else(|| self.find_abbreviated(&name));
        let trust = spec.map_or(other_trust, |spec| {
            spec.trust.min(exact.map_or(other_trust, |_| Trust::ReadOnly))
        });
        let mut values = Vec::from_iter(attached.map(|text| word.with_text(text)));
        let count = match spec {
            None => {
                values.extend(rest.first().filter(|_| attached.is_none()).cloned());
                0
            }
            Some(spec) if spec.values.first().is_some_and(Role::is_command) => {
                let is_end = |(index, word): (usize, &Value)| {
                    let previous = index.checked_sub(1).and_then(|index| rest.get(index));
                    word.text == ";"
                        || word.text == "+" && previous.is_some_and(|previous| previous.text == "{}")
                };
                let end = rest.iter().enumerate().position(is_end).unwrap_or(rest.len());
                values.extend(rest.iter().take(end).cloned());
                // An argument that is not literal could end the command early.
                self.is_inexact |= rest.iter().take(end + 1).any(|word| !word.is_literal());
                *rest = rest.get(end + 1..).unwrap_or_default();
                0
            }
            // BSD programs take an empty argument as the value, as in `sed -i ''`.
            Some(spec) if spec.is_value_optional => {
                let takes_next = name.len() == 2
                    && values.is_empty()
                    && rest.first().is_some_and(|next| next.text.is_empty());
                self.is_inexact |= takes_next;
                usize::from(takes_next)
            }
            Some(spec) => spec.values.len().saturating_sub(values.len()),
        };
        // If the data is wrong about an option taking a value, this is another option.
        let is_option = |next: &Value| matches!(next.text.as_bytes(), [b'-', b'-' | b'A'..=b'z', ..]);
        self.is_inexact |= rest.iter().take(count).any(is_option);
        // BSD programs take everything after the first operand for operands.
        let mut roles = self
            .entry
            .behavior
            .operands
            .iter()
            .flat_map(|operands| &operands.roles);
        let is_sensitive = roles.any(|role| *role == Role::Write)
            || spec.is_some_and(|spec| spec.values.iter().any(Role::is_code));
        self.is_inexact |= is_sensitive && !self.operands().is_empty();
        values.extend(rest.iter().take(count).cloned());
        *rest = rest.get(count..).unwrap_or_default();
        self.options.push(GivenOption {
            word,
            name,
            spec,
            values,
            trust,
        });
    }

    fn find(&self, name: &str) -> Option<&'static OptionSpec> {
        let is_windows = self.syntax() == Syntax::Windows;
        self.find_with(|options| {
            let mut all = options.iter().filter(|_| is_windows);
            options
                .get(name)
                .or_else(|| Some(all.find(|(spelling, _)| spelling.eq_ignore_ascii_case(name))?.1))
        })
    }

    /// Finds the least trusted option of which `name` is an abbreviation.
    fn find_abbreviated(&self, name: &str) -> Option<&'static OptionSpec> {
        (name.starts_with("--") || self.syntax() == Syntax::Windows).then_some(())?;
        self.find_with(|options| {
            let candidates = options
                .iter()
                .filter(|(spelling, _)| self.abbreviates(name, spelling));
            let is_text = |spec: &OptionSpec| spec.values.iter().all(|role| *role == Role::Text);
            candidates
                .map(|(_, spec)| spec)
                .min_by_key(|spec| (spec.trust, is_text(spec)))
        })
    }

    /// Searches the options of the subcommand, and then the global options of its parents.
    fn find_with(
        &self,
        search: impl Fn(&'static data::Options) -> Option<&'static std::sync::Arc<OptionSpec>>,
    ) -> Option<&'static OptionSpec> {
        self.entries().rev().enumerate().find_map(|(height, entry)| {
            let specs = entry.options.iter().filter_map(|options| search(options));
            let visible = specs.filter(|spec| height == 0 || spec.is_global);
            visible.min_by_key(|spec| spec.trust).map(AsRef::as_ref)
        })
    }
}

/// A role with the operands that have it.
pub(super) struct Group<'g, 'v> {
    /// The role, or `None` for operands that the entry does not expect.
    pub role: Option<&'g Role>,
    /// Whether the role takes any number of operands.
    pub is_repeated: bool,
    pub values: &'g [&'v Value],
}

/// Divides operands among their roles.
pub(super) fn assign_roles<'g, 'v>(behavior: &'g Behavior, mut rest: &'g [&'v Value]) -> Vec<Group<'g, 'v>> {
    let (roles, repeated) = match &behavior.operands {
        Some(operands) => (operands.roles.as_slice(), operands.repeated),
        None => ([Role::Text].as_slice(), Some(0)),
    };
    let mut groups = Vec::new();
    for (index, role) in roles.iter().enumerate() {
        let later = roles.len() - index - 1;
        let takes_rest = role.is_command() || matches!(role, Role::Args | Role::Eval);
        let count = match role {
            _ if takes_rest => rest.len(),
            _ if repeated != Some(index) => rest.len().min(1),
            Role::Assign if later > 0 => rest.iter().take_while(|word| word.text.contains('=')).count(),
            _ => rest.len().saturating_sub(later),
        };
        let (values, more) = rest.split_at_checked(count).unwrap_or_default();
        let is_repeated = takes_rest || repeated == Some(index);
        groups.push(Group {
            role: Some(role),
            is_repeated,
            values,
        });
        rest = more;
    }
    groups.extend((!rest.is_empty()).then_some(Group {
        role: None,
        is_repeated: true,
        values: rest,
    }));
    groups
}
