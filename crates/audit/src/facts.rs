//! What an entry was made from (docs/internals/specification.md 16.4): one table of numbers, one writer, one reader.
//!
//! The bytes are a version and CBOR maps from numbers to values. A map has only what differs from what its reader
//! assumes: a fact that is added leaves no byte where it is not set, and a plain verdict takes some forty.

mod display;

use decision::policy::Hits;
use decision::{Decision, Digest, Facts, Labels, Signals, Verdict, Keyword, decide};
pub use minicbor::bytes::ByteVec as Bytes;
use minicbor::data::Type;
use minicbor::{Decoder, Encode};

use crate::entry::{Entry, Kind};
use display::Shown as _;

/// The first byte.
const VERSION: u8 = 1;
/// CBOR: a map of a length that is not said begins, and ends.
const MAP: u8 = 0xbf;
const END: u8 = 0xff;
/// Set aside, so that one allocation is enough for most.
const BYTES_TYPICAL: usize = 128;

/// What a verdict was found on.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DecisionInputs<'f> {
    pub about: CallMetadata<'f>,
    /// By the guards that enforce.
    pub enforced: Facts<'f>,
    /// By all guards, where some only observe.
    pub observed: Option<Facts<'f>>,
}

/// What was known of a call besides what `decide` looks at.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CallMetadata<'f> {
    /// Digests of the guards on the path, outermost first. Empty where it has one: that is the entry's `policy_digest`.
    pub guards: Vec<Digest>,
    pub model: Option<&'f str>,
    pub estimated_tokens: Option<u64>,
    /// The version of the inspectors that found the signals; 0 where no guard looks at content.
    pub inspectors: u32,
    pub signals: Signals,
    /// The rules of each guard whose two halves hold, or that could not be judged.
    pub rules: Vec<Hits>,
    /// As the call was judged with them.
    pub labels: Labels,
    pub points: u32,
    pub level: u32,
    /// The first meter on the path that does not bear the call, and its figures.
    pub exceeded_meter: Option<&'f str>,
}

/// What a call used, as its settlement has it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Usage<'f> {
    pub basis: Option<CostSource>,
    /// Of a final report.
    pub success: Option<bool>,
    pub model: &'f str,
    pub tokens_in: u64,
    pub tokens_out: u64,
    pub duration_ms: u64,
    /// What the caller saw in the result.
    pub labels: Vec<Keyword>,
    pub tokens_cached: u64,
    /// What is booked to periods that ended while the call ran.
    pub closed_periods: Vec<String>,
}

decision::string_enum! {
    /// Where the amount of a settlement comes from.
    pub enum CostSource {
        /// The agent named it.
        0 Reported "reported",
        /// Tokens, by the guards' prices.
        1 Priced "priced",
        /// The hold: the cost is unknown, or the guard charges the hold at least.
        2 Held "held",
        /// Nobody reported in time.
        3 Expired "expired",
    }
}

decision::stored! {
    /// What an agent says of itself when it registers.
    #[derive(Default)]
    pub struct Software {
        0 agent_version: String,
        1 framework: String,
        2 runtime: String,
    }
}

/// Fields that are recorded as one map, as far as they differ from those that the reader assumes.
pub trait Map<'f>: Default {
    fn write(&self, assumed: &Self, to: &mut Vec<u8>);
    /// Lays a map over what is assumed; none where the bytes are no such map.
    fn read(self, from: &mut Decoder<'f>) -> Option<Self>;
    /// Names and values, for people.
    fn lines(&self, assumed: &Self) -> Vec<(String, String)>;

    /// As the facts of an entry that has this map alone.
    fn bytes(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(BYTES_TYPICAL);
        bytes.push(VERSION);
        self.write(&Self::default(), &mut bytes);
        bytes.into()
    }

    /// Reads them back.
    fn of(entry: &'f Entry) -> Option<Self> {
        let read = Self::default().read(&mut maps(entry)?)?;
        (**read.bytes() == *entry.facts()).then_some(read)
    }
}

/// Gives each field its number, in ascending order. They are hashed: a number once given is never used for anything
/// else. A field without a number does not compile.
macro_rules! maps {
    ($($type:ty { $($number:literal $field:ident,)* })*) => {$(
        impl<'f> Map<'f> for $type {
            fn write(&self, assumed: &Self, to: &mut Vec<u8>) {
                let Self { $($field,)* } = self;
                to.push(MAP);
                $(if *$field != assumed.$field {
                    put($number, $field, to);
                })*
                to.push(END);
            }

            fn read(mut self, from: &mut Decoder<'f>) -> Option<Self> {
                from.map().ok()?;
                while from.datatype().ok()? != Type::Break {
                    match from.u8().ok()? {
                        $($number => self.$field = from.decode().ok()?,)*
                        _ => return None,
                    }
                }
                from.set_position(from.position().saturating_add(1));
                Some(self)
            }

            fn lines(&self, assumed: &Self) -> Vec<(String, String)> {
                let mut lines = Vec::new();
                $(if self.$field != assumed.$field {
                    lines.push((stringify!($field).to_owned(), self.$field.shown()));
                })*
                lines
            }
        }
    )*};
}

