//! Finds the commands of a sed script that use files or run programs.

/// Something that a script does in addition to transforming its input.
pub(super) enum Effect<'s> {
    Read(&'s str),
    Write(&'s str),
    /// The script runs this command, or text from its input.
    Execute(&'s str),
}

/// Adds the effects of a script to `effects`. Returns `None` if the script is invalid or if GNU and
/// BSD sed could read it differently in a way that hides an effect.
pub(super) fn parse<'s>(script: &'s str, effects: &mut Vec<Effect<'s>>) -> Option<()> {
    let mut rest = script;
    loop {
        rest = address(rest.trim_start_matches([' ', '\t', '\n', ';']))?;
        if let Some(second) = rest.strip_prefix(',') {
            rest = address(second.trim_start_matches(' '))?;
        }
        let mut characters = rest.trim_start_matches([' ', '!']).chars();
        let Some(command) = characters.next() else {
            return Some(());
        };
        rest = characters.as_str();
        match command {
            '{' | '}' | '=' | 'd' | 'D' | 'g' | 'G' | 'h' | 'H' | 'n' | 'N' | 'p' | 'P' | 'x' | 'z' | 'F' => {
            }
            'l' | 'q' | 'Q' => rest = rest.trim_start_matches(|c: char| c.is_ascii_digit() || c == ' '),
            '#' => _ = take_line(&mut rest),
            // GNU sed ends a label at a semicolon or a space, which leaves the most to inspect.
            ':' | 'b' | 't' | 'T' => {
                rest = rest
                    .trim_start_matches(' ')
                    .trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_');
                (rest.is_empty() || rest.starts_with([';', '\n', ' ', '}'])).then_some(())?;
            }
            // The text continues while a line ends with an odd number of backslashes.
            'a' | 'i' | 'c' => {
                let is_continued = |line: &str| (line.len() - line.trim_end_matches('\\').len()) % 2 == 1;
                while is_continued(take_line(&mut rest)) {}
            }
            'r' | 'R' => effects.push(Effect::Read(take_line(&mut rest).trim_start())),
            'w' | 'W' => effects.push(Effect::Write(take_line(&mut rest).trim_start())),
            'e' => effects.push(Effect::Execute(take_line(&mut rest))),
            's' | 'y' => {
                let delimiter = characters
                    .next()
                    .filter(|c| c.is_ascii() && !"\n\\[]".contains(*c))?;
                let replacement = delimited(characters.as_str(), delimiter, command == 's')?;
                let flags = delimited(replacement, delimiter, false)?;
                rest = flags.trim_start_matches(|c: char| c.is_ascii_digit() || "gpiImMe ".contains(c));
                if flags.strip_suffix(rest)?.contains('e') {
                    effects.push(Effect::Execute(
                        replacement.strip_suffix(flags)?.strip_suffix(delimiter)?,
                    ));
                }
            }
            _ => return None,
        }
    }
}

/// Skips an address, if there is one.
fn address(text: &str) -> Option<&str> {
    let mut characters = text.chars();
    let rest = match characters.next() {
        Some('/') => delimited(characters.as_str(), '/', true)?.trim_start_matches(['I', 'M']),
        Some('\\') => {
            let delimiter = characters
                .next()
                .filter(|c| c.is_ascii_punctuation() && !"\\[]".contains(*c))?;
            delimited(characters.as_str(), delimiter, true)?.trim_start_matches(['I', 'M'])
        }
        _ => text.trim_start_matches(|c: char| c.is_ascii_digit() || matches!(c, '$' | '~' | '+')),
    };
    Some(rest.trim_start_matches(' '))
}

/// Returns the text after the next delimiter that is neither escaped nor in a bracket expression.
fn delimited(text: &str, delimiter: char, is_regex: bool) -> Option<&str> {
    let mut characters = text.chars();
    loop {
        match characters.next()? {
            c if c == delimiter => return Some(characters.as_str()),
            '\\' => _ = characters.next()?,
            '[' if is_regex => {
                let inside = characters.as_str();
                let rest = after_brackets(inside)?;
                (!inside.strip_suffix(rest)?.contains('\n')).then_some(())?;
                characters = rest.chars();
            }
            '\n' => return None,
            _ => {}
        }
    }
}

/// Returns the text after the `]` that ends a bracket expression.
pub(super) fn after_brackets(inside: &str) -> Option<&str> {
    let rest = inside.trim_prefix('^');
    let mut rest = rest.trim_prefix(']');
    loop {
        let (before, after) = rest.split_once(']')?;
        // This `]` only ends a class such as `[:alpha:]`.
        if !["[:", "[.", "[="].iter().any(|start| before.contains(start)) {
            return Some(after);
        }
        before.ends_with([':', '.', '=']).then_some(())?;
        rest = after;
    }
}

fn take_line<'s>(rest: &mut &'s str) -> &'s str {
    let (line, after) = rest.split_once('\n').unwrap_or((rest, ""));
    *rest = after;
    line
}
