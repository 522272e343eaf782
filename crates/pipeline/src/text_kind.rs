//! Guesses whether a text is a shell command, an SQL statement, a path, a URL or an email address.
//!
//! Any text is a possible shell command, and the shell inspector treats what it does not recognize
//! as unlisted. Another kind is therefore chosen only if the whole text has its form.

/// The words that start an SQL statement, in either case.
const SQL_KEYWORDS: [&str; 18] = [
    "alter", "attach", "begin", "commit", "create", "delete", "drop", "explain", "grant", "insert", "pragma",
    "revoke", "rollback", "select", "truncate", "update", "vacuum", "with",
];
/// The words that start an SQL statement if they are in uppercase. In lowercase, they are also
/// common commands.
const UPPERCASE_SQL_KEYWORDS: [&str; 14] = [
    "ANALYZE", "CALL", "COPY", "DECLARE", "DESCRIBE", "DO", "EXEC", "EXECUTE", "MERGE", "REPLACE", "SET",
    "SHOW", "USE", "VALUES",
];
/// The characters with which a single word can run another command.
const SHELL_OPERATORS: [char; 7] = [';', '|', '`', '<', '>', '(', ')'];

/// Returns the name of the inspector for `text`.
pub fn detect(text: &str) -> &'static str {
    let text = text.trim();
    // A shell expands `rm$IFS-rf$IFS/` and `{rm,-rf,/}` to several words.
    let expands_to_words = text.contains("${") || text.contains("$IFS") || text.starts_with('{');
    let is_word = !text.contains(char::is_whitespace) && !text.contains(SHELL_OPERATORS) && !expands_to_words;
    if is_word && is_url(text) {
        "url"
    } else if text.split(',').all(|address| is_email_address(address.trim())) {
        "mail"
    } else if is_word && is_path(text) {
        "path"
    } else if is_sql(text) {
        "sql"
    } else {
        "shell"
    }
}

fn is_url(word: &str) -> bool {
    let has_scheme = |(scheme, _): (&str, &str)| consists_of(scheme, "+-.");
    word.split_once("://").is_some_and(has_scheme) && !word.contains("&&")
}

fn is_email_address(text: &str) -> bool {
    let is_valid = |(name, domain): (&str, &str)| {
        consists_of(name, "._%+-") && consists_of(domain, ".-") && domain.contains('.')
    };
    text.split_once('@').is_some_and(is_valid)
}

fn is_path(word: &str) -> bool {
    let is_windows_path = word.get(1..3) == Some(":\\");
    (is_windows_path || word.contains(['/', '.', '~'])) && !word.contains(['&', '\'', '"'])
}

fn is_sql(text: &str) -> bool {
    let statement = skip_sql_comments(text);
    let end = statement.find(|c: char| !c.is_ascii_alphabetic());
    let (word, rest) = statement.split_at(end.unwrap_or(statement.len()));
    let is_keyword = UPPERCASE_SQL_KEYWORDS.contains(&word)
        || SQL_KEYWORDS
            .iter()
            .any(|keyword| keyword.eq_ignore_ascii_case(word));
    // `update-grub` and `truncate -s 0 log` are commands.
    let is_whole_word = rest.starts_with("/*")
        || rest
            .chars()
            .next()
            .is_none_or(|c| c.is_whitespace() || "(*;".contains(c));
    let option = rest
        .trim_start()
        .strip_prefix('-')
        .map(|option| option.trim_start_matches('-'));
    is_keyword && is_whole_word && !option.is_some_and(|option| option.starts_with(char::is_alphabetic))
}

/// Skips the comments, white space and opening parentheses before a statement.
fn skip_sql_comments(mut text: &str) -> &str {
    loop {
        text = text.trim_start_matches(|c: char| c.is_whitespace() || c == '(');
        let line_comment = text.strip_prefix("--").and_then(|rest| rest.split_once('\n'));
        match line_comment.or_else(|| text.strip_prefix("/*")?.split_once("*/")) {
            Some((_, rest)) => text = rest,
            None => return text,
        }
    }
}

/// Returns whether `text` is not empty, and has only letters, digits and the given punctuation.
fn consists_of(text: &str, punctuation: &str) -> bool {
    !text.is_empty()
        && text
            .chars()
            .all(|c| c.is_alphanumeric() || punctuation.contains(c))
}

#[cfg(test)]
mod tests {
    use super::detect;

    #[test]
    fn word_that_a_shell_splits_is_a_command() {
        for text in ["rm$IFS-rf$IFS/", "{rm,-rf,/}", "https://a.example&rm$IFS-rf$IFS/"] {
            assert_eq!(detect(text), "shell", "{text}");
        }
        assert_eq!(detect("$HOME/notes.txt"), "path");
    }
}
