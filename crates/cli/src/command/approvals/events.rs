//! The stream of approval events, which continues after a login is refreshed.

use std::collections::{BTreeMap, VecDeque};

use futures::stream::{LocalBoxStream, try_unfold};
use haltgate_client::remote::Remote;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::ApprovalsWatchResponse as Event;
use haltgate_protocol::proto::shackle::v1::ApprovalStatus;
use haltgate_terminal::CliError;
use tonic::Streaming;

use super::{fetch, is_open};

/// The open requests, then one event without a request, and then each change.
pub type Events<'a> = LocalBoxStream<'a, Result<Event, CliError>>;

pub async fn subscribe(remote: &Remote) -> Result<Events<'_>, CliError> {
    let watch = Watch {
        stream: remote.subscribe(admin::ApprovalsWatchRequest {}).await?,
        open: BTreeMap::new(),
        missed: VecDeque::new(),
        has_initial_list: false,
    };
    Ok(Box::pin(try_unfold(watch, move |mut watch| async move {
        let event = watch.receive(remote).await?;
        Ok::<_, CliError>(event.map(|event| (event, watch)))
    })))
}

struct Watch {
    stream: Streaming<Event>,
    /// The requests that were reported as open, by ID. The cluster limits their number.
    open: BTreeMap<String, admin::Approval>,
    /// The changes that happened between two streams.
    missed: VecDeque<Event>,
    has_initial_list: bool,
}

impl Watch {
    async fn receive(&mut self, remote: &Remote) -> Result<Option<Event>, CliError> {
        let event = loop {
            if let Some(event) = self.missed.pop_front() {
                break event;
            }
            match self.stream.message().await {
                Ok(Some(event)) => break event,
                Ok(None) => return Ok(None),
                Err(status) if remote.can_resume(&status) => Box::pin(self.resume(remote)).await?,
                Err(status) => return Err(status.into()),
            }
        };
        match &event.approval {
            Some(approval) if is_open(approval) => {
                self.open.insert(approval.approval_id.clone(), approval.clone());
            }
            Some(approval) => {
                self.open.remove(&approval.approval_id);
            }
            None => self.has_initial_list = true,
        }
        Ok(Some(event))
    }

    /// Opens a new stream, and compares its initial list with what was already reported.
    async fn resume(&mut self, remote: &Remote) -> Result<(), CliError> {
        self.stream = remote.subscribe(admin::ApprovalsWatchRequest {}).await?;
        let mut unlisted = self.open.clone();
        while let Some(event) = self.stream.message().await? {
            let Some(approval) = &event.approval else {
                self.missed.extend((!self.has_initial_list).then_some(event));
                break;
            };
            let has_changed = match unlisted.remove(&approval.approval_id) {
                Some(known) => known.status != approval.status || known.info_digest != approval.info_digest,
                None => is_open(approval),
            };
            self.missed.extend(has_changed.then_some(event));
        }
        for (id, mut known) in unlisted {
            // The cluster may no longer know how the request ended.
            known.set_status(ApprovalStatus::Unspecified);
            self.missed.push_back(Event {
                approval: Some(fetch(remote, id, false).await.unwrap_or(known)),
                ..Event::default()
            });
        }
        Ok(())
    }
}
