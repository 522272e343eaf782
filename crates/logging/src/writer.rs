//! The bounded queue of log lines, and the thread that writes them to standard error.
//!
//! The `tracing-appender` crate has a similar queue, but it prints to standard output if the queue
//! is full at exit. That blocks if both streams share a pipe, and it corrupts the MCP protocol.

use std::io::{self, Write};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use crate::metrics::{UNWRITABLE, count_dropped};

/// The maximum number of queued lines. They take about 1 MiB if they have a typical length.
const QUEUED_LINES_MAX: usize = 4_096;
/// The longest time for which a blocked standard error delays a flush.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of lines that are queued or being written.
static PENDING: AtomicUsize = AtomicUsize::new(0);

static QUEUE: LazyLock<SyncSender<Vec<u8>>> = LazyLock::new(|| {
    let (sender, lines) = sync_channel::<Vec<u8>>(QUEUED_LINES_MAX);
    // If the thread cannot start, the queue is closed, and every line is counted as dropped.
    let _detached = thread::Builder::new()
        .name("log-writer".to_owned())
        .spawn(move || {
            for line in lines {
                if io::stderr().write_all(&line).is_err() {
                    count_dropped(UNWRITABLE);
                }
                PENDING.fetch_sub(1, Ordering::SeqCst);
            }
        });
    sender
});

/// Queues a line, or drops it if the queue is full.
pub fn enqueue(line: Vec<u8>) {
    PENDING.fetch_add(1, Ordering::SeqCst);
    if QUEUE.try_send(line).is_err() {
        PENDING.fetch_sub(1, Ordering::SeqCst);
        count_dropped(UNWRITABLE);
    }
}

/// Waits until the queued lines have been written, but for at most one second.
pub fn flush() {
    let start = Instant::now();
    while PENDING.load(Ordering::SeqCst) > 0 && start.elapsed() < FLUSH_TIMEOUT {
        thread::sleep(Duration::from_millis(1));
    }
}

/// The logger's output. The logger writes each line with one call.
pub struct QueueWriter;

impl Write for QueueWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        enqueue(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
