use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

/// Sessions that may go on.
pub const HEALTHY: u64 = 10_000;
/// Sessions of each other pool.
pub const OTHERS: u64 = 100;
/// Call numbers that setting up may have used.
pub const PREPARED: u64 = 10;

/// Room for the call numbers of one repeat: the jump limit leaves four on one server.
const CALLS_OF_A_REPEAT: u64 = 250_000;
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

/// Which state a session is in before the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pool {
    Healthy,
    Exhausted,
    Tripped,
    Replay,
}

impl Pool {
    pub const ALL: [Self; 4] = [Self::Healthy, Self::Exhausted, Self::Tripped, Self::Replay];

    pub const fn sessions(self) -> u64 {
        match self {
            Self::Healthy => HEALTHY,
            Self::Exhausted | Self::Tripped | Self::Replay => OTHERS,
        }
    }
}

/// One call to be decided; its estimated cost is always 0.001 USD.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    pub pool: Pool,
    /// The session's number within its pool.
    pub session: u64,
    pub number: u64,
    pub nonce: u64,
    pub tool: &'static str,
    /// Canonical JSON.
    pub params: String,
}

/// Call numbers of the sessions that all connections share.
#[derive(Debug)]
pub struct Shared {
    next: [[AtomicU64; 100]; 3],
    hot: AtomicU64,
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            next: std::array::from_fn(|_| std::array::from_fn(|_| AtomicU64::new(0))),
            hot: AtomicU64::new(0),
        }
    }
}

/// One connection's calls, in the order that the workload fixes.
#[derive(Debug, Clone)]
pub struct Calls {
    state: u64,
    connection: u64,
    connections: u64,
    run_id: u64,
    sequence: u64,
    base: u64,
    /// Calls made in the healthy sessions that this connection owns.
    own: BTreeMap<u64, u64>,
    /// Every healthy call is of the first session.
    hot: bool,
    shared: Arc<Shared>,
}

impl Calls {
    pub fn new(connection: u64, connections: u64, repeat: u64, hot: bool, shared: Arc<Shared>) -> Self {
        let state = repeat.wrapping_mul(0x9E37_79B9_7F4A_7C15)
            ^ connection.wrapping_add(1).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        let seconds = since.unwrap_or_default().as_secs();
        Self {
            state,
            connection,
            connections,
            // Differs from the last run's on the same server, and is never 0.
            run_id: (seconds.wrapping_mul(5).wrapping_add(repeat) & 0x7fff).max(1),
            sequence: 0,
            base: CALLS_OF_A_REPEAT.saturating_mul(repeat.saturating_sub(1)),
            own: BTreeMap::new(),
            hot,
            shared,
        }
    }

    /// splitmix64.
    fn draw(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    /// The next call; there is always one.
    #[expect(clippy::should_implement_trait, reason = "an iterator may end")]
    pub fn next(&mut self) -> Call {
        let (x, y) = (self.draw(), self.draw());
        self.sequence = self.sequence.wrapping_add(1);
        let pool = match x % 100 {
            0..=94 => Pool::Healthy,
            95..=96 => Pool::Exhausted,
            97..=98 => Pool::Tripped,
            _ => Pool::Replay,
        };
        let nonce = match pool {
            Pool::Replay => 1,
            _ => self.run_id << 48 | self.connection << 36 | self.sequence,
        };
        let other = (x >> 16) % OTHERS;
        let stride = (HEALTHY / self.connections).max(1);
        let (session, shared) = match pool {
            Pool::Healthy if self.hot => (0, Some(&self.shared.hot)),
            Pool::Healthy => (
                (((x >> 16) % stride) * self.connections + self.connection) % HEALTHY,
                None,
            ),
            Pool::Exhausted => (other, self.shared.of(0, other)),
            Pool::Tripped => (other, self.shared.of(1, other)),
            Pool::Replay => (other, self.shared.of(2, other)),
        };
        let before = match shared {
            Some(counter) => counter.fetch_add(1, Ordering::Relaxed),
            None => {
                let calls = self.own.entry(session).or_insert(0);
                *calls = calls.saturating_add(1);
                calls.saturating_sub(1)
            }
        };
        let tool = usize::try_from((y >> 32) % 8).ok();
        Call {
            pool,
            session,
            number: self
                .base
                .saturating_add(PREPARED)
                .saturating_add(before)
                .saturating_add(1),
            nonce,
            tool: tool
                .and_then(|tool| TOOLS.get(tool))
                .copied()
                .unwrap_or("web_search"),
            params: params(y, nonce),
        }
    }
}

impl Shared {
    fn of(&self, pool: usize, session: u64) -> Option<&AtomicU64> {
        self.next.get(pool)?.get(usize::try_from(session).ok()?)
    }
}

fn params(y: u64, unique: u64) -> String {
    let object = (unique & 0xffff_ffff) ^ ((unique >> 36) & 0xffff_ffff);
    let mut text = String::with_capacity(112);
    // Writing into a string cannot fail.
    let _written = write!(
        text,
        "{{\"limit\":50,\"path\":\"/data/tenant-{:04}/object-{object:08x}.json\",\"query\":\"{unique:016x}\",\"source\":\"authorize-v1\"}}",
        y % 10_000
    );
    text
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{Calls, Pool, Shared, params};

    #[test]
    fn parameters_are_111_bytes_and_canonical() {
        for (y, unique) in [(0, 1), (9_999, u64::MAX), (12_345, 1 << 48 | 3 << 36 | 7)] {
            let text = params(y, unique);
            assert_eq!(text.len(), 111, "{text}");
            let facts = decision::params::inspect(text.as_bytes());
            assert_eq!(
                facts.digest,
                Some(decision::Digest::sha256(text.as_bytes())),
                "{text}"
            );
        }
    }

    #[test]
    fn the_pools_have_their_shares_and_sessions_one_caller() {
        let mut calls = Calls::new(3, 64, 1, false, Arc::new(Shared::default()));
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