maps! {
    CallMetadata<'f> {
        0 guards, 1 model, 2 estimated_tokens, 3 inspectors, 4 signals, 5 rules, 6 labels, 7 points, 8 level,
        16 exceeded_meter,
    }
    // What most calls have comes first: numbers below 24 take one byte.
    Facts<'f> {
        0 budget, 1 estimate, 2 max_repeat, 3 repeats, 4 same_tool, 5 last_error_signal, 6 error_amplification,
        8 mode, 9 hitl, 10 on_deny_rules, 11 draw, 12 budget_off, 13 halt, 14 pause, 15 status,
        16 malformed, 17 circuit_tripped, 18 nonce, 19 digest, 20 nonce_seen, 21 transition, 22 delegation_failed,
        23 tool_not_allowed, 24 policy_denied, 25 call_limit_exceeded, 26 params_missing, 27 ancestor_denied,
        28 ancestor_observed, 29 organization_exceeded, 30 timed_out, 31 rate_exceeded, 32 window_exceeded,
        33 total_calls_reached, 34 name_repeat_exceeded, 35 retry_storm, 36 loop_detected, 37 opaque, 38 policy_hitl,
        39 type_not_allowed, 40 operation_not_allowed,
        48 meter,
    }
    Usage<'f> {
        0 basis, 1 success, 2 model, 3 tokens_in, 4 tokens_out, 5 duration_ms, 6 tokens_cached, 7 closed_periods, 8 labels,
    }
    Software {
        0 agent_version, 1 framework, 2 runtime,
    }
}

fn put(number: u8, value: &impl Encode<()>, to: &mut Vec<u8>) {
    let mut encoder = minicbor::Encoder::new(to);
    let written = encoder.u8(number).and_then(|encoder| encoder.encode(value));
    #[expect(
        clippy::expect_used,
        reason = "it fails only where the writer does, and memory never does"
    )]
    written.expect("encoding into memory");
}

fn maps(entry: &Entry) -> Option<Decoder<'_>> {
    entry.facts().strip_prefix(&[VERSION]).map(Decoder::new)
}

/// What the entry's other fields say already.
fn assumed<'f>(nonce: Option<u64>, digest: Option<Digest>) -> Facts<'f> {
    Facts {
        nonce,
        digest,
        ..Facts::default()
    }
}

impl<'f> DecisionInputs<'f> {
    /// Where some guards only observe, those that enforce decide first; what they allow is looked at once more, and
    /// the answer names what would have stopped it.
    pub fn decide(&self) -> Decision {
        let strict = decide(&self.enforced);
        match &self.observed {
            Some(all) if strict.verdict == Verdict::Allow => decide(all),
            Some(_) | None => strict,
        }
    }

    /// As the facts of an entry with this nonce and this digest of arguments.
    pub fn bytes(&self, nonce: Option<u64>, digest: Option<Digest>) -> Bytes {
        let mut bytes = self.about.bytes();
        self.enforced.write(&assumed(nonce, digest), &mut bytes);
        if let Some(observed) = &self.observed {
            observed.write(&self.enforced, &mut bytes);
        }
        bytes
    }

    /// Reads them back. Facts have one spelling: whatever would be written otherwise is none.
    pub fn of(entry: &'f Entry) -> Option<Self> {
        let digest = Digest::from_slice(&entry.tool_params_hash);
        let mut from = maps(entry)?;
        let about = CallMetadata::default().read(&mut from)?;
        let enforced = assumed(entry.nonce, digest).read(&mut from)?;
        let observed = enforced.clone().read(&mut from);
        let read = Self {
            about,
            enforced,
            observed,
        };
        (**read.bytes(entry.nonce, digest) == *entry.facts()).then_some(read)
    }
}

/// The facts of an entry as names and values, for people; none where they cannot be read. A guard's body is not among
/// them.
pub fn lines(entry: &Entry) -> Option<Vec<(String, String)>> {
    Some(match entry.kind {
        _ if entry.facts.is_none() => Vec::new(),
        Kind::Verdict => {
            let grounds = DecisionInputs::of(entry)?;
            let assumed = assumed(entry.nonce, Digest::from_slice(&entry.tool_params_hash));
            let mut lines = grounds.about.lines(&CallMetadata::default());
            lines.extend(grounds.enforced.lines(&assumed));
            let observed = grounds
                .observed
                .iter()
                .flat_map(|all| all.lines(&grounds.enforced));
            lines.extend(observed.map(|(name, value)| (format!("observed_{name}"), value)));
            lines
        }
        Kind::Settlement | Kind::HoldExpired => Usage::of(entry)?.lines(&Usage::default()),
        Kind::SessionRegistered | Kind::SessionResumed => Software::of(entry)?.lines(&Software::default()),
        _ => Vec::new(),
    })
}

impl display::Shown for CostSource {
    fn shown(&self) -> String {
        self.to_string()
    }
}

#[cfg(test)]
mod tests;
