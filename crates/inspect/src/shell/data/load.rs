//! Parses and validates the embedded data files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use haltgate_decision::inspector_signal::{Signal, Signals};
use serde::Deserialize;

use super::{
    Behavior, Data, Effect, Entry, Language, LanguageRule, Operands, OptionSpec, Options, Output,
    PROGRAM_FILES, Role, Rule, Syntax, Term, Test, Trust, Variables, Verbs,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EntryText {
    trust: Option<Trust>,
    options: Option<String>,
    global_options: Option<String>,
    workspace_options: Option<String>,
    unsafe_options: Option<String>,
    other_options: Option<Trust>,
    operands: Option<String>,
    risk: Option<String>,
    #[serde(default)]
    rules: Vec<RuleText>,
    stdin: Option<String>,
    output: Option<Output>,
    effect: Option<Effect>,
    syntax: Option<Syntax>,
    #[serde(default)]
    remote: bool,
    #[serde(default)]
    appends_input: bool,
    #[serde(default)]
    stops_processes: bool,
    #[serde(default)]
    runs_tasks: bool,
    #[serde(default)]
    runs_several_tasks: bool,
    #[serde(default)]
    keeps_assignments: bool,
    #[serde(default)]
    accepts_revision_paths: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RuleText {
    /// The condition of a program's rule.
    r#if: String,
    /// The patterns of a language's rule.
    any: Vec<String>,
    with: Vec<String>,
    options: String,
    risk: Option<String>,
    trust: Option<Trust>,
    operands: Option<String>,
    stdin: Option<String>,
    output: Option<Output>,
    effect: Option<Effect>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct LanguageText {
    trust: Trust,
    deletes: Vec<String>,
    spawns: Vec<String>,
    writes: Vec<String>,
    rules: Vec<RuleText>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct VariablesText {
    harmless: String,
    r#unsafe: String,
    secret: String,
    command: String,
    automatic: String,
}

/// Parses all files. The error has one line for each invalid entry.
pub(super) fn load() -> Result<Data, String> {
    let languages: BTreeMap<String, LanguageText> =
        toml::from_str(include_str!("../../../data/languages.toml"))
            .map_err(|error| format!("languages.toml: {error}"))?;
    let variables: VariablesText = toml::from_str(include_str!("../../../data/variables.toml"))
        .map_err(|error| format!("variables.toml: {error}"))?;
    let mut loader = Loader {
        languages: languages.keys().cloned().collect(),
        option_sets: BTreeMap::new(),
    };
    let (mut programs, mut errors) = (Entry::default(), Vec::new());
    for (file, text) in PROGRAM_FILES {
        let in_file = |error: toml::de::Error| format!("{file}.toml: {error}");
        let mut table: toml::Table = toml::from_str(text).map_err(in_file)?;
        let sets = table.remove("option_sets").map(toml::Value::try_into);
        loader.option_sets = sets.transpose().map_err(in_file)?.unwrap_or_default();
        for (name, value) in table {
            let entry = value
                .try_into()
                .map_err(|error: toml::de::Error| error.to_string());
            let entry = entry.and_then(|text| loader.entry(text));
            let words: Vec<_> = name.split_whitespace().collect();
            let result = entry.and_then(|entry| insert(&mut programs, &words, &entry));
            errors.extend(
                result
                    .err()
                    .map(|error| format!("{file}.toml: [{name}]: {error}")),
            );
        }
    }
    if !errors.is_empty() {
        return Err(errors.join("\n"));
    }
    let languages = languages
        .into_iter()
        .map(|(name, text)| Ok((name, loader.language(text)?)));
    let words = |text: String| text.split_whitespace().map(String::from).collect();
    Ok(Data {
        empty: Entry::default(),
        fallback: programs.wildcard_subcommands.remove("*").unwrap_or_default(),
        programs,
        languages: languages.collect::<Result<_, String>>()?,
        verbs: verbs().map_err(|error| format!("verbs.toml: {error}"))?,
        variables: Variables {
            harmless: words(variables.harmless),
            dangerous: words(variables.r#unsafe),
            secret: words(variables.secret),
            command: words(variables.command),
            automatic: words(variables.automatic),
        },
    })
}

fn verbs() -> Result<Verbs, String> {
    let lists: BTreeMap<String, String> =
        toml::from_str(include_str!("../../../data/verbs.toml")).map_err(|error| error.to_string())?;
    let list = |name: &str| -> Result<BTreeSet<String>, String> {
        let text = lists
            .get(name)
            .ok_or_else(|| format!("the list `{name}` is missing"))?;
        Ok(text.split_whitespace().map(String::from).collect())
    };
    Ok(Verbs {
        destroys: list("destroys")?,
        removes: list("removes")?,
        interrupts: list("interrupts")?,
        valuable: list("valuable")?,
        disposable: list("disposable")?,
        production: list("production")?,
        mentions: list("mentions")?,
        tests: list("tests")?,
    })
}

/// Merges `new` into every entry below `entry` that the words of its name select.
fn insert(entry: &mut Entry, words: &[&str], new: &Entry) -> Result<(), String> {
    if let Some((word, rest)) = words.split_first() {
        return word.split('|').try_for_each(|name| {
            let entries = if name.contains('*') {
                &mut entry.wildcard_subcommands
            } else {
                &mut entry.subcommands
            };
            insert(entries.entry(name.to_owned()).or_default(), rest, new)
        });
    }
    entry.options.extend(new.options.iter().cloned());
    entry.rules.extend(new.rules.iter().cloned());
    entry.is_remote |= new.is_remote;
    entry.appends_input |= new.appends_input;
    entry.stops_processes |= new.stops_processes;
    entry.runs_tasks |= new.runs_tasks;
    entry.runs_several_tasks |= new.runs_several_tasks;
    entry.keeps_assignments |= new.keeps_assignments;
    entry.accepts_revision_paths |= new.accepts_revision_paths;
    entry.behavior.risks |= new.behavior.risks;
    set_once("trust", &mut entry.behavior.trust, &new.behavior.trust)?;
    set_once("operands", &mut entry.behavior.operands, &new.behavior.operands)?;
    set_once("stdin", &mut entry.behavior.stdin, &new.behavior.stdin)?;
    set_once("output", &mut entry.behavior.output, &new.behavior.output)?;
    set_once("effect", &mut entry.behavior.effect, &new.behavior.effect)?;
    set_once("other_options", &mut entry.other_options, &new.other_options)?;
    set_once("syntax", &mut entry.syntax, &new.syntax)
}

fn set_once<T: Clone + PartialEq>(key: &str, old: &mut Option<T>, new: &Option<T>) -> Result<(), String> {
    match new {
        Some(new) if old.get_or_insert_with(|| new.clone()) != new => Err(format!(
            "another entry for the same command has a different `{key}`"
        )),
        _ => Ok(()),
    }
}

struct Loader {
    languages: Vec<String>,
    /// The named sets of options in the current file.
    option_sets: BTreeMap<String, String>,
}

impl Loader {
    fn entry(&self, text: EntryText) -> Result<Entry, String> {
        let mut options = Options::new();
        for (list, trust, is_global) in [
            (text.global_options, Trust::ReadOnly, true),
            (text.options, Trust::ReadOnly, false),
            (text.workspace_options, Trust::Workspace, false),
            (text.unsafe_options, Trust::None, false),
        ] {
            for option in self.expand_sets(list.as_deref().unwrap_or_default(), 0)? {
                self.add_option(&mut options, option, trust, is_global)?;
            }
        }
        let rules = text.rules.into_iter().map(|rule| {
            let terms = rule.r#if.split_whitespace().map(term).collect();
            let mut options = Options::new();
            for option in rule.options.split_whitespace() {
                self.add_option(&mut options, option, Trust::ReadOnly, false)?;
            }
            let behavior = self.behavior(rule)?;
            Ok(Arc::new(Rule {
                terms,
                options,
                behavior,
            }))
        });
        Ok(Entry {
            rules: rules.collect::<Result<_, String>>()?,
            behavior: self.behavior(RuleText {
                risk: text.risk,
                trust: text.trust,
                operands: text.operands,
                stdin: text.stdin,
                output: text.output,
                effect: text.effect,
                ..RuleText::default()
            })?,
            options: Vec::from_iter((!options.is_empty()).then(|| Arc::new(options))),
            other_options: text.other_options,
            syntax: text.syntax,
            is_remote: text.remote,
            appends_input: text.appends_input,
            stops_processes: text.stops_processes,
            runs_tasks: text.runs_tasks || text.runs_several_tasks,
            runs_several_tasks: text.runs_several_tasks,
            keeps_assignments: text.keeps_assignments,
            accepts_revision_paths: text.accepts_revision_paths,
            ..Entry::default()
        })
    }

    /// Splits a list of options and replaces each `@name` with the options of that set.
    fn expand_sets<'l>(&'l self, list: &'l str, depth: u32) -> Result<Vec<&'l str>, String> {
        let mut options = Vec::new();
        for word in list.split_whitespace() {
            match word.strip_prefix('@').map(|name| self.option_sets.get(name)) {
                None => options.push(word),
                Some(Some(set)) if depth < 4 => options.extend(self.expand_sets(set, depth + 1)?),
                Some(_) => return Err(format!("the option set `{word}` is missing or includes itself")),
            }
        }
        Ok(options)
    }

    fn add_option(
        &self,
        options: &mut Options,
        text: &str,
        trust: Trust,
        is_global: bool,
    ) -> Result<(), String> {
        let (names, values) = text.split_once('=').map_or((text, None), |(a, b)| (a, Some(b)));
        let roles = values
            .iter()
            .flat_map(|values| values.trim_start_matches('?').split(','));
        let spec = Arc::new(OptionSpec {
            names: names.split('|').map(String::from).collect(),
            values: roles.map(|role| self.role(role)).collect::<Result<_, _>>()?,
            is_value_optional: values.is_some_and(|values| values.starts_with('?')),
            is_global,
            trust,
        });
        options.extend(spec.names.iter().map(|name| (name.clone(), Arc::clone(&spec))));
        Ok(())
    }

    fn behavior(&self, text: RuleText) -> Result<Behavior, String> {
        let risk = |name: &str| {
            let signal = Signal::from_name(name).filter(|signal| !Signals::ASSURANCES.has(*signal));
            signal.ok_or_else(|| format!("`{name}` is not a risk signal"))
        };
        let risks = text.risk.iter().flat_map(|names| names.split_whitespace());
        Ok(Behavior {
            risks: risks.map(risk).collect::<Result<_, _>>()?,
            trust: text.trust,
            operands: text.operands.map(|roles| self.operands(&roles)).transpose()?,
            stdin: text.stdin.map(|role| self.role(&role)).transpose()?,
            output: text.output,
            effect: text.effect,
        })
    }

    fn operands(&self, text: &str) -> Result<Arc<Operands>, String> {
        if text.matches("...").count() > 1 {
            return Err(format!("only one role in `{text}` can end in `...`"));
        }
        let roles = text
            .split_whitespace()
            .map(|role| self.role(role.trim_end_matches("...")));
        Ok(Arc::new(Operands {
            roles: roles.collect::<Result<_, _>>()?,
            repeated: text.split_whitespace().position(|role| role.ends_with("...")),
        }))
    }

    fn role(&self, name: &str) -> Result<Role, String> {
        if let Some(patterns) = name.strip_circumfix('{', '}') {
            return Ok(Role::OneOf(patterns.split('|').map(String::from).collect()));
        }
        Ok(match name {
            "" | "text" => Role::Text,
            "read" => Role::Read,
            "list" => Role::List,
            "search" => Role::Search,
            "write" => Role::Write,
            "create" => Role::Create,
            "move" => Role::Move,
            "delete" => Role::Delete,
            "cwd" => Role::Cwd,
            "chdir" => Role::Chdir,
            "execute" => Role::Execute,
            "args" => Role::Args,
            "command" => Role::Command,
            "tool" => Role::Tool,
            "shell" => Role::Shell,
            "encoded" => Role::Encoded,
            "eval" => Role::Eval,
            "program" => Role::Program,
            "placeholder" => Role::Placeholder,
            "package" => Role::Package,
            "assign" => Role::Assign,
            "alias" => Role::Alias,
            "variable" => Role::Variable,
            "url" => Role::Url,
            "upload" => Role::Upload,
            "data" => Role::Data,
            "source" => Role::Source,
            "target" => Role::Target,
            "sql" => Role::Sql,
            "patch" => Role::Patch,
            "sed" => Role::Sed,
            "awk" => Role::Awk,
            _ if self.languages.iter().any(|language| language == name) => Role::Language(name.to_owned()),
            _ => return Err(format!("`{name}` is neither a role nor a language")),
        })
    }

    fn language(&self, text: LanguageText) -> Result<Language, String> {
        let lowercase = |patterns: &[String]| patterns.iter().map(|text| text.to_ascii_lowercase()).collect();
        let rules = text.rules.into_iter().map(|rule| {
            Ok(LanguageRule {
                any: lowercase(&rule.any),
                with: lowercase(&rule.with),
                behavior: self.behavior(rule)?,
            })
        });
        Ok(Language {
            trust: text.trust,
            deletes: lowercase(&text.deletes),
            spawns: lowercase(&text.spawns),
            writes: lowercase(&text.writes),
            rules: rules.collect::<Result<_, String>>()?,
        })
    }
}

fn term(text: &str) -> Term {
    Term {
        is_negated: text.starts_with('!'),
        alternatives: text.trim_start_matches('!').split('|').map(test).collect(),
    }
}

fn test(text: &str) -> Test {
    let number = |digits: &str| digits.parse::<usize>().ok();
    if let Some(count) = text
        .strip_prefix('#')
        .and_then(|count| number(count.trim_end_matches('+')))
    {
        return Test::Count(count..=if text.ends_with('+') { usize::MAX } else { count });
    }
    if text.starts_with('-') && text != "-" {
        let (name, value) = text.split_once('=').map_or((text, None), |(a, b)| (a, Some(b)));
        return Test::Option(name.to_owned(), value.map(String::from));
    }
    let indexed = text.split_once(':').and_then(|(position, pattern)| {
        Some(Test::Operand(
            Some(number(position)?.checked_sub(1)?),
            pattern.to_owned(),
        ))
    });
    indexed.unwrap_or_else(|| Test::Operand(None, text.to_owned()))
}
