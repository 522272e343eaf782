//! Generates the tool calls of the benchmark.
//!
//! Each connection has its own seeded pseudorandom sequence. 95% of the calls go to healthy
//! sessions and must be allowed. The rest go to sessions in which they must be denied.
//!
//! Each call has a call number, which increases within its session, and a nonce, which a session
//! may use for only one allowed call.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

/// The number of sessions in the healthy pool.
const HEALTHY_SESSIONS: u64 = 10_000;
/// The number of sessions in each of the other pools.
const OTHER_SESSIONS: u64 = 100;
/// The call numbers up to this one are reserved for preparing the sessions.
const SETUP_CALLS: u64 = 10;

/// The call numbers reserved for each repetition of the benchmark. The server's limit on gaps
/// between call numbers allows four repetitions.
const CALLS_PER_REPEAT: u64 = 250_000;
const TOOLS: [&str; 8] = [
    "web_search",
    "read_file",
    "write_file",
    "http_get",
    "sql_query",
    "send_email",
    "run_python",
    "list_dir",
];

/// A group of sessions that are in the same state before the benchmark starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pool {
    /// Sessions whose calls are allowed. They receive 95% of the calls.
    Healthy,
    /// Sessions without remaining budget. They receive 2% of the calls.
    Exhausted,
    /// Sessions whose circuit breaker has tripped. They receive 2% of the calls.
    Tripped,
    /// Sessions whose calls reuse a nonce. They receive 1% of the calls.
    Replay,
}

impl Pool {
    /// All pools.
    pub const ALL: [Self; 4] = [Self::Healthy, Self::Exhausted, Self::Tripped, Self::Replay];

    /// Returns the number of sessions in the pool.
    pub const fn sessions(self) -> u64 {
        match self {
            Self::Healthy => HEALTHY_SESSIONS,
            Self::Exhausted | Self::Tripped | Self::Replay => OTHER_SESSIONS,
        }
    }
}

/// One tool call. Its estimated cost is always 0.001 USD.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// The pool of the calling session, which determines the expected verdict.
    pub pool: Pool,
    /// The index of the session within its pool.
    pub session: u64,
    /// The call number within the session.
    pub number: u64,
    /// The nonce, which is unique except in the replay pool.
    pub nonce: u64,
    /// The name of the tool.
    pub tool: &'static str,
    /// The parameters as canonical JSON.
    pub params: String,
}

/// The call counters of the sessions that all connections share.
#[derive(Debug)]
pub struct SharedCounters {
    /// One counter for each session in the exhausted, tripped and replay pools.
    by_pool: [[AtomicU64; 100]; 3],
    /// The counter of the session that receives all healthy calls in the contention benchmark.
    hot: AtomicU64,
}

impl Default for SharedCounters {
    fn default() -> Self {
        Self {
            by_pool: std::array::from_fn(|_| std::array::from_fn(|_| AtomicU64::new(0))),
            hot: AtomicU64::new(0),
        }
    }
}

/// The generator for one connection's calls.
#[derive(Debug, Clone)]
pub struct Calls {
    rng_state: u64,
    connection: u64,
    connections: u64,
    run_id: u64,
    /// The number of calls that this generator has produced.
    sequence: u64,
    first_call_number: u64,
    /// The number of calls made in each healthy session that this connection owns.
    owned_counters: BTreeMap<u64, u64>,
    /// Whether all healthy calls use the first session, to measure contention.
    hot: bool,
    shared: Arc<SharedCounters>,
}

impl Calls {
    /// Creates the generator for the zero-based `connection` out of `connections`. `repeat` numbers
    /// the repetition from 1. If `hot` is set, all healthy calls use one session.
    pub fn new(
        connection: u64,
        connections: u64,
        repeat: u64,
        hot: bool,
        shared: Arc<SharedCounters>,
    ) -> Self {
        // Seed the generator from the repetition and the connection, using SplitMix64's constants.
        let rng_state = repeat.wrapping_mul(0x9E37_79B9_7F4A_7C15)
            ^ connection.wrapping_add(1).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
        let seconds = since_epoch.unwrap_or_default().as_secs();
        Self {
            rng_state,
            connection,
            connections,
            // The run ID keeps nonces distinct from those of the previous run. It is never 0.
            run_id: (seconds.wrapping_mul(5).wrapping_add(repeat) & 0x7fff).max(1),
            sequence: 0,
            first_call_number: CALLS_PER_REPEAT.saturating_mul(repeat.saturating_sub(1)),
            owned_counters: BTreeMap::new(),
            hot,
            shared,
        }
    }

