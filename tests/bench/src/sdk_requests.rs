//! The HTTP requests for one tool call, in the form in which the Python SDK sends them.

use haltgate_client::{attempt_token, call_id};
use haltgate_decision::{Digest, hex};

/// One attempt to execute a call. Amounts are decimal numbers of US dollars.
#[derive(Debug)]
pub struct SdkCall {
    /// The idempotency key of the request for the verdict.
    pub id: String,
    /// The path of the request for the verdict.
    pub path: String,
    attempt: String,
}

impl SdkCall {
    /// Creates a call with a new ID and attempt token.
    pub fn new(session: &str) -> Self {
        Self {
            id: call_id(),
            path: format!("/v1/sessions/{session}/calls"),
            attempt: attempt_token(),
        }
    }

    /// Returns the body of the request for the verdict. `params` is JSON. The SDK sends no nonce.
    pub fn body(&self, tool: &str, params: &str, estimate: &str, nonce: Option<u64>) -> String {
        let nonce = nonce.map(|nonce| format!(r#""nonce":{nonce},"#));
        let (attempt, nonce) = (&self.attempt, nonce.unwrap_or_default());
        format!(
            r#"{{"tool":"{tool}","estimate":"{estimate}","attempt":"{attempt}",{nonce}"params":{params}}}"#
        )
    }

    /// Returns the path of the report.
    pub fn outcome_path(&self) -> String {
        format!("{}/{}/outcome", self.path, self.id)
    }

    /// Returns the report that the tool succeeded, with a result that no other call has.
    pub fn success(&self, cost: &str) -> String {
        const DEFAULTS: &str = r#""ok":true,"error":"","tokens_in":0,"tokens_out":0,"model":"""#;
        let (attempt, result) = (&self.attempt, hex(Digest::sha256(self.id.as_bytes()).as_bytes()));
        format!(r#"{{{DEFAULTS},"cost":"{cost}","result_hash":"{result}","attempt":"{attempt}"}}"#)
    }

    /// Returns the report that the tool did not run.
    pub fn not_started(&self) -> String {
        format!(r#"{{"execution":"not_started","attempt":"{}"}}"#, self.attempt)
    }
}
