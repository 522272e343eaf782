//! Parses here-documents, whose text follows the line that has the `<<` operator.

use std::cell::OnceCell;
use std::rc::Rc;

use super::Parser;
use crate::shell::syntax::{Clarity, Part, Redirect, Word, literal};

/// A here-document whose text has not been reached yet.
pub(super) struct PendingDocument<'t> {
    delimiter: String,
    /// Whether the delimiter is quoted, which turns off expansions in the text.
    is_quoted: bool,
    /// Whether the operator is `<<-`, which permits tabs before the delimiter.
    strips_tabs: bool,
    text: Rc<OnceCell<Word<'t>>>,
}

impl<'t> Parser<'t> {
    pub(super) fn start_document(
        &mut self,
        delimiter: &Word<'t>,
        source: &str,
        strips_tabs: bool,
    ) -> Redirect<'t> {
        let is_quoted = delimiter.iter().any(|part| matches!(part, Part::Quoted(_)));
        // Shells do not expand variables in a delimiter.
        let delimiter = literal(delimiter).unwrap_or_else(|| source.replace(['"', '\''], ""));
        self.doubt_if(delimiter.is_empty() || delimiter.contains(['\n', '\t', '\\', '$', '`', '(']));
        let text = Rc::new(OnceCell::new());
        self.pending.push(PendingDocument {
            delimiter,
            is_quoted,
            strips_tabs,
            text: Rc::clone(&text),
        });
        Redirect::HereDocument(text)
    }

    /// Reads the text of the here-documents that were started on the previous line.
    pub(super) fn read_documents(&mut self) -> Option<()> {
        for document in std::mem::take(&mut self.pending) {
            let text = self.document_text(&document);
            self.lower_if(Clarity::Inexact, self.is_in_substitution && !is_balanced(text));
            let mut word = Vec::new();
            if document.is_quoted {
                word.push(Part::Quoted(text.into()));
            } else {
                let mut inner = Parser::new(text, self.depth);
                inner.nested(|inner| inner.quoted_text(None, &mut word))?;
                self.lower_if(inner.clarity, true);
            }
            document.text.get_or_init(|| word);
        }
        Some(())
    }

    /// Consumes the lines up to the delimiter. Where shells disagree about the end, it takes the
    /// earliest one, so that the lines after it are inspected as commands.
    fn document_text(&mut self, document: &PendingDocument<'t>) -> &'t str {
        let (start, delimiter) = (self.rest, document.delimiter.as_str());
        // The previous lines, if they end with a line continuation.
        let mut continued: Option<String> = None;
        while !self.rest.is_empty() {
            let (text, before) = (start.get(..start.len() - self.rest.len()), self.rest);
            let line = self.advance(self.rest.find('\n').unwrap_or(self.rest.len()));
            self.eat("\n");
            let tabs: &[char] = if document.strips_tabs { &['\t'] } else { &[] };
            let line = line.trim_start_matches(tabs);
            let joined = continued.take().map(|previous| previous + line);
            if line == delimiter || joined.as_deref() == Some(delimiter) {
                self.doubt_if(joined.is_some());
                return text.unwrap_or_default();
            }
            // Inside `$(…)`, Bash also accepts a delimiter that is followed by the `)`.
            if self.is_in_substitution && line.starts_with(delimiter) && line.contains(')') {
                self.doubt_if(true);
                self.rest = before.trim_start_matches(tabs);
                self.advance(delimiter.len());
                return text.unwrap_or_default();
            }
            if !document.is_quoted && line.ends_with('\\') {
                self.lower_if(Clarity::Inexact, true);
                let mut joined = joined.unwrap_or_else(|| line.to_owned());
                joined.pop();
                continued = Some(joined);
            }
        }
        self.doubt_if(true);
        start
    }
}

/// Returns whether the quotes and parentheses in `text` are balanced. Bash 3.2, which macOS ships,
/// finds the end of `$(…)` by counting them, even inside a here-document.
fn is_balanced(text: &str) -> bool {
    let (mut quote, mut depth) = (None, 0_usize);
    for c in text.chars() {
        match (quote, c) {
            (None | Some('"' | '`'), '\\' | '$') => return false,
            (None, '#') => return !text.contains([')', '(', '\'', '"', '`']),
            (None, '\'' | '"' | '`') => quote = Some(c),
            (None, '(') => depth += 1,
            (None, ')') if depth == 0 => return false,
            (None, ')') => depth -= 1,
            _ if quote == Some(c) => quote = None,
            _ => {}
        }
    }
    quote.is_none() && depth == 0
}
