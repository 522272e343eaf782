//! The properties of a call by which budgets, reports and the kill switch select it.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use crate::value::id::{AttributeValue, Keyword};

crate::stored! {
    /// The name of a property of a call. Those that select fewer calls sort first.
    #[derive(PartialOrd, Ord, Hash)]
    pub enum Attribute {
        /// `user`: the person on whose behalf the agent works.
        0 User,
        /// `tag:NAME`: a property that the credential or the caller sets, such as a customer.
        1 Tag(Keyword),
        /// `agent`: the agent's ID.
        2 Agent,
        /// `team`: the team of the credential.
        3 Team,
        /// `guard`: the named guards of the session.
        4 Guard,
        /// `tool`: the tool. A model call has none.
        5 Tool,
        /// `model`: the model.
        6 Model,
        /// `org`: the organization.
        7 Organization,
    }

    /// The team, the user and the tags of a credential, a session or a call.
    #[derive(Default, PartialOrd, Ord, Hash)]
    pub struct Attribution {
        /// The value of [`Attribute::Team`].
        0 team: Option<AttributeValue>,
        /// The value of [`Attribute::User`].
        1 user: Option<AttributeValue>,
        /// The value of each [`Attribute::Tag`].
        2 tags: BTreeMap<Keyword, AttributeValue>,
    }
}

/// The error for a text that does not name an [`Attribute`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown attribute {0:?}; expected one of: org, team, user, agent, guard, model, tool, tag:NAME")]
pub struct UnknownAttribute(String);

impl FromStr for Attribute {
    type Err = UnknownAttribute;

    fn from_str(text: &str) -> Result<Self, UnknownAttribute> {
        Ok(match text {
            "user" => Self::User,
            "agent" => Self::Agent,
            "team" => Self::Team,
            "guard" => Self::Guard,
            "tool" => Self::Tool,
            "model" => Self::Model,
            "org" => Self::Organization,
            _ => {
                let name = text
                    .strip_prefix("tag:")
                    .and_then(|name| Keyword::parse(name).ok());
                Self::Tag(name.ok_or_else(|| UnknownAttribute(text.to_owned()))?)
            }
        })
    }
}

impl fmt::Display for Attribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::User => "user",
            Self::Tag(name) => return write!(f, "tag:{name}"),
            Self::Agent => "agent",
            Self::Team => "team",
            Self::Guard => "guard",
            Self::Tool => "tool",
            Self::Model => "model",
            Self::Organization => "org",
        })
    }
}
