//! Validated identifiers.
//!
//! An identifier is validated once, when it is parsed or decoded. Identifiers appear in many
//! storage keys and rows, so they are reference counted and cheap to clone.

use std::fmt;
use std::sync::Arc;

use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};

use crate::value::spelling_cache::SpellingCache;
use crate::value::time::Timestamp;

/// An identifier has an invalid length or contains invalid characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{kind} must be {rule}")]
pub struct IdError {
    /// The kind of identifier, such as `agent_id`.
    pub kind: &'static str,
    /// A description of the valid format.
    pub rule: &'static str,
}

/// Declares an identifier type from its name, its kind, its maximum length in characters, a
/// description of its format, a validation function, and optionally a cache of derived values.
macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $kind:literal, $max:literal, $rule:literal, $is_valid:expr $(, $cache:ty)? $(; $normalize:expr)?) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<str> $(, pub(super) $cache)?);

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_tuple(stringify!($name)).field(&self.0).finish()
            }
        }

        impl<C> Encode<C> for $name {
            fn encode<W: encode::Write>(&self, e: &mut Encoder<W>, _: &mut C) -> Result<(), encode::Error<W::Error>> {
                e.str(&self.0)?.ok()
            }
        }

        /// Decoding validates the identifier, because commands from peers are also untrusted input.
        /// An invalid identifier would produce a storage key that no node could decode.
        impl<'b, C> Decode<'b, C> for $name {
            fn decode(d: &mut Decoder<'b>, _: &mut C) -> Result<Self, decode::Error> {
                Self::parse(d.str()?).map_err(decode::Error::message)
            }
        }

        impl $name {
            /// The maximum length, in characters.
            pub const LEN_MAX: usize = $max;

            /// Validates and copies an identifier.
            ///
            /// # Errors
            /// Fails if `text` is empty, is too long or has the wrong format.
            pub fn parse(text: &str) -> Result<Self, IdError> {
                let is_valid: fn(&str) -> bool = $is_valid;
                let length = text.chars().take($max + 1).count();
                if length == 0 || length > $max || !is_valid(text) {
                    return Err(IdError { kind: $kind, rule: $rule });
                }
                $(let text = &*$normalize(text);)?
                Ok($name(text.into() $(, <$cache>::default())?))
            }

            /// Returns the identifier as a string.
            pub fn as_str(&self) -> &str {
                &self.0
            }

            /// Returns the identifier's text without copying it.
            pub fn to_shared(&self) -> Arc<str> {
                Arc::clone(&self.0)
            }

            /// Returns a lower bound for range scans. It sorts before every valid identifier.
            pub fn below_all() -> Self {
                $name(Arc::default() $(, <$cache>::default())?)
            }

            /// Returns an upper bound for range scans. It sorts after every valid ASCII identifier.
            pub fn above_all() -> Self {
                $name(char::MAX.to_string().into() $(, <$cache>::default())?)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }

        /// Allows a map with this key type to be searched with a `&str`.
        impl std::borrow::Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }
    };
}

id! {
    /// Identifies an organization (a tenant).
    OrganizationId, "organization_id", 64, "1 to 64 characters from [A-Za-z0-9._-], not starting with a dot", is_name
}
id! {
    /// Identifies an agent within its organization.
    AgentId, "agent_id", 64, "1 to 64 characters from [A-Za-z0-9._-], not starting with a dot", is_name
}
id! {
    /// Identifies a guard (a set of limits and policy rules) within its organization.
    GuardId, "guard_id", 64, "1 to 64 characters from [A-Za-z0-9._-], not starting with a dot", is_name
}
id! {
    /// Identifies a session. The cluster generates it.
    SessionId, "session_id", 64, "1 to 64 characters from [A-Za-z0-9._:-]", |text| {
        text.bytes().all(|byte| is_name_byte(byte) || byte == b':')
    }
}
id! {
    /// An idempotency key, which a client supplies so that the cluster can recognize a retry.
    RequestId, "request_id", 64, "1 to 64 visible ASCII characters", is_visible
}
id! {
    /// Identifies one attempt of a client to execute a call. The client repeats it on its own
    /// retries, so the cluster can tell them from those of another process.
    AttemptToken, "attempt", 64, "1 to 64 visible ASCII characters", is_visible
}

impl RequestId {
    /// The prefix of a *timed ID*, which a client generates for a call. It is followed by 32
    /// hexadecimal digits, of which the first 12 are the Unix time in milliseconds. The time lets a
    /// session reject old IDs without remembering them.
    pub const TIMED_PREFIX: &str = "call_t_";
    /// The prefix of a *reusable ID*, which the LLM proxy derives from a provider's ID for a tool
    /// call. Providers repeat those IDs, so it only connects a call with its report.
    pub const REUSABLE_PREFIX: &str = "proxy:";

