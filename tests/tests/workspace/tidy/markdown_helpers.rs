//! Extracts tables, code spans, links and numbers from Markdown, and constants from Rust source.

use std::collections::BTreeSet;

#[test]
fn limits_are_read_with_their_units() {
    assert_eq!(parse_amounts("32 pairs, 64-byte keys, 1,000/s"), [32, 64, 1_000]);
    assert_eq!(
        parse_amounts("1 MiB, 64 KiB; 24 h, 90 s, 250 ms"),
        [1 << 20, 64 << 10, 86_400_000, 90_000, 250]
    );
    let code = "pub const A: usize = 64 << 10;\nstruct B { c: u32 }\nB {\nc: 8 * 1_024,\n}\n\
                const D: Duration = Duration::from_secs(24 * 3600);\n/// Doc.\nid!(\nToolName, \"tool_name\", 128, \"\")";
    let values_of = |name| defined_values(code, name);
    assert_eq!(values_of("A"), BTreeSet::from([65_536]));
    assert_eq!(values_of("c"), BTreeSet::from([8_192]));
    assert_eq!(values_of("D"), BTreeSet::from([86_400_000]));
    assert_eq!(values_of("ToolName"), BTreeSet::from([128]));
    assert_eq!(values_of("E"), BTreeSet::new());
}

/// Returns the lines of a section, including its subsections but not its heading.
pub(crate) fn section<'a>(document: &'a str, heading: &'a str) -> impl Iterator<Item = &'a str> {
    let after = document
        .lines()
        .skip_while(move |line| !line.starts_with(heading))
        .skip(1);
    after.take_while(|line| !line.starts_with("## "))
}

/// Returns the cells of each table row in a section, including the header rows.
pub(crate) fn table_rows(document: &str, heading: &str) -> Vec<Vec<String>> {
    let rows = section(document, heading).filter(|line| line.starts_with('|') && !line.starts_with("|---"));
    rows.map(|row| {
        row.trim_matches('|')
            .split('|')
            .map(|cell| cell.trim().to_owned())
            .collect()
    })
    .collect()
}

/// Returns the contents of all inline code spans. Fenced code blocks are skipped.
pub(crate) fn code_spans(text: &str) -> impl Iterator<Item = String> {
    let parts: Vec<_> = without_code_blocks(text).split('`').map(str::to_owned).collect();
    // After splitting at backticks, every second part is the content of a code span.
    parts.into_iter().skip(1).step_by(2)
}

pub(crate) fn is_path(text: &str) -> bool {
    text.contains('/')
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "/_.-".contains(c))
}

/// Returns whether the text is the ID of a property or an invariant, such as D1 or I2.
pub(crate) fn is_property_id(text: &str) -> bool {
    let digits = text.strip_prefix(['D', 'I']).unwrap_or_default();
    !digits.is_empty() && digits.len() < 3 && digits.bytes().all(|b| b.is_ascii_digit())
}

pub(crate) fn words(text: &str) -> Vec<String> {
    text.split(|c: char| !c.is_ascii_alphanumeric())
        .map(str::to_owned)
        .collect()
}

/// Returns the numbers in a text. Sizes are converted to bytes and durations to milliseconds.
pub(crate) fn parse_amounts(text: &str) -> Vec<u64> {
    let mut found = Vec::new();
    let mut rest = text;
    while let Some(at) = rest.find(|c: char| c.is_ascii_digit()) {
        rest = rest.get(at..).unwrap_or_default();
        let end = rest
            .find(|c: char| !c.is_ascii_digit() && c != ',')
            .unwrap_or(rest.len());
        let (digits, after) = rest.split_at(end);
        let unit: String = after
            .strip_prefix(' ')
            .unwrap_or_default()
            .chars()
            .take_while(char::is_ascii_alphabetic)
            .collect();
        let scale = match unit.as_str() {
            "KiB" => 1 << 10,
            "MiB" => 1 << 20,
            "s" => 1_000,
            "h" => 3_600_000,
            _ => 1,
        };
        found.extend(
            digits
                .replace(',', "")
                .parse::<u64>()
                .map(|number| number * scale),
        );
        rest = after;
    }
    found
}

