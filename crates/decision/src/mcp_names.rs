//! Guesses the meaning of the names of MCP tools and their arguments.

/// Words in the name of an argument that contains code or selects an operation.
const CODE_WORDS: &str = "action applescript argv cmd code command expression function javascript js operation \
    script sourcecode subcommand";

/// Returns whether an argument with this name probably contains code or selects an operation.
pub fn is_code_argument(name: &str) -> bool {
    words(name)
        .iter()
        .any(|word| CODE_WORDS.split(' ').any(|code_word| code_word == word))
}

/// Splits a name such as `list_files` or `listFiles` into lowercase words without a plural ending.
pub fn words(name: &str) -> Vec<String> {
    let (mut spaced, mut follows_lowercase) = (String::new(), false);
    for character in name.chars() {
        if follows_lowercase && character.is_ascii_uppercase() {
            spaced.push(' ');
        }
        follows_lowercase = character.is_ascii_lowercase();
        spaced.push(character.to_ascii_lowercase());
    }
    let words = spaced.split(|character: char| !character.is_ascii_alphabetic());
    Vec::from_iter(words.map(|word| match word.ends_with("js") {
        true => word.to_owned(),
        false => word.trim_end_matches('s').to_owned(),
    }))
}
