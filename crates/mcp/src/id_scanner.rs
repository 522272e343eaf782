//! Finds the ID of a message that cannot be parsed, so that its sender still gets an answer.
//!
//! The message may be truncated or too large to keep in memory, and the ID may be its last member.
//! The scanner therefore reads it in pieces, and keeps only one short top-level member at a time.

use serde_json::{Map, Value};

use crate::json_rpc::Id;

/// The length beyond which a member is ignored.
const MEMBER_BYTES_MAX: usize = 512;

#[derive(Debug, Default)]
pub struct IdScanner {
    pub id: Option<Id>,
    /// Whether the message has a method, and is therefore not a response.
    pub has_method: bool,
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
    member: Vec<u8>,
}

impl IdScanner {
    pub fn scan(bytes: &[u8]) -> Self {
        let mut scanner = Self::default();
        scanner.feed(bytes);
        scanner
    }

    pub fn feed(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            match (self.is_in_string, byte) {
                (true, _) if self.is_escaped => self.is_escaped = false,
                (true, b'\\') => self.is_escaped = true,
                (_, b'"') => self.is_in_string = !self.is_in_string,
                (false, b'{' | b'[') => {
                    self.depth += 1;
                    self.member.clear();
                    continue;
                }
                (false, b',' | b'}' | b']') => {
                    self.end_member();
                    self.depth = self.depth.saturating_sub(usize::from(byte != b','));
                    continue;
                }
                _ => {}
            }
            if self.depth == 1 && self.member.len() < MEMBER_BYTES_MAX {
                self.member.push(byte);
            }
        }
    }

    fn end_member(&mut self) {
        if self.member.is_empty() {
            return;
        }
        let object = [b"{", self.member.as_slice(), b"}"].concat();
        self.member.clear();
        if let Ok(members) = serde_json::from_slice::<Map<String, Value>>(&object) {
            self.has_method |= members.contains_key("method");
            if let Some(id) = members.get("id") {
                self.id = Id::parse(&id.to_string());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::IdScanner;

    #[test]
    fn only_the_top_level_id_is_found() {
        for (text, expected) in [
            (r#"{"id": 7, "result": {"content": ["#, Some("7")),
            (
                r#"{"params": {"id": 1, "a": "}\"\\"}, "id": "x,y"}"#,
                Some(r#""x,y""#),
            ),
            (r#"{"params": {"id": 1}}"#, None),
            (r#"[{"id": 1}]"#, None),
            (r#"{"id": {"id": 1}}"#, None),
            ("starting on port 80, id: 3", None),
        ] {
            let mut scanner = IdScanner::default();
            text.as_bytes().chunks(3).for_each(|piece| scanner.feed(piece));
            assert_eq!(scanner.id.map(|id| id.to_string()).as_deref(), expected, "{text}");
        }
    }
}