/// Returns the values that the code defines for `name`, which may be a constant, a field or an
/// identifier type. The value of an identifier type is its maximum length.
pub(crate) fn defined_values(code: &str, name: &str) -> BTreeSet<u64> {
    let mut found = BTreeSet::new();
    for line in code.lines().map(str::trim) {
        // Try three forms: `const NAME: Type = VALUE;`, `name: VALUE,` and, for an identifier type,
        // the macro arguments `Name, "label", VALUE,`.
        let constant = line
            .split_once("const ")
            .and_then(|(_, rest)| rest.strip_prefix(name)?.split_once(" = "));
        // Inside a macro, a field may have a number before its name and a type before its value.
        let row = line.trim_start_matches(|c: char| c.is_ascii_digit()).trim_start();
        let field = row.strip_prefix(name).and_then(|rest| rest.strip_prefix(": "));
        let field = field.map(|rest| rest.split_once(" = ").map_or(rest, |(_, value)| value));
        let identifier_type = line
            .strip_prefix(name)
            .and_then(|rest| rest.strip_prefix(", \"")?.split_once("\", "));
        let value = constant
            .map(|(_, value)| value)
            .or(field)
            .or(identifier_type.map(|(_, rest)| rest));
        let value = value.and_then(|text| text.split([';', ',']).next());
        found.extend(value.and_then(evaluate));
    }
    found
}

/// Evaluates expressions such as `8 * 1_024`, `64 << 10` and `Duration::from_secs(90)`. Durations
/// are returned in milliseconds.
pub(crate) fn evaluate(text: &str) -> Option<u64> {
    let (text, scale) = match text.split_once("::from_secs(") {
        Some((_, inside)) => (inside.strip_suffix(')')?, 1_000),
        None => text
            .split_once("::from_millis(")
            .map_or(Some((text, 1)), |(_, inside)| {
                Some((inside.strip_suffix(')')?, 1))
            })?,
    };
    let number = |text: &str| text.trim().replace('_', "").parse::<u64>().ok();
    let value = match text.split_once("<<") {
        Some((base, bits)) => number(base)?.checked_shl(number(bits)?.try_into().ok()?)?,
        None => text.split('*').map(number).product::<Option<u64>>()?,
    };
    value.checked_mul(scale)
}

/// Returns the targets of a document's relative links.
pub(crate) fn links(document: &str) -> Vec<String> {
    without_code_blocks(document)
        .split("](")
        .skip(1)
        .filter_map(|rest| rest.split(')').next())
        .filter(|target| !target.contains("://") && !target.starts_with("mailto:"))
        .filter(|target| !target.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Finds each occurrence of `opening`, which ends with `prefix`, and returns the snake-case
/// identifier that starts with that prefix. For example, the opening `"app_` and the prefix `app_`
/// find `app_ready` in the text `gauge("app_ready")`.
pub(crate) fn words_after(text: &str, opening: &str, prefix: &str) -> BTreeSet<String> {
    text.split(opening)
        .skip(1)
        .map(|rest| {
            let rest = rest
                .chars()
                .take_while(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || *c == '_');
            prefix.chars().chain(rest).collect::<String>()
        })
        .filter(|word| word != prefix)
        .collect()
}

/// Returns the anchors that mdBook and GitHub generate for a document's headings.
pub(crate) fn anchors(document: &str) -> BTreeSet<String> {
    let headings = document.lines().filter(|line| line.starts_with('#'));
    headings
        .map(|heading| {
            let title = heading
                .trim_start_matches('#')
                .trim()
                .to_lowercase()
                .replace(' ', "-");
            title.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "")
        })
        .collect()
}

/// Returns a Markdown document without its fenced code blocks.
fn without_code_blocks(document: &str) -> String {
    let mut fenced = false;
    let lines = document.lines().filter(|line| {
        let fence = line.trim_start().starts_with("```");
        fenced ^= fence;
        !fence && !fenced
    });
    lines.collect::<Vec<_>>().join("\n")
}
