//! Helpers that several test modules use.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use haltgate_embedded::{Builder, Call, GuardedSession, Haltgate, Registration, ToolOutput};
use serde_json::{Value, json};

/// The time after which a test gives up. Nothing is expected to take this long.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub async fn start(builder: Builder) -> (Haltgate, GuardedSession) {
    let haltgate = builder.build().unwrap();
    let session = haltgate.guarded(&Registration::default()).await.unwrap();
    (haltgate, session)
}

pub fn call(number: u32, estimate: &str) -> Call {
    Call::new("pay", json!({ "n": number })).estimated(estimate.parse().unwrap())
}

/// Returns the parameters with which the tool ran, or the reason why it did not.
pub async fn run(session: &GuardedSession, call: Call) -> Result<Value, String> {
    let tool = |params| async { io::Result::Ok(ToolOutput::new(params)) };
    let result = session.run(call, tool).await;
    result.map_err(|error| error.reason().unwrap().to_owned())
}

/// A clock that moves only when the test advances it.
#[derive(Clone, Default)]
pub struct TestClock(Arc<AtomicU64>);

impl TestClock {
    pub fn builder(&self) -> Builder {
        let (start, seconds) = (SystemTime::now(), Arc::clone(&self.0));
        Haltgate::builder().clock(move || start + Duration::from_secs(seconds.load(Ordering::SeqCst)))
    }

    pub fn advance(&self, seconds: u64) {
        self.0.fetch_add(seconds, Ordering::SeqCst);
    }
}
