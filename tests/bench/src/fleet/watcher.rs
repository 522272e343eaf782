//! The event stream of `sdk/python/haltgate/_transport/event_stream.py`, for one session.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::client::{random_part, shuffled};
use super::connection::{Cluster, Connection, Failure, Request, wait_for};
use super::event::{Kind, Log};

const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// The time to connect, and then to receive `ready`. It grows after failures, like the delay.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_RECONNECT_SECONDS: u32 = 4;
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

pub struct Watcher {
    pub cluster: Arc<Cluster>,
    pub session: String,
    /// Signals the agent to poll for events, which it does on its connection for requests.
    pub needs_poll: Arc<Notify>,
    pub log: Log,
}

/// The data of a `halt` or `abort` event.
#[derive(Deserialize)]
struct Stop {
    reason: String,
}

impl Watcher {
    /// Keeps a stream open until the process exits.
    pub async fn run(self) {
        let (mut delay_seconds, mut has_worked) = (0_u32, false);
        for node in shuffled(&self.cluster.nodes).into_iter().cycle() {
            let (started, timeout) = (SystemTime::now(), OPEN_TIMEOUT * delay_seconds.max(1));
            let Err(failure) = match self.open(node, timeout, has_worked).await {
                Ok(stream) => {
                    self.log.record(Kind::StreamOpened, started, "");
                    (delay_seconds, has_worked) = (0, true);
                    stream.read_until_failure().await
                }
                Err(failure) => {
                    self.needs_poll.notify_one();
                    Err(failure)
                }
            };
            self.log.record(Kind::StreamFailed, started, failure);
            delay_seconds = (delay_seconds * 2).clamp(1, MAX_RECONNECT_SECONDS);
            sleep(random_part(Duration::from_secs(delay_seconds.into()))).await;
        }
    }

    /// Opens a stream, and reads it up to its `ready` event.
    async fn open(&self, node: SocketAddr, timeout: Duration, has_worked: bool) -> Result<Stream, Failure> {
        let mut connection = self.cluster.connect(node, Instant::now() + timeout).await?;
        let ready = async move {
            let mut stream = Stream {
                body: connection
                    .send(&events_request("/v1/events", &self.session))
                    .await?,
                _connection: connection,
                buffer: String::new(),
                is_ready: false,
                log: self.log,
            };
            while !stream.is_ready {
                stream.read().await?;
            }
            Ok(stream)
        };
        let deadline = Instant::now() + if has_worked { timeout } else { OPEN_TIMEOUT };
        let mut ready = Box::pin(wait_for("the first event", deadline, ready));
        loop {
            tokio::select! {
                biased;
                result = &mut ready => return result,
                () = sleep(POLL_INTERVAL), if !has_worked => self.needs_poll.notify_one(),
            }
        }
    }
}

/// Returns the request that opens a stream or polls, depending on the path.
pub fn events_request(path: &str, session: &str) -> Request {
    Request::post(path.to_owned(), json!({ "sessions": [session] }).to_string())
}

/// A response with server-sent events. It keeps its connection open.
struct Stream {
    body: Incoming,
    _connection: Connection,
    buffer: String,
    is_ready: bool,
    log: Log,
}

impl Stream {
    async fn read_until_failure(mut self) -> Result<!, Failure> {
        loop {
            wait_for("a keep-alive comment", Instant::now() + IDLE_TIMEOUT, self.read()).await?;
        }
    }

    /// Waits for more data, and handles the events that it completes.
    async fn read(&mut self) -> Result<(), Failure> {
        let frame = self.body.frame().await.ok_or(Failure::StreamEnded)??;
        self.buffer
            .push_str(&String::from_utf8_lossy(&frame.into_data().unwrap_or_default()));
        while let Some((event, rest)) = self.buffer.split_once("\n\n") {
            let field = |name: &str| event.lines().find_map(|line| line.strip_prefix(name));
            match (field("event: "), field("data: ")) {
                (Some("ready"), _) => self.is_ready = true,
                (Some("halt" | "abort"), Some(data)) => {
                    let Stop { reason } = serde_json::from_str(data)?;
                    self.log.record(Kind::Halted, SystemTime::now(), reason);
                }
                _ => {}
            }
            self.buffer = rest.to_owned();
        }
        Ok(())
    }
}
