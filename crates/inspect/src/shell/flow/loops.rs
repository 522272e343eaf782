//! Finds loops that start processes without a limit.

use haltgate_decision::inspector_signal::Signal;

use crate::shell::Analyzer;
use crate::shell::syntax::{Body, Part, Source, Word, literal};
use crate::shell::value::Value;

impl Analyzer<'_> {
    /// Analyzes a command, and reports it if it is an endless loop that leaves jobs running.
    pub(super) fn check_endless_loop(&mut self, body: &Body<'_>, input: Option<&Value>) -> Option<Value> {
        if !self.may_be_endless(body) {
            return self.body(body, input);
        }
        let had_jobs = std::mem::take(&mut self.has_jobs);
        let output = self.body(body, input)?;
        self.risks.insert_if(Signal::ShellRunaway, self.has_jobs);
        self.has_jobs |= had_jobs;
        Some(output)
    }

    /// Returns whether this is a loop whose condition neither reads input nor tests a variable.
    fn may_be_endless(&self, body: &Body<'_>) -> bool {
        match body {
            Body::Loop(condition, _) => {
                let mut commands = condition.iter().flat_map(|pipeline| &pipeline.commands);
                commands.all(|command| match &command.body {
                    Body::Simple { words, .. } => {
                        let value = |word: &Word<'_>| Some(Value::default().with_text(literal(word)?));
                        let line: Option<Vec<_>> = words.iter().map(value).collect();
                        line.is_some_and(|line| !self.reads_variables(&line))
                    }
                    Body::Test(words) => words.iter().all(|word| {
                        let text = arithmetic_text(word).or_else(|| literal(word));
                        text.is_some_and(|text| is_constant(&text))
                    }),
                    _ => true,
                })
            }
            Body::For(_, words, _) => {
                let text = words.first().and_then(|word| arithmetic_text(word));
                text.is_some_and(|text| text.split(';').nth(1).is_some_and(is_constant))
            }
            _ => false,
        }
    }
}

/// Returns the text inside `(( … ))`, unless it has an expansion.
fn arithmetic_text(word: &[Part<'_>]) -> Option<String> {
    match word {
        [
            Part::Expansion {
                source: Source::Computed(inside),
                ..
            },
        ] => literal(inside),
        _ => None,
    }
}

fn is_constant(expression: &str) -> bool {
    expression == "true" || !expression.contains(char::is_alphabetic)
}
