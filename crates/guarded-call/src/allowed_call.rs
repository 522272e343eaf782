//! A call that has been allowed, for callers that run the tool themselves.

use haltgate_decision::Digest;
use haltgate_protocol::proto::shackle::v1::Execution;
use tokio::sync::watch;

use crate::attempt::{Attempt, Denial};
use crate::backend::Stop;
use crate::outcome_report::{OutcomeReport, truncate};

/// The permission to run a tool once, from [`GuardedSession::authorize`](crate::GuardedSession::authorize).
///
/// If it is dropped before [`start`](Self::start), the call is reported as not started. If it is
/// dropped after that and before [`finish`](Self::finish), the call is reported as aborted.
#[derive(Debug)]
pub struct AllowedCall {
    /// Whether a rule depends on the call's success, so that the next call should wait for its report.
    pub await_report: bool,
    pub(crate) attempt: Attempt,
    pub(crate) report: OutcomeReport,
    pub(crate) stop: watch::Receiver<Option<Stop>>,
}

impl AllowedCall {
    /// Returns the JSON parameters that the tool must use instead, if an approver edited them.
    pub fn edited_params(&self) -> Option<&[u8]> {
        self.attempt.edited_params()
    }

    /// Asks whether the call may still start. Use this after waiting for anything since the verdict.
    pub async fn confirm(&self) -> Result<(), Denial> {
        let response = self
            .report
            .backend
            .pre_exec(self.attempt.request().clone())
            .await?;
        self.attempt.confirm(&response)
    }

    /// Records that the tool is starting.
    pub fn start(&mut self) {
        self.report.start();
    }

    /// Reports that the tool did not run after all, so that the call costs nothing.
    pub fn withdraw(&mut self) {
        if let Some(report) = &mut self.report.report {
            report.set_execution(Execution::NotStarted);
            report.error_message.clear();
        }
        self.report.send();
    }

    /// Makes the report add a label to the session, whatever the outcome is.
    pub fn label(&mut self, label: &str) {
        if let Some(report) = &mut self.report.report {
            report.labels.push(label.to_owned());
        }
    }

    /// Completes with the reason when the session has been stopped since the verdict, even if the
    /// stop has already been lifted. It never completes if the session's watch task has ended.
    pub async fn stopped(&mut self) -> String {
        let changed = self.stop.changed().await.ok();
        match changed.and_then(|()| self.stop.borrow().clone()) {
            Some(stop) => stop.reason,
            None => std::future::pending().await,
        }
    }

    /// Starts to report the tool's error, if it failed, and the digest of its result. The returned
    /// future returns whether the report was accepted. Dropping it does not cancel the delivery.
    pub fn finish(
        &mut self,
        error: Option<String>,
        result_hash: Option<Digest>,
    ) -> impl Future<Output = bool> + use<> {
        if let Some(report) = &mut self.report.report {
            report.set_execution(Execution::Completed);
            report.success = error.is_none();
            report.error_message = truncate(error.unwrap_or_default());
            report.result_hash = result_hash
                .map(|hash| hash.as_bytes().to_vec())
                .unwrap_or_default();
        }
        self.deliver()
    }

    /// Starts to report that the tool was interrupted, so that its outcome is unknown. The returned
    /// future behaves like that of [`finish`](Self::finish).
    pub fn abort(&mut self) -> impl Future<Output = bool> + use<> {
        self.report.start();
        self.deliver()
    }

    fn deliver(&mut self) -> impl Future<Output = bool> + use<> {
        let delivery = self.report.send();
        async {
            match delivery {
                Some(delivery) => delivery.await.unwrap_or(false),
                None => false,
            }
        }
    }
}
