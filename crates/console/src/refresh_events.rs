//! The server-sent event stream that triggers page refreshes. Events carry no data; the page
//! fetches itself again.

use std::time::Duration;

use axum::response::sse::{Event, Sse};
use futures::stream::unfold;
use futures::{Stream, StreamExt as _};
use haltgate_http_api::Problem;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use tokio::time::timeout;

use crate::auth::PageContext;

/// The interval between heartbeat events. A page that misses two of them shows that it is
/// disconnected.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

/// Streams `ready` once the subscription is established, `approvals` when an approval request
/// changes, and `beat` when idle. The stream ends with the underlying RPC, and the browser then
/// reconnects.
pub async fn stream(ctx: PageContext) -> Result<Sse<impl Stream<Item = Result<Event, !>>>, Problem> {
    let changes = ctx.subscribe(admin::ApprovalsWatchRequest {}).await?;
    // The RPC first sends the requests that are already open, then one message without an approval
    // request as a marker, and then the changes. `is_ready` is set at the marker.
    let events = unfold((changes, false), async |(mut changes, mut is_ready)| {
        loop {
            let name = match timeout(HEARTBEAT_INTERVAL, changes.next()).await {
                Err(_elapsed) => "beat",
                Ok(Some(Ok(change))) => match (change.approval, is_ready) {
                    (None, _) => {
                        is_ready = true;
                        "ready"
                    }
                    (Some(_), true) => "approvals",
                    // The page already shows the requests that were open before `ready`.
                    (Some(_), false) => continue,
                },
                Ok(Some(Err(_)) | None) => return None,
            };
            return Some((Ok(Event::default().event(name).data("-")), (changes, is_ready)));
        }
    });
    Ok(Sse::new(events))
}
