//! Value types that all Haltgate crates share: identifiers, digests, money, time and patterns.
//!
//! Each type validates its input when it is constructed, so code that receives a value does not
//! need to check it again. Money and time are integers, which keeps arithmetic identical on every
//! replica.

pub mod attribute;
pub mod calendar_period;
pub mod digest;
pub mod id;
mod mcp_name;
pub mod model_aliases;
pub mod money;
pub mod normalized_path;
mod spelling_cache;
pub mod time;
pub mod time_zone;
pub mod wildcard_pattern;
