//! Usage totals: cost, tokens and verdicts by period, agent, model and tool.
//!
//! A verdict or a charge changes only one small row, the [`UsageTotals`] of its agent, model and
//! tool in the current hour. When the hour has ended, these rows are added to two [`UsagePeriod`]
//! rows of the agent, one for the hour and one for the day, and are then deleted. The usage in a
//! period is therefore the sum of its `UsagePeriod` rows and the current rows that belong to it.
//!
//! Agents choose their own names and those of their models and tools, so each day has a limit on
//! all three. Usage beyond a limit is counted under the name [`OTHER`].
//!
//! An agent has separate rows for each combination of a team, a user and tags, so a call is counted
//! once and a report can group by any of them. Each combination uses up the daily quota of only one
//! attribute, its most varied one. If that quota is exhausted, only that value becomes [`OTHER`].
//! A tag with a million values therefore leaves the totals of the other attributes exact.
//!
//! Updating the large row of a period directly would encode it again for every call. The key of a
//! current row omits the hour, so keys are reused and scans skip few RocksDB tombstones.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use haltgate_decision::{
    Attribute, Attribution, Digest, DurationNs, NanoUsd, OrganizationId, Period, Timestamp, ToolName,
};
use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};

/// The name that replaces names beyond a limit. It is not a valid agent ID.
pub const OTHER: &str = "(other)";
/// The number of agents of one organization that are counted separately on one day.
pub const AGENTS_MAX: u32 = 1_000;
/// The corresponding number of combinations for the team, the user and each tag.
pub const USAGE_COMBINATIONS_MAX: u32 = 5_000;
/// The number of attributes of one organization that have a quota on one day.
const QUOTAS_MAX: usize = 64;
/// The number of bits with which the variety of an attribute's values is estimated.
const VARIETY_BITS: usize = 1_024;
/// The number of models and tools of one agent that are counted separately on one day.
pub const NAMES_MAX: usize = 32;
/// How many of these names may be tools without a model. The rest are kept for models, which cause
/// most of the cost.
const TOOLS_MAX: usize = 24;
/// The length at which a name is cut off, so that a row stays below about 10 kB.
const LABEL_BYTES_MAX: usize = 128;
const SECONDS_PER_DAY: u64 = 86_400;

haltgate_decision::string_enum! {
    /// The length of a period for which usage is stored. Periods are aligned to UTC.
    pub enum Interval {
        /// One hour.
        0 Hour "hour",
        /// One day.
        1 Day "day",
    }
}

haltgate_decision::stored! {
    /// The agent that usage is counted for.
    #[derive(PartialOrd, Ord, Hash)]
    pub struct UsageOwner {
        /// The agent's organization.
        0 organization: OrganizationId,
        /// The agent's ID. It is empty for adjustments.
        1 agent: Label,
        /// The text form of the team, the user and the tags for which usage is kept.
        2 attribution: Option<Box<str>>,
    }

    /// The model or tool that usage is counted for. Both are empty for an adjustment.
    #[derive(PartialOrd, Ord, Hash, Default)]
    pub struct UsageName {
        /// The model. It is empty for a tool call that names none.
        0 model: Label,
        /// The tool. It is empty for a model call.
        1 tool: Label,
    }

    /// Sums of cost, tokens and verdicts. They saturate instead of overflowing.
    ///
    /// As a row, this is the usage of one agent and name in the hour of `last_activity`.
    #[derive(Copy, Default)]
    pub struct UsageTotals {
        /// The charges minus the refunds of late reports.
        0 cost: NanoUsd,
        /// The sum of the adjustments to balances, which is not part of `cost`.
        1 adjusted: NanoUsd,
        /// The reported input tokens, including cached ones.
        2 input_tokens: u64,
        /// The reported output tokens.
        3 output_tokens: u64,
        /// The number of ALLOW verdicts.
        4 allowed: u64,
        /// The number of DENY verdicts.
        5 denied: u64,
        /// The number of HITL verdicts.
        6 approval_requests: u64,
        /// The time of the last verdict or charge.
        7 last_activity: Timestamp,
        /// The part of `cost` that comes from charged holds and from estimated usage.
        8 estimated: NanoUsd,
        /// The part of `cost` that was charged at the fallback price.
        9 fallback: NanoUsd,
    }

    /// The usage of one agent in the completed hours of one period.
    #[derive(Default)]
    pub struct UsagePeriod {
        /// The totals for each name. The row of a day lists a name from its first use, because the
        /// limit on names applies to this list.
        0 entries: Vec<(UsageName, UsageTotals)>,
    }

    /// The number of agents of an organization that have their own usage rows on one day.
    #[derive(Default)]
    pub struct UsageAgents {
        /// The start of the last day on which the organization had any usage.
        0 day: Timestamp,
        /// The use of each attribute's quota on that day.
        1 quotas: BTreeMap<Attribute, UsageQuota>,
    }

    /// The use of one attribute's daily quota.
    #[derive(Copy, Default)]
    pub struct UsageQuota {
        /// The number of combinations.
        0 used: u32,
        /// A bitmap in which each value of the attribute sets the bit that its hash selects.
        1 values: [u64; VARIETY_BITS / 64],
    }
}