    /// Returns the time in a [timed ID](Self::TIMED_PREFIX), or `None` for any other ID.
    pub fn time(&self) -> Option<Timestamp> {
        let digits = self.as_str().strip_prefix(Self::TIMED_PREFIX)?;
        if digits.len() != 32 || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        let millis = u64::from_str_radix(digits.get(..12)?, 16).ok()?;
        millis.checked_mul(1_000_000).map(Timestamp::from_nanos)
    }
}

impl AttemptToken {
    /// The prefix of the tokens of a *relay*: a hook or proxy that sees a tool's result, but possibly
    /// in another process than the one that requested the verdict.
    pub const RELAY_PREFIX: &str = "relay:";

    /// Returns whether a report with this token comes from a client that saw the end of the call
    /// that was allowed with the token `allowed`. A restarted agent can only guess the outcome.
    pub fn knows_outcome(&self, allowed: Option<&Self>) -> bool {
        let is_relay = |token: &Self| token.as_str().starts_with(Self::RELAY_PREFIX);
        allowed == Some(self) || (is_relay(self) && allowed.is_none_or(is_relay))
    }
}

id! {
    /// A name that an agent chooses for one of its runs. Registering with the same key returns the
    /// same session.
    SessionKey, "session_key", 128, "1 to 128 visible ASCII characters", is_visible
}
id! {
    /// Identifies an API key or another credential of a caller that has no client certificate.
    CredentialId, "key_id", 32, "1 to 32 ASCII letters or digits", |text| {
        text.bytes().all(|b| b.is_ascii_alphanumeric())
    }
}
id! {
    /// Identifies an approval request. The cluster generates it.
    ApprovalId, "approval_id", 64, "1 to 64 characters from [A-Za-z0-9._-], not starting with a dot", is_name
}
id! {
    /// The name of a tool, as spelled by the agent.
    ToolName, "tool_name", 128, "1 to 128 characters without control characters", |text| {
        !text.chars().any(char::is_control)
    }, SpellingCache
}
id! {
    /// The name of a budget.
    BudgetName, "budget", 64, "1 to 64 characters from [A-Za-z0-9._-], not starting with a dot", is_name
}
id! {
    /// A team, a user or the value of a tag. An email address is valid, and is converted to lowercase.
    AttributeValue, "value", 128, "1 to 128 visible ASCII characters other than `/`, `,`, `=` and `*`", |text| {
        is_visible(text) && !text.contains(['/', ',', '=', '*'])
    }; AttributeValue::normalize
}
id! {
    /// Identifies a signing key.
    KeyId, "key_id", 64, "1 to 64 characters from [A-Za-z0-9._-], not starting with a dot", is_name
}

id! {
    /// Identifies a policy rule within its guard.
    RuleId, "rule_id", 64, "1 to 64 characters from [A-Za-z0-9._-], not starting with a dot", is_name
}

id! {
    /// A user-defined name for a label, a tool type or an operation.
    Keyword, "name", 32, "1 to 32 characters from [A-Za-z0-9._-], not starting with a dot", is_name
}

impl AttributeValue {
    /// Converts an email address to lowercase, because identity providers ignore its case.
    pub fn normalize(text: &str) -> std::borrow::Cow<'_, str> {
        match text.contains('@') {
            true => text.to_ascii_lowercase().into(),
            false => text.into(),
        }
    }
}

impl ToolName {
    /// The prefix of the name under which a model call is stored and displayed. The API layer
    /// rejects tool calls whose names have this prefix.
    pub const MODEL_CALL_PREFIX: &str = "(model) ";

    /// Returns the name that takes the place of a tool name in a call to `model`. No tool pattern
    /// matches it. A long model name is truncated.
    pub fn for_model_call(model: &str) -> ToolName {
        let name = Self::MODEL_CALL_PREFIX.chars().chain(model.chars());
        let name: String = name.filter(|c| !c.is_control()).take(Self::LEN_MAX).collect();
        ToolName(name.into(), SpellingCache::default())
    }

    /// Returns whether this is the name of a model call.
    pub fn is_model_call(&self) -> bool {
        self.0.starts_with(Self::MODEL_CALL_PREFIX)
    }
}

impl Keyword {
    /// The label under which a full [`Labels`](crate::Labels) set counts additional labels.
    pub const OVERFLOW: &str = "overflow";

    /// Returns the [`OVERFLOW`](Self::OVERFLOW) label.
    pub fn overflow() -> Keyword {
        Keyword(Self::OVERFLOW.into())
    }
}

impl RuleId {
    /// The reserved ID that is reported if a rule cannot be evaluated (`policy:error`).
    pub const ERROR: &str = "error";

    /// Returns the [`ERROR`](Self::ERROR) ID.
    pub fn error() -> RuleId {
        RuleId(Self::ERROR.into())
    }
}

fn is_visible(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_graphic())
}

fn is_name(text: &str) -> bool {
    !text.starts_with('.') && text.bytes().all(is_name_byte)
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-')
}