    /// Returns the next value of the SplitMix64 generator.
    fn next_random(&mut self) -> u64 {
        self.rng_state = self.rng_state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.rng_state;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    /// Generates the next call.
    pub fn next(&mut self) -> Call {
        let (session_random, call_random) = (self.next_random(), self.next_random());
        self.sequence = self.sequence.wrapping_add(1);
        let pool = match session_random % 100 {
            0..=94 => Pool::Healthy,
            95..=96 => Pool::Exhausted,
            97..=98 => Pool::Tripped,
            _ => Pool::Replay,
        };
        // The replay pool repeats a nonce that was used during setup. Other nonces combine the run,
        // the connection and a counter, which makes them unique.
        let nonce = match pool {
            Pool::Replay => 1,
            _ => self.run_id << 48 | self.connection << 36 | self.sequence,
        };
        // Choose a session. Each healthy session belongs to one connection, the one whose number is
        // the session's index modulo `connections`. All connections share the other sessions.
        let shared_session = (session_random >> 16) % OTHER_SESSIONS;
        let sessions_per_connection = (HEALTHY_SESSIONS / self.connections).max(1);
        let owned_session =
            ((session_random >> 16) % sessions_per_connection) * self.connections + self.connection;
        let (session, shared_counter) = match pool {
            Pool::Healthy if self.hot => (0, Some(&self.shared.hot)),
            Pool::Healthy => (owned_session % HEALTHY_SESSIONS, None),
            Pool::Exhausted => (shared_session, self.shared.counter(0, shared_session)),
            Pool::Tripped => (shared_session, self.shared.counter(1, shared_session)),
            Pool::Replay => (shared_session, self.shared.counter(2, shared_session)),
        };
        // Count the call in its session, to obtain the call number.
        let previous_calls = match shared_counter {
            Some(counter) => counter.fetch_add(1, Ordering::Relaxed),
            None => {
                let calls = self.owned_counters.entry(session).or_insert(0);
                *calls = calls.saturating_add(1);
                calls.saturating_sub(1)
            }
        };
        let tool = TOOLS.get(usize::try_from((call_random >> 32) % 8).unwrap_or_default());
        Call {
            pool,
            session,
            number: self
                .first_call_number
                .saturating_add(SETUP_CALLS + previous_calls + 1),
            nonce,
            tool: tool.copied().unwrap_or("web_search"),
            params: params(call_random, nonce),
        }
    }
}

impl SharedCounters {
    /// Returns a session's counter. `pool` is 0 for the exhausted pool, 1 for the tripped pool and
    /// 2 for the replay pool.
    fn counter(&self, pool: usize, session: u64) -> Option<&AtomicU64> {
        self.by_pool.get(pool)?.get(usize::try_from(session).ok()?)
    }
}

/// Builds the parameters of a call, which always have the same length and differ for each nonce.
fn params(random: u64, nonce: u64) -> String {
    let tenant = random % 10_000;
    let object = (nonce & 0xffff_ffff) ^ ((nonce >> 36) & 0xffff_ffff);
    format!(
        r#"{{"limit":50,"path":"/data/tenant-{tenant:04}/object-{object:08x}.json","query":"{nonce:016x}","source":"authorize-v1"}}"#
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{Calls, Pool, SharedCounters, params};

    #[test]
    fn parameters_are_111_bytes_and_canonical() {
        for (random, nonce) in [(0, 1), (9_999, u64::MAX), (12_345, 1 << 48 | 3 << 36 | 7)] {
            let text = params(random, nonce);
            assert_eq!(text.len(), 111, "{text}");
            let facts = haltgate_decision::params::inspect(text.as_bytes());
            assert_eq!(
                facts.digest,
                Some(haltgate_decision::Digest::sha256(text.as_bytes())),
                "{text}"
            );
        }
    }

    #[test]
    fn healthy_calls_are_95_percent_and_use_owned_sessions() {
        let mut calls = Calls::new(3, 64, 1, false, Arc::new(SharedCounters::default()));
        let mut healthy = 0;
        for _ in 0..10_000 {
            let call = calls.next();
            if call.pool == Pool::Healthy {
                healthy += 1;
                assert_eq!(call.session % 64, 3);
            }
            assert_ne!(call.nonce, 0);
        }
        assert!((9_400..9_600).contains(&healthy), "{healthy}");
    }
}
