//! The settings in `[console.oidc]` that map the claims of an ID token to a Haltgate user.

use serde::Deserialize;

use crate::identity::Identity;

/// The names of the claims that contain a user's organization, role and name. A token must contain
/// both the organization and the role.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClaimNames {
    /// The claim that contains the organization.
    pub organization: Option<String>,
    /// The claim that contains the role.
    pub role: Option<String>,
    /// The claim that contains the user name.
    pub name: String,
}

impl Default for ClaimNames {
    fn default() -> Self {
        Self {
            organization: None,
            role: None,
            // `sub` is the only claim that an identity provider never reassigns to another user.
            name: "sub".to_owned(),
        }
    }
}

/// Assigns an identity to the users whose token has a given claim value, such as a group.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClaimMapping {
    /// The name of the claim, or the path of a nested claim, such as `realm_access.roles`.
    pub claim: String,
    /// The value that the claim must equal or, if it is a list, contain.
    pub value: String,
    /// The identity path, in which the name may be `*`. It should equal the path in the user's
    /// certificate, so that one user cannot count twice under the two-person rule.
    identity: String,
}

impl ClaimMapping {
    /// Returns whether the mapping produces a valid user identity.
    pub fn is_valid(&self) -> bool {
        Identity::parse_user(&self.identity_path("name")).is_ok()
    }

    /// Returns whether the identity contains the value of the name claim.
    pub fn needs_name(&self) -> bool {
        self.identity.ends_with("/*")
    }

    /// Returns the identity path, with `name` substituted for a trailing `*`.
    pub fn identity_path(&self, name: &str) -> String {
        let role = self.identity.strip_suffix("/*");
        role.map_or_else(|| self.identity.clone(), |role| format!("{role}/{name}"))
    }
}
