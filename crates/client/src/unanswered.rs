//! The count of calls that received no verdict, from which the cluster computes its availability
//! (docs/reference/http.md#report-unanswered-calls).

use std::sync::atomic::{AtomicU32, Ordering};

use haltgate_protocol::RpcError;
use haltgate_protocol::rpc::{Rpc, UNANSWERED_CALLS_HEADER, UNANSWERED_CALLS_MAX};
use tonic::metadata::MetadataMap;
use tonic::{Response, Status};

/// The number of unanswered calls that no node has acknowledged yet.
#[derive(Debug, Default)]
pub(crate) struct UnansweredCalls(AtomicU32);

impl UnansweredCalls {
    /// Takes note of the error with which a request failed after all of its retries.
    pub fn record_failure(&self, rpc: Rpc, status: &Status) {
        if rpc.leads_to_verdict() && RpcError::from_status(status).code.lowers_availability() {
            self.add_one();
        }
    }

    pub fn add_one(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    pub fn is_empty(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }

    /// Moves a part of the count into a request, so that no concurrent request sends it too.
    pub fn attach(&self, metadata: &mut MetadataMap) -> SentCount<'_> {
        let all = self.0.swap(0, Ordering::Relaxed);
        let calls = all.min(UNANSWERED_CALLS_MAX);
        self.0.fetch_add(all - calls, Ordering::Relaxed);
        metadata.insert(UNANSWERED_CALLS_HEADER, calls.into());
        SentCount { source: self, calls }
    }
}

/// The count in one request. Unless the node acknowledges it, it is kept for a later request.
pub(crate) struct SentCount<'a> {
    source: &'a UnansweredCalls,
    calls: u32,
}

impl SentCount<'_> {
    pub fn finish<T>(&mut self, result: &Result<Response<T>, Status>) {
        let metadata = result.as_ref().map_or_else(Status::metadata, Response::metadata);
        if metadata.contains_key(UNANSWERED_CALLS_HEADER) {
            self.calls = 0;
        }
    }
}

impl Drop for SentCount<'_> {
    fn drop(&mut self) {
        self.source.0.fetch_add(self.calls, Ordering::Relaxed);
    }
}
