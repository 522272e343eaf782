//! Rejects JSON in which an object repeats a key. Parsers disagree about which value counts, so
//! Haltgate could evaluate one value while another program acts on the other.

use std::collections::HashSet;

use haltgate_protocol::ValidationError;

/// The top-level fields with the arguments and the result of a call, which are not checked here.
/// Arguments that repeat a key get a denial, which the audit log records. A result is only hashed.
const CALL_DATA: [&str; 9] = [
    "params",
    "parameters",
    "tool_input",
    "toolArgs",
    "context",
    "result",
    "error",
    "tool_response",
    "toolResult",
];
/// The nesting limit, which is that of `serde_json`. Each level takes memory.
const DEPTH_MAX: usize = 128;

/// Checks the keys of all objects in `json`. It leaves other syntax errors to the caller's parser.
pub fn check(json: &[u8]) -> Result<(), ValidationError> {
    let mut objects: Vec<HashSet<String>> = Vec::new();
    let (mut depth, mut is_call_data) = (0_usize, false);
    let mut last_string: &[u8] = &[];
    let mut bytes = json.iter().enumerate();
    while let Some((start, byte)) = bytes.next() {
        match byte {
            b'"' => {
                let mut is_escaped = false;
                let end = bytes.find(|(_, byte)| {
                    let is_end = **byte == b'"' && !is_escaped;
                    is_escaped = **byte == b'\\' && !is_escaped;
                    is_end
                });
                last_string = end.and_then(|(end, _)| json.get(start..=end)).unwrap_or_default();
            }
            b'{' if is_call_data => depth += 1,
            b'{' if depth >= DEPTH_MAX => return Err(ValidationError::new("body", "is nested too deeply")),
            b'{' => {
                depth += 1;
                objects.push(HashSet::new());
            }
            b'}' => {
                depth = depth.saturating_sub(1);
                objects.truncate(depth);
            }
            b':' if depth == objects.len() => {
                let text = std::mem::take(&mut last_string);
                let key: String = serde_json::from_slice(text)
                    .unwrap_or_else(|_| String::from_utf8_lossy(text).into_owned());
                is_call_data = depth == 1 && CALL_DATA.contains(&key.as_str());
                let Some(keys) = objects.last_mut() else { break };
                if let Some(key) = keys.replace(key) {
                    return Err(ValidationError::new(
                        "body",
                        format!("has the duplicate field `{key:.64}`"),
                    ));
                }
            }
            _ => {}
        }
    }
    Ok(())
}
