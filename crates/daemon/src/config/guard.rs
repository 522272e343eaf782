//! The `[guard]` section. It uses the field names of `GuardConfig`, with amounts in US dollars.

use machine::Guard;
use serde::Deserialize;
use wire::ValidationError;
use wire::guard_config::{default_config, guard};
use wire::proto::shackle::v1::GuardConfig;

/// The default guard of a new cluster. Omitted keys have their built-in defaults.
#[derive(Debug, Clone, Deserialize)]
#[serde(transparent)]
pub struct GuardSection(pub GuardConfig);

impl Default for GuardSection {
    fn default() -> Self {
        Self(default_config())
    }
}

impl GuardSection {
    /// Validates the guard in the same way as one that is received through the API.
    pub fn to_guard(&self) -> Result<Guard, ValidationError> {
        if self.0.version != 0 {
            return Err(ValidationError::new(
                "version",
                "is assigned by the cluster; remove it",
            ));
        }
        if !self.0.parent_guard_id.is_empty() {
            return Err(ValidationError::new(
                "parent_guard_id",
                "cannot be set, because the default guard belongs to no organization; remove it",
            ));
        }
        guard(&self.0)
    }
}
