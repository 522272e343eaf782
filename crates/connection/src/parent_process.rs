//! Detects the end of the program that started a private node or a private proxy.
//!
//! This watches a pipe, and also polls the parent's process ID, because forked workers can keep the
//! pipe open. Unlike `PR_SET_PDEATHSIG`, that is portable and independent of the parent's threads.

use std::io;
use std::time::Duration;

use rustix::process::{Signal, getppid};
use tokio::signal::unix::{SignalKind, signal};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns a future that completes when standard input closes or the parent process exits. From now
/// on, signals such as SIGINT and SIGTERM do not end this process, because the program may still
/// make calls while it handles them.
pub fn exited() -> io::Result<impl Future<Output = ()>> {
    // Tokio never removes a signal handler, even if the stream is dropped.
    for ignored in [Signal::INT, Signal::QUIT, Signal::HUP, Signal::TSTP, Signal::TERM] {
        drop(signal(SignalKind::from_raw(ignored.as_raw()))?);
    }
    // This is not a blocking task, because the runtime would wait for it when the process exits.
    let (reading, mut input_closed) = tokio::sync::oneshot::channel::<()>();
    std::thread::Builder::new().spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        drop(reading);
    })?;
    let parent = getppid();
    Ok(async move {
        while getppid() == parent
            && tokio::time::timeout(POLL_INTERVAL, &mut input_closed)
                .await
                .is_err()
        {}
    })
}
