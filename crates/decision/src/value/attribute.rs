//! The properties of a call by which budgets, reports and the kill switch select it.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use crate::value::digest::Digest;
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

impl AttributeValue {
    /// Returns the value for a text that a caller chose. An invalid text is replaced by a part of
    /// its digest, so that it still has its own balance. An empty text has no value.
    pub fn from_free_text(text: &str) -> Option<Self> {
        if text.is_empty() {
            return None;
        }
        Self::parse(text).ok().or_else(|| Self::hashed(text))
    }

    /// Returns `sha256:` and the first 32 digits of a text's digest.
    pub fn hashed(text: &str) -> Option<Self> {
        let digest = Digest::sha256(text.as_bytes()).to_string();
        Self::parse(&format!("sha256:{digest:.32}")).ok()
    }
}

impl Attribution {
    /// The attribution without a team, a user or tags.
    pub const EMPTY: &Self = &Self {
        team: None,
        user: None,
        tags: BTreeMap::new(),
    };

    /// Returns the form that commands and rows store, which is `None` if nothing is set.
    pub fn into_stored(self) -> Option<Box<Self>> {
        (self != *Self::EMPTY).then(|| Box::new(self))
    }

    /// Returns the text form, or `None` if nothing is set.
    pub fn to_text(&self) -> Option<String> {
        (self != Self::EMPTY).then(|| self.to_string())
    }

    /// Returns the value of the team, the user or a tag.
    pub fn get(&self, attribute: &Attribute) -> Option<&AttributeValue> {
        match attribute {
            Attribute::Team => self.team.as_ref(),
            Attribute::User => self.user.as_ref(),
            Attribute::Tag(name) => self.tags.get(name),
            _ => None,
        }
    }

    /// Sets the team, the user or a tag. Returns `false` for any other attribute.
    pub fn set(&mut self, attribute: Attribute, value: AttributeValue) -> bool {
        match attribute {
            Attribute::Team => self.team.replace(value),
            Attribute::User => self.user.replace(value),
            Attribute::Tag(name) => self.tags.insert(name, value),
            _ => return false,
        };
        true
    }

    /// Iterates over the team, the user and the tags, in this order.
    pub fn iter(&self) -> impl Iterator<Item = (Attribute, &AttributeValue)> {
        let team = self.team.iter().map(|team| (Attribute::Team, team));
        let user = self.user.iter().map(|user| (Attribute::User, user));
        let tags = self
            .tags
            .iter()
            .map(|(name, value)| (Attribute::Tag(name.clone()), value));
        team.chain(user).chain(tags)
    }

    /// Iterates over the names and the values of the tags as strings.
    pub fn tag_texts(&self) -> impl Iterator<Item = (String, String)> {
        self.tags
            .iter()
            .map(|(name, value)| (name.to_string(), value.to_string()))
    }
}

/// Writes a text such as `team=data,user=ada,tag:customer=42`.
impl fmt::Display for Attribution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.iter()
            .enumerate()
            .try_for_each(|(index, (attribute, value))| {
                write!(f, "{}{attribute}={value}", if index == 0 { "" } else { "," })
            })
    }
}

/// The error for a text that is not an [`Attribution`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid attribute {0:?}; expected one of: team=VALUE, user=VALUE, tag:NAME=VALUE")]
pub struct InvalidAttribution(String);

impl FromStr for Attribution {
    type Err = InvalidAttribution;

    fn from_str(text: &str) -> Result<Self, InvalidAttribution> {
        let mut attribution = Self::default();
        for pair in text.split_terminator(',') {
            let parsed = pair
                .split_once('=')
                .and_then(|(name, value)| name.parse().ok().zip(AttributeValue::parse(value).ok()));
            if !parsed.is_some_and(|(attribute, value)| attribution.set(attribute, value)) {
                return Err(InvalidAttribution(pair.to_owned()));
            }
        }
        Ok(attribution)
    }
}
