//! Tells a page that something changed, never what: the page looks again.

use std::convert::Infallible;
use std::time::Duration;

use axum::extract::State;
use axum::response::sse::{Event, Sse};
use futures::stream::unfold;
use futures::{Stream, StreamExt as _};
use gateway::{Problem, RequestMeta, RpcClient};
use tokio::time::timeout;
use wire::proto::haltgate::admin::v1 as admin;

/// How often a page hears that it is still told. One that hears nothing for twice as long says that it is not live.
const BEAT: Duration = Duration::from_secs(2);

/// `ready`, where nothing is missed from here on; `approvals`, where one changed; `beat`. The end of the RPC's stream ends this
/// one, and the browser opens another.
pub async fn follow(
    State(cluster): State<RpcClient>,
    asked: RequestMeta,
) -> Result<Sse<impl Stream<Item = Result<Event, Infallible>>>, Problem> {
    let told = cluster.follow(&asked, admin::ApprovalsWatchRequest {}).await?;
    let events = unfold((told, false), async |(mut told, mut is_ready)| {
        loop {
            let name = match timeout(BEAT, told.next()).await {
                Err(_elapsed) => "beat",
                Ok(Some(Ok(change))) => match (change.approval, is_ready) {
                    (None, _) => {
                        is_ready = true;
                        "ready"
                    }
                    (Some(_), true) => "approvals",
                    // What was open already is on the page.
                    (Some(_), false) => continue,
                },
                Ok(Some(Err(_)) | None) => return None,
            };
            return Some((Ok(Event::default().event(name).data("-")), (told, is_ready)));
        }
    });
    Ok(Sse::new(events))
}
