//! Lists the [open prompts](OpenPrompt) that a halt on the local node cannot stop.

use std::time::Duration;

use futures::future::join_all;
use haltgate_client::remote::Remote;
use haltgate_coding_agents::hook::OpenPrompt;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_terminal::output;

/// The time limit for reading a session. It is short, because the user is waiting for the halt's result.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the prompts whose sessions are halted or paused, or cannot be read.
pub async fn in_halted_sessions(local_node: &Remote) -> Vec<OpenPrompt> {
    let lookups = OpenPrompt::list().into_iter().map(|prompt| async move {
        let request = admin::SessionsGetRequest {
            session_id: prompt.session.clone(),
        };
        let response = local_node.pool.call(&request, LOOKUP_TIMEOUT).await;
        let session = response.ok().and_then(|response| response.session);
        session
            .is_none_or(|session| !session.halted_by.is_empty())
            .then_some(prompt)
    });
    join_all(lookups).await.into_iter().flatten().collect()
}

pub fn warn(prompts: &[OpenPrompt]) {
    if !prompts.is_empty() {
        output::warning("a halt cannot stop these calls, whose permission prompts may still be open:");
        for prompt in prompts {
            output::report(&format!("  {prompt}"));
        }
        output::hint("answer No in each prompt that is still open, or end the coding agent");
    }
}
