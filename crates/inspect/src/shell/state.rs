//! The known state of the shell at one point of a script.
//!
//! A state lists *every* value that a variable or the working directory can have. If a list cannot
//! be complete, it contains an unknown value, which represents all others.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::value::Value;

/// The maximum number of possible working directories. An unknown one replaces the rest.
const DIRECTORIES_MAX: usize = 8;
/// The maximum number of values of a variable, which is enough for four optional parts. An unknown
/// value replaces the rest.
const VALUES_MAX: usize = 16;

/// The possible working directories, the most likely first. `None` is an unknown directory.
pub(super) type Directories = Rc<[Option<String>]>;

#[derive(Clone, PartialEq, Eq)]
pub(super) struct State {
    pub directories: Directories,
    /// The variables that the script may have set. A function has the same scope as a variable, so
    /// its text is also kept here, under a name that ends in `()`.
    pub variables: Rc<BTreeMap<String, Rc<Variable>>>,
    /// Whether any variable can change without a visible assignment, as it can after `declare -n`.
    pub is_volatile: bool,
    /// Whether the shell has exited. Later commands are still checked, but affect no other branch.
    pub has_exited: bool,
    /// The paths whose files are certain to have been moved elsewhere.
    pub moved_away: Rc<BTreeSet<String>>,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Variable {
    /// The possible values. `None` is the value that the shell had before the script started.
    pub values: Vec<Option<Value>>,
    /// Whether child processes are certain to receive the variable.
    pub is_exported: bool,
    /// Whether an assignment might not replace the value, as for a read-only variable or an array.
    pub may_keep_old_value: bool,
}

impl State {
    pub fn new(directory: Option<&str>) -> Self {
        Self {
            directories: Rc::new([directory.map(String::from)]),
            variables: Rc::default(),
            is_volatile: false,
            has_exited: false,
            moved_away: Rc::default(),
        }
    }

    pub fn variable(&self, name: &str) -> Rc<Variable> {
        self.variables.get(name).cloned().unwrap_or_default()
    }

    pub fn variable_mut(&mut self, name: &str) -> &mut Variable {
        Rc::make_mut(
            Rc::make_mut(&mut self.variables)
                .entry(name.to_owned())
                .or_default(),
        )
    }

    /// Makes this state also cover `other`.
    pub fn merge(&mut self, other: &Self) {
        if self.has_exited != other.has_exited {
            if self.has_exited {
                self.clone_from(other);
            }
            return;
        }
        merge_directories(&mut self.directories, &other.directories);
        self.is_volatile |= other.is_volatile;
        self.merge_moved_away(other);
        for name in self.differences(other) {
            self.variable_mut(&name).merge(&other.variable(&name));
        }
    }

    /// Keeps only the moved paths that `other` also has.
    pub fn merge_moved_away(&mut self, other: &Self) {
        if !Rc::ptr_eq(&self.moved_away, &other.moved_away) {
            self.moved_away = Rc::new(self.moved_away.intersection(&other.moved_away).cloned().collect());
        }
    }

    /// Adds an unknown value to everything that differs from `other`.
    pub fn widen(&mut self, other: &Self) {
        self.merge_moved_away(other);
        if self.directories != other.directories {
            merge_directories(&mut self.directories, &[None]);
        }
        for name in self.differences(other) {
            self.variable_mut(&name).add_unknown();
        }
    }

    /// Returns whether this state already covers `later`, which was merged from it.
    pub fn covers(&self, later: &Self) -> bool {
        let is_covered = |name: &String| {
            let (ours, theirs) = (self.variable(name), later.variable(name));
            ours.values.contains(&Some(Value::unknown()))
                && (ours.is_exported, ours.may_keep_old_value)
                    == (theirs.is_exported, theirs.may_keep_old_value)
        };
        (self.directories == later.directories || self.directories.contains(&None))
            && self.is_volatile == later.is_volatile
            && self.differences(later).iter().all(is_covered)
    }

    /// Returns the names of the variables that differ between two states.
    fn differences(&self, other: &Self) -> Vec<String> {
        if Rc::ptr_eq(&self.variables, &other.variables) {
            return Vec::new();
        }
        let ours = self.variables.iter();
        let changed = ours.filter(|(name, variable)| other.variables.get(*name) != Some(variable));
        let new = other
            .variables
            .iter()
            .filter(|(name, _)| !self.variables.contains_key(*name));
        changed.chain(new).map(|(name, _)| name.clone()).collect()
    }

    /// Estimates the cost of comparing or merging two states.
    pub fn merge_cost(&self, other: &Self) -> usize {
        if Rc::ptr_eq(&self.variables, &other.variables) {
            1 + self.moved_away.len()
        } else {
            self.size() + other.size() + self.moved_away.len()
        }
    }

    /// Estimates the cost of copying the variables.
    pub fn size(&self) -> usize {
        let variables = self.variables.iter();
        variables
            .map(|(name, variable)| 2 + name.len() / 32 + variable.size())
            .sum()
    }
}

impl Default for Variable {
    fn default() -> Self {
        Self {
            values: vec![None],
            is_exported: false,
            may_keep_old_value: false,
        }
    }
}

impl Variable {
    pub fn add(&mut self, value: Option<Value>) {
        if self.values.contains(&value) {
            return;
        }
        if self.values.len() < VALUES_MAX {
            self.values.push(value);
        } else {
            self.add_unknown();
        }
    }

    pub fn add_unknown(&mut self) {
        let unknown = Some(Value::unknown());
        if !self.values.contains(&unknown) {
            self.values.push(unknown);
        }
    }

    pub fn merge(&mut self, other: &Self) {
        other.values.iter().for_each(|value| self.add(value.clone()));
        self.is_exported &= other.is_exported;
        self.may_keep_old_value |= other.may_keep_old_value;
    }

    pub fn size(&self) -> usize {
        self.values
            .iter()
            .flatten()
            .map(|value| 2 + value.text.len() / 32)
            .sum()
    }
}

pub fn merge_directories(directories: &mut Directories, others: &[Option<String>]) {
    if std::ptr::eq(&**directories, others) {
        return;
    }
    let new = others.iter().filter(|other| !directories.contains(other));
    let mut all: Vec<_> = directories.iter().chain(new).cloned().collect();
    if all.len() > DIRECTORIES_MAX {
        all.retain(Option::is_some);
        all.truncate(DIRECTORIES_MAX - 1);
        all.push(None);
    }
    *directories = all.into();
}

/// Returns whether a variable is one of `$1` to `$9`, or `$@`.
pub(super) fn is_positional(name: &str) -> bool {
    matches!(name.as_bytes(), [b'1'..=b'9' | b'@'])
}
