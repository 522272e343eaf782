//! The URLs of the console's pages.
//!
//! A [`Url`] starts with a static path, and everything that is appended to it is percent-encoded.
//! Untrusted text therefore cannot make a link point to another site or to a script.

use maud::Render;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// The characters to percent-encode in a URL: all except the unreserved characters of RFC 3986.
const URL_ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// A relative URL within the console.
#[derive(Debug, Clone)]
pub struct Url(String);

/// Starts a URL from the static part of a route.
pub fn url(path: &'static str) -> Url {
    Url(path.to_owned())
}

/// Returns the URL of an agent's page.
pub fn agent_url(organization: &str, agent: &str) -> Url {
    url("/console/agents").segment(organization).segment(agent)
}

/// Returns the URL of a session's page.
pub fn session_url(session_id: &str) -> Url {
    url("/console/sessions").segment(session_id)
}

/// Returns the URL of an approval request's page.
pub fn approval_url(approval_id: &str) -> Url {
    url("/console/approvals").segment(approval_id)
}

/// Returns the URL of an audit entry's page.
pub fn entry_url(sequence: u64) -> Url {
    url("/console/audit").segment(&sequence.to_string())
}

/// Returns the URL of a budget's page. `organization` and `value` select a balance, and can be empty.
pub fn budget_url(id: &str, organization: &str, value: &str) -> Url {
    url("/console/budgets/show")
        .query("id", id)
        .query("organization", organization)
        .query("value", value)
}

/// Returns the URL of the guard editor.
pub fn guard_url(scope: &str) -> Url {
    url("/console/guards/edit").query("scope", scope)
}

impl Url {
    /// Appends a percent-encoded path segment.
    pub fn segment(self, segment: &str) -> Self {
        let segment = utf8_percent_encode(segment, URL_ESCAPED);
        Self(format!("{}/{segment}", self.0))
    }

    /// Appends a query parameter with a percent-encoded value, unless the value is empty.
    pub fn query(self, name: &'static str, value: &str) -> Self {
        if value.is_empty() {
            return self;
        }
        let separator = if self.0.contains('?') { '&' } else { '?' };
        let value = utf8_percent_encode(value, URL_ESCAPED);
        Self(format!("{}{separator}{name}={value}", self.0))
    }

    /// Appends several [query parameters](Self::query).
    pub fn queries(self, parameters: &[(&'static str, &str)]) -> Self {
        parameters
            .iter()
            .fold(self, |url, (name, value)| url.query(name, value))
    }

    /// Appends the fragment that selects an audit entry in a session's timeline.
    pub fn at_entry(self, sequence: u64) -> Self {
        Self(format!("{}#entry-{sequence}", self.0))
    }

    /// Points to an allowed call in the timeline of a session.
    pub fn at_call(self, number: u64) -> Self {
        Self(format!("{}#call-{number}", self.0))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Render for Url {
    fn render_to(&self, output: &mut String) {
        self.0.render_to(output);
    }
}

#[cfg(test)]
mod tests {
    use super::url;

    #[test]
    fn segments_and_parameters_are_percent_encoded() {
        let target = url("/console/stop").segment("../x").query("scope", "org/a&b=\"");
        assert_eq!(target.0, "/console/stop/..%2Fx?scope=org%2Fa%26b%3D%22");
    }
}
