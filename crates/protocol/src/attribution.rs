//! Parsing of teams, users and tags.

use std::collections::HashMap;

use haltgate_decision::{AttributeValue, Attribution, Keyword};

use crate::validate::{ValidationError, id, max_items, optional, reject};

/// The header in which a client of a proxy sends tags, such as `customer=42,feature=search`.
pub const TAGS_HEADER: &str = "x-haltgate-tags";
/// The maximum number of tags of an API key, of a session, and in [`TAGS_HEADER`].
pub const TAGS_MAX: usize = 16;
/// The tags that carry the annotations of an MCP tool. Only rules read them.
const ANNOTATION_TAGS: [&str; 5] = [
    "readOnlyHint",
    "destructiveHint",
    "destructiveHintIsDefault",
    "idempotentHint",
    "openWorldHint",
];

/// Parses the attribution of an API key or a session. The team and the user may be empty.
///
/// # Errors
/// Fails if a name or a value is invalid, or if there are too many tags.
pub fn parse<'t>(
    team: &str,
    user: &str,
    tags: impl IntoIterator<Item = (&'t String, &'t String)>,
) -> Result<Attribution, ValidationError> {
    let mut attribution = Attribution {
        team: optional("team", team, AttributeValue::parse)?,
        user: optional("user", user, AttributeValue::parse)?,
        ..Attribution::default()
    };
    for (name, value) in tags {
        attribution
            .tags
            .insert(tag_name("tags", name)?, id("tags", AttributeValue::parse(value))?);
        max_items("tags", attribution.tags.len(), TAGS_MAX)?;
    }
    Ok(attribution)
}

/// Returns the attribution for the tags of a call. SP/1.0 permits any text in them, so this cannot
/// fail: it hashes an invalid value, and omits a name that no budget can refer to.
pub fn of_call(tags: &HashMap<String, String>) -> Option<Box<Attribution>> {
    if tags.is_empty() {
        return None;
    }
    let tags = tags.iter().filter_map(|(name, value)| {
        Some((
            tag_name("tags", name).ok()?,
            AttributeValue::from_free_text(value)?,
        ))
    });
    Attribution {
        tags: tags.collect(),
        ..Attribution::default()
    }
    .into_stored()
}

/// Parses the lines of [`TAGS_HEADER`].
///
/// # Errors
/// Fails if a tag is malformed or repeated, or if there are too many.
pub fn parse_tags_header(
    lines: impl IntoIterator<Item: AsRef<[u8]>>,
) -> Result<HashMap<String, String>, ValidationError> {
    let mut tags = HashMap::new();
    for line in lines {
        for pair in String::from_utf8_lossy(line.as_ref()).split_terminator(',') {
            let (name, value) = pair.split_once('=').unwrap_or_default();
            let Some(value) = AttributeValue::from_free_text(value.trim()) else {
                return reject(TAGS_HEADER, "must have the form NAME=VALUE,NAME=VALUE");
            };
            let name = tag_name(TAGS_HEADER, name.trim())?;
            if tags.insert(name.to_string(), value.to_string()).is_some() {
                return reject(TAGS_HEADER, format!("must not have the tag {name} twice"));
            }
            max_items(TAGS_HEADER, tags.len(), TAGS_MAX)?;
        }
    }
    Ok(tags)
}

fn tag_name(field: &'static str, name: &str) -> Result<Keyword, ValidationError> {
    if ANNOTATION_TAGS.contains(&name) {
        return reject(
            field,
            format!("must not have the tag {name}, which describes an MCP tool"),
        );
    }
    Keyword::parse(name).or_else(|error| reject(field, format!("must have names of {}", error.rule)))
}

#[cfg(test)]
mod tests {
    use super::{of_call, parse_tags_header};

    #[test]
    fn header_lines_are_combined_and_invalid_values_are_hashed() {
        let mut tags = parse_tags_header(["b=2, a = ada@example.com", "", "c=a b"]).unwrap();
        tags.extend(["readOnlyHint", "not a name"].map(|name| (name.to_owned(), "true".to_owned())));
        assert_eq!(
            of_call(&tags).unwrap().to_string(),
            "tag:a=ada@example.com,tag:b=2,tag:c=sha256:c8687a08aa5d6ed2044328fa6a697ab8"
        );
    }

    #[test]
    fn malformed_header_is_refused() {
        let many = Vec::from_iter((0..17).map(|number| format!("t{number}=1"))).join(",");
        for line in ["a", "a=", "=1", "a b=1", "a=1,a=2", "readOnlyHint=true", &many] {
            assert!(parse_tags_header([line]).is_err(), "{line}");
        }
    }
}
