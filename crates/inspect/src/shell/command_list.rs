//! Lists the simple commands of a script without loading the program data.

use super::syntax::{Body, Clarity, Command, Part, Pipeline, Redirect, Source, Word, literal};

/// The words of a simple command after quote removal. A word with an expansion is `None`.
pub type SimpleCommand = Vec<Option<String>>;

/// Returns the simple commands of a script.
///
/// Commands in substitutions and here-documents follow the command that contains them. Assignments
/// and redirections are left out, as are commands without words. Braces and wildcards are not
/// expanded. Returns `None` if the syntax of the script rules out a proof.
pub fn simple_commands(text: &str) -> Option<Vec<SimpleCommand>> {
    let script = super::parse::parse(text).filter(|script| script.clarity == Clarity::Portable)?;
    let mut commands = Vec::new();
    collect_list(&script.list, &mut commands)?;
    Some(commands)
}

fn collect_list(list: &[Pipeline<'_>], found: &mut Vec<SimpleCommand>) -> Option<()> {
    let mut commands = list.iter().flat_map(|pipeline| &pipeline.commands);
    commands.try_for_each(|command| collect_command(command, found))
}

fn collect_command(command: &Command<'_>, found: &mut Vec<SimpleCommand>) -> Option<()> {
    match &command.body {
        Body::Simple { assignments, words } => {
            found.extend((!words.is_empty()).then(|| words.iter().map(|word| literal(word)).collect()));
            collect_words(assignments.iter().chain(words), found)?;
        }
        Body::Subshell(list) | Body::Group(list) => collect_list(list, found)?,
        Body::Loop(condition, list) => {
            collect_list(condition, found)?;
            collect_list(list, found)?;
        }
        Body::Test(words) => collect_words(words, found)?,
        Body::If(branches, otherwise) => {
            let lists = branches.iter().flat_map(|(condition, list)| [condition, list]);
            lists
                .chain([otherwise])
                .try_for_each(|list| collect_list(list, found))?;
        }
        Body::Case { words, lists, .. } => {
            collect_words(words, found)?;
            lists.iter().try_for_each(|list| collect_list(list, found))?;
        }
        Body::For(_, words, list) => {
            collect_words(words, found)?;
            collect_list(list, found)?;
        }
        Body::Function(_, body, _) => collect_command(body, found)?,
    }
    let targets = command.redirects.iter().filter_map(|redirect| match redirect {
        Redirect::Read(word)
        | Redirect::Write(word)
        | Redirect::Append(word)
        | Redirect::Duplicate(word)
        | Redirect::HereString(word) => Some(word),
        Redirect::HereDocument(text) => text.get(),
    });
    collect_words(targets, found)
}

fn collect_words<'w, 't: 'w>(
    words: impl IntoIterator<Item = &'w Word<'t>>,
    found: &mut Vec<SimpleCommand>,
) -> Option<()> {
    words.into_iter().flatten().try_for_each(|part| match part {
        Part::Bare(_) | Part::Quoted(_) => Some(()),
        Part::Expansion { source, .. } => match source {
            Source::Variable(_) => Some(()),
            Source::Command(list) | Source::Process(list) => collect_list(list, found),
            Source::Backquoted(text) => simple_commands(text).map(|inner| found.extend(inner)),
            Source::Default { word, .. }
            | Source::Transformed { word, .. }
            | Source::Array(word)
            | Source::Computed(word) => collect_words([word], found),
        },
    })
}