/// The name of an agent, a model or a tool in a usage row. It may be empty, and is cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Label(Arc<str>);

impl Interval {
    /// Returns the start of the period that contains `time`.
    pub fn start(self, time: Timestamp) -> Timestamp {
        self.period().bounds(time, 0).0
    }

    /// Returns the end of the period that contains `time`, which is the start of the next one.
    pub fn end(self, time: Timestamp) -> Timestamp {
        self.period().bounds(time, 0).1.unwrap_or(Timestamp::MAX)
    }

    /// Returns the time at which the rows of the period that contains `time` are deleted.
    pub fn expiry(self, time: Timestamp) -> Timestamp {
        self.end(time).plus(self.retention())
    }

    /// Returns the start of the oldest period that has not expired at `now`.
    pub fn oldest(self, now: Timestamp) -> Timestamp {
        let oldest = now.nanos().saturating_sub(self.retention().nanos());
        self.start(Timestamp::from_nanos(oldest))
    }

    const fn retention(self) -> DurationNs {
        match self {
            Self::Hour => DurationNs::from_secs(14 * SECONDS_PER_DAY),
            Self::Day => DurationNs::from_secs(400 * SECONDS_PER_DAY),
        }
    }

    const fn period(self) -> Period {
        match self {
            Self::Hour => Period::Hour,
            Self::Day => Period::Day,
        }
    }
}

impl UsageOwner {
    /// Returns the team, the user and the tags.
    pub fn attribution(&self) -> Attribution {
        self.attribution
            .as_ref()
            .and_then(|text| text.parse().ok())
            .unwrap_or_default()
    }

    /// Returns the upper bound for scanning the rows of exactly this owner.
    pub(crate) fn successor(&self) -> Self {
        let after = format!("{}\0", self.attribution.as_deref().unwrap_or_default());
        Self {
            attribution: Some(after.into()),
            ..self.clone()
        }
    }

    /// Returns the bounds for scanning the rows of one agent, of one organization, or of all
    /// organizations. The upper bound is excluded.
    pub(crate) fn range(organization: Option<&OrganizationId>, agent: Option<&Label>) -> (Self, Self) {
        let first = Self {
            organization: organization.cloned().unwrap_or_else(OrganizationId::below_all),
            agent: agent.cloned().unwrap_or_default(),
            attribution: None,
        };
        // No name lies between a name and the same name followed by a zero byte.
        let after = agent.map_or_else(|| char::MAX.to_string(), |agent| format!("{agent}\0"));
        let until = Self {
            organization: organization.cloned().unwrap_or_else(OrganizationId::above_all),
            agent: Label::new(&after),
            attribution: None,
        };
        (first, until)
    }
}

impl UsageAgents {
    /// Returns a key that is greater for an attribute that has had more different values.
    pub(crate) fn variety(&self, attribute: &Attribute) -> (u32, u32) {
        let variety = |quota: &UsageQuota| {
            (
                quota.values.iter().map(|word| word.count_ones()).sum(),
                quota.used,
            )
        };
        self.quotas.get(attribute).map(variety).unwrap_or_default()
    }

    /// Records a value for [`variety`](Self::variety).
    pub(crate) fn observe(&mut self, attribute: &Attribute, value: &str) {
        let [high, low, ..] = *Digest::sha256(value.as_bytes()).as_bytes();
        let bit = usize::from(u16::from_be_bytes([high, low])) % VARIETY_BITS;
        if let Some(word) = self
            .quota(attribute)
            .and_then(|quota| quota.values.get_mut(bit / 64))
        {
            *word |= 1 << (bit % 64);
        }
    }

    /// Counts a new combination. Returns `false` if the attribute's quota is exhausted.
    pub(crate) fn try_use(&mut self, attribute: &Attribute) -> bool {
        let max = if *attribute == Attribute::Agent {
            AGENTS_MAX
        } else {
            USAGE_COMBINATIONS_MAX
        };
        let Some(quota) = self.quota(attribute).filter(|quota| quota.used < max) else {
            return false;
        };
        quota.used = quota.used.saturating_add(1);
        true
    }

    fn quota(&mut self, attribute: &Attribute) -> Option<&mut UsageQuota> {
        if self.quotas.len() >= QUOTAS_MAX && matches!(attribute, Attribute::Tag(_)) {
            return self.quotas.get_mut(attribute);
        }
        Some(self.quotas.entry(attribute.clone()).or_default())
    }
}

