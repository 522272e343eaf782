//! Guards a scripted agent with the embedded library, which needs no server.
//!
//! Run it with `cargo run -p haltgate-embedded --example embedded`.

use std::error::Error;
use std::io;

use haltgate_embedded::{Call, Haltgate, Registration, ToolOutput};
use serde_json::json;

const GUARD: &str = r#"
max_repeat_calls = 2
tools = [{ tool = "shell", inspect = [{ path = ["command"], as = "shell" }] }]
rules = [{ id = "delete-root", effect = "deny", signals = ["shell.delete_root"] }]
"#;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    println!("{}", run_agent().await?.join("\n"));
    Ok(())
}

/// Makes the calls that a model might request, and returns the result of each one.
async fn run_agent() -> Result<Vec<String>, Box<dyn Error>> {
    let haltgate = Haltgate::builder()
        .guard_toml(GUARD)
        .budget("5.00".parse()?)
        .allowed_tools(["search", "shell"])
        .build()?;
    let session = haltgate.guarded(&Registration::default()).await?;

    let search = Call::new("search", json!({ "query": "raft" }));
    let calls = [
        Call::new("send_email", json!({ "to": "all@example.com" })),
        Call::new("shell", json!({ "command": "rm -rf /" })),
        Call::new("search", json!({ "query": "everything" })).estimated("9.00".parse()?),
        search.clone(),
        search.clone(),
        search,
    ];
    let mut results = Vec::new();
    for call in calls {
        // This tool only describes its call. It runs only after an ALLOW.
        let tool = |params| async move { io::Result::Ok(ToolOutput::new(format!("ran with {params}"))) };
        results.push(
            session
                .run(call, tool)
                .await
                .unwrap_or_else(|error| error.to_string()),
        );
    }
    Ok(results)
}

#[tokio::test]
async fn example_stops_an_unlisted_tool_a_dangerous_command_an_overspend_and_a_loop() {
    let expected = [
        "denied: escalation:tool_not_allowed",
        "denied: policy:delete-root",
        "denied: budget_overrun",
        r#"ran with {"query":"raft"}"#,
        r#"ran with {"query":"raft"}"#,
        "denied: max_repeat_exceeded",
    ];
    assert_eq!(run_agent().await.unwrap(), expected);
}
