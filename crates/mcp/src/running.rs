//! Reports the outcome of a call that has been allowed.

use haltgate_client::AllowedCall;
use haltgate_decision::Digest;
use tokio_util::task::TaskTracker;

/// A call that has been allowed. If it is dropped, the call is reported as aborted.
pub struct Running {
    pub call: AllowedCall,
    pub has_asked_for_input: bool,
    reports: TaskTracker,
    has_started: bool,
}

impl Running {
    pub fn new(call: AllowedCall, reports: TaskTracker) -> Self {
        Self {
            call,
            has_asked_for_input: false,
            reports,
            has_started: false,
        }
    }

    pub fn start(&mut self) {
        self.has_started = true;
        self.call.start();
    }

    /// Starts to report the outcome. The future returns whether the report was accepted.
    pub fn finish(
        &mut self,
        error: Option<String>,
        hash: Option<Digest>,
    ) -> impl Future<Output = bool> + use<> {
        self.has_started = false;
        let delivery = self.reports.spawn(self.call.finish(error, hash));
        async { delivery.await.unwrap_or(false) }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // `AllowedCall` would send this report too, but the proxy could exit before it arrives.
        if self.has_started {
            self.reports.spawn(self.call.abort());
        }
    }
}