impl UsageName {
    /// Returns the name of a call. `model` is ignored for a model call, whose tool name contains
    /// the requested model. Its verdict and its cost then have the same name, even if the provider
    /// reports a more specific one.
    pub fn for_call(tool: &ToolName, model: Option<&str>) -> Self {
        let (model, tool) = match tool.as_str().strip_prefix(ToolName::MODEL_CALL_PREFIX) {
            Some(requested) => (requested, Label::default()),
            None => (model.unwrap_or_default(), Label::from_shared(tool.to_shared())),
        };
        Self {
            model: Label::new(model),
            tool,
        }
    }

    /// Returns the name that replaces this one if the limit on names has been reached.
    fn to_other(&self) -> Self {
        let replace = |label: &Label| Label::new(if label.is_empty() { "" } else { OTHER });
        Self {
            model: replace(&self.model),
            tool: replace(&self.tool),
        }
    }

    /// Returns whether this name counts toward [`NAMES_MAX`]. It does not if its model and its tool
    /// are each either empty or [`OTHER`].
    pub(crate) fn is_limited(&self) -> bool {
        [&self.model, &self.tool]
            .iter()
            .any(|label| !label.is_empty() && label.as_str() != OTHER)
    }
}

impl UsageTotals {
    /// Adds other totals to these.
    pub fn add(&mut self, other: &Self) {
        *self = Self {
            // A saturated sum has dropped charges, so a refund must not lower it.
            cost: match self.cost.max(other.cost) == NanoUsd::MAX {
                true => NanoUsd::MAX,
                false => self.cost.saturating_add(other.cost),
            },
            adjusted: self.adjusted.saturating_add(other.adjusted),
            estimated: self.estimated.saturating_add(other.estimated),
            fallback: self.fallback.saturating_add(other.fallback),
            input_tokens: self.input_tokens.saturating_add(other.input_tokens),
            output_tokens: self.output_tokens.saturating_add(other.output_tokens),
            allowed: self.allowed.saturating_add(other.allowed),
            denied: self.denied.saturating_add(other.denied),
            approval_requests: self.approval_requests.saturating_add(other.approval_requests),
            last_activity: self.last_activity.max(other.last_activity),
        };
    }

    /// Returns the number of calls that were allowed or denied.
    pub const fn calls(&self) -> u64 {
        self.allowed.saturating_add(self.denied)
    }
}

impl UsagePeriod {
    /// Returns whether the row has an entry for the name.
    pub(crate) fn lists(&self, name: &UsageName) -> bool {
        self.entries.iter().any(|(listed, _)| listed == name)
    }

    /// Returns `name` if the row lists it or is below its limits, and otherwise its replacement.
    pub(crate) fn limit(&self, name: UsageName) -> UsageName {
        let limited = || self.entries.iter().filter(|(listed, _)| listed.is_limited());
        let tools = limited().filter(|(listed, _)| listed.model.is_empty());
        let is_full = limited().count() >= NAMES_MAX || (name.model.is_empty() && tools.count() >= TOOLS_MAX);
        if is_full && !self.lists(&name) {
            return name.to_other();
        }
        name
    }

    /// Adds to the totals of a name, and creates its entry if necessary.
    pub(crate) fn add(&mut self, name: &UsageName, totals: &UsageTotals) {
        match self.entries.iter_mut().find(|(listed, _)| listed == name) {
            Some((_, sum)) => sum.add(totals),
            None => self.entries.push((name.clone(), *totals)),
        }
    }
}

impl Label {
    /// Creates a label from the first 128 bytes of `text`.
    pub fn new(text: &str) -> Self {
        if text.is_empty() {
            return Self::default();
        }
        let end = (0..=LABEL_BYTES_MAX.min(text.len())).rfind(|end| text.is_char_boundary(*end));
        Self(text.get(..end.unwrap_or(0)).unwrap_or_default().into())
    }

    /// Creates a label like [`new`](Self::new), but does not copy a text that is short enough.
    pub fn from_shared(text: Arc<str>) -> Self {
        match text.len() <= LABEL_BYTES_MAX {
            true => Self(text),
            false => Self::new(&text),
        }
    }

    /// Returns the text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether the text is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl<C> Encode<C> for Label {
    fn encode<W: encode::Write>(&self, e: &mut Encoder<W>, _: &mut C) -> Result<(), encode::Error<W::Error>> {
        e.str(&self.0)?.ok()
    }
}

impl<'b, C> Decode<'b, C> for Label {
    fn decode(d: &mut Decoder<'b>, _: &mut C) -> Result<Self, decode::Error> {
        d.str().map(Self::new)
    }
}
