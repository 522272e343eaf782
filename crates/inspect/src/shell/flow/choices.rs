//! Checks a command once for each combination of the values that it can receive.
//!
//! The rest of the analysis works with single values. Where several are possible, it calls
//! [`Analyzer::choose`], and the current command is analyzed again until each has had its turn.

use crate::shell::Analyzer;
use crate::shell::value::Value;

/// The number of combinations that are tried for one command. If there are more, each value is still
/// tried once, and an unknown value represents the remaining combinations.
const COMBINATIONS_MAX: usize = 32;

/// The choices in one analysis of a command.
#[derive(Default)]
pub(in crate::shell) struct Choices {
    made: Vec<Choice>,
    /// The indexes to take for the first choices.
    planned: Vec<usize>,
    /// The index to take for all other choices.
    default: usize,
}

struct Choice {
    variable: Option<String>,
    values: Vec<Value>,
    index: usize,
}

impl Analyzer<'_> {
    /// Returns one of the possible values. A variable gets the same one throughout a command.
    pub fn choose(&mut self, variable: Option<&str>, possible: Vec<Value>) -> Option<Value> {
        if possible.len() <= 1 {
            return possible.into_iter().next();
        }
        let Choices {
            made,
            planned,
            default,
        } = &mut self.choices;
        let mut values = Vec::new();
        for value in possible.into_iter().map(Value::into_likely) {
            self.fuel
                .take((values.len() + made.len() + 4) * (1 + value.text.len() / 256))?;
            values.extend((!values.contains(&value)).then_some(value));
        }
        let is_same = |choice: &&Choice| {
            variable.is_some() && choice.variable.as_deref() == variable && choice.values == values
        };
        let earlier = made.iter().find(is_same).map(|choice| choice.index);
        let index = earlier.or(planned.get(made.len()).copied()).unwrap_or(*default);
        let value = values.get(index).cloned().unwrap_or_else(Value::unknown);
        if earlier.is_none() {
            made.push(Choice {
                variable: variable.map(String::from),
                values,
                index,
            });
        }
        Some(value)
    }

    /// Repeats an analysis for its choices, and merges the resulting states and outputs.
    pub fn for_each_choice(&mut self, mut analyze: impl FnMut(&mut Self) -> Option<Value>) -> Option<Value> {
        let (outer, before) = (std::mem::take(&mut self.choices), self.state.clone());
        let mut output = analyze(self)?;
        let mut count = 1;
        while let Some(next) = self.choices.plan_next(count) {
            (self.choices, count) = (next, count + 1);
            let earlier = std::mem::replace(&mut self.state, before.clone());
            output.add_alternative(&analyze(self)?);
            let later = std::mem::replace(&mut self.state, earlier);
            self.merge(&later)?;
        }
        self.choices = outer;
        Some(output)
    }
}

impl Choices {
    /// Returns the choices for the next pass, or `None` if the `count` passes so far are enough.
    fn plan_next(&self, count: usize) -> Option<Self> {
        // After the limit, all choices advance together until they are past their last values.
        let margin = usize::from(count <= COMBINATIONS_MAX);
        let last = self
            .made
            .iter()
            .rposition(|choice| choice.index + margin < choice.values.len())?;
        if count >= COMBINATIONS_MAX {
            return Some(Self {
                default: self.default + 1,
                ..Self::default()
            });
        }
        let mut planned = Vec::from_iter(self.made.iter().take(last + 1).map(|choice| choice.index));
        *planned.last_mut()? += 1;
        Some(Self {
            planned,
            ..Self::default()
        })
    }
}
