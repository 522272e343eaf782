//! The parameters for opening a session, which represents one run of an agent.

use std::collections::HashMap;

use haltgate_protocol::proto::shackle::v1 as sp;

use crate::id_generation::request_id;

/// The parameters for opening a session.
#[derive(Debug, Clone, Default)]
pub struct Registration {
    /// The agent's organization, which must match the credential. It may be empty.
    pub organization: String,
    /// The agent's ID. It may be empty if the credential names exactly one agent.
    pub agent: String,
    /// The team, which only a sidecar may supply. It may be empty.
    pub team: String,
    /// The user, which only a sidecar may supply. It may be empty.
    pub user: String,
    /// Tags for all calls of the session and its children, such as a customer's ID.
    pub tags: HashMap<String, String>,
    /// A named guard to run under. The guard must list this agent.
    pub guard: Option<String>,
    /// The ID of an existing session to resume.
    pub resume: Option<String>,
    /// A name for the run, with 1 to 128 visible ASCII characters. Registering again with the same
    /// key returns the same session. It cannot be combined with `resume`.
    pub session_key: Option<String>,
    /// Whether the session represents many runs that the caller cannot distinguish, so that repeats
    /// and loops are not detected. A guard or the API key must permit this.
    pub shared_session: bool,
    /// The idempotency key of the registration. By default, it is a new random ID.
    pub request_id: Option<String>,
    /// Key-value metadata to attach to the session.
    pub metadata: HashMap<String, String>,
    /// Limits for this run, such as a budget or allowed tools, which can only tighten its guards.
    /// They belong to `session_key`, which is generated if it is not set.
    pub limits: Option<sp::GuardConfig>,
}

impl Registration {
    /// Returns the request that opens the session. `framework` names the library in the audit log.
    pub fn to_request(&self, framework: &str) -> sp::RegisterRequest {
        let request_id = self
            .request_id
            .clone()
            .filter(|id| !id.is_empty())
            .unwrap_or_else(request_id);
        let needs_key = self.limits.is_some() && self.resume.is_none();
        // A retry has the same request ID, and must also have the same key.
        let generated_key = needs_key.then(|| request_id.clone());
        sp::RegisterRequest {
            agent_id: self.agent.clone(),
            organization_id: self.organization.clone(),
            session_id: self.resume.clone().unwrap_or_default(),
            team: self.team.clone(),
            user: self.user.clone(),
            tags: self.tags.clone(),
            metadata: self.metadata.clone(),
            framework: framework.to_owned(),
            agent_version: env!("CARGO_PKG_VERSION").to_owned(),
            runtime: "rust".to_owned(),
            protocol_version: "1.0.0".to_owned(),
            request_id,
            session_key: self.session_key.clone().or(generated_key).unwrap_or_default(),
            shared_session: self.shared_session,
            guard_id: self.guard.clone().unwrap_or_default(),
            limits: self.limits.clone(),
            ..sp::RegisterRequest::default()
        }
    }
}
