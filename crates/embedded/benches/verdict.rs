//! Measures the time of one verdict, and fails if the median exceeds the target of 50 µs.
//!
//! A verdict includes parsing, rule evaluation, the state machine and the hashing of its audit
//! entry. Signing is excluded: it happens in batches, which affect the mean but not the median.

use std::error::Error;
use std::time::{Duration, Instant};

use haltgate_embedded::{Builder, Haltgate, Registration, proto};

const CALLS: u64 = 20_000;
const TARGET: Duration = Duration::from_micros(50);
const RULES: &str = r#"
tools = [{ tool = "shell", inspect = [{ path = ["command"], as = "shell" }] }]
rules = [{ id = "delete-root", effect = "deny", signals = ["shell.delete_root"] }]
"#;

fn main() -> Result<(), Box<dyn Error>> {
    let budget = "1000000".parse()?;
    let builder = || Haltgate::builder().budget(budget).allowed_tools(["shell"]);
    let directory = tempfile::tempdir()?;
    let median = measure("budget and allowed tools", builder())?;
    measure("with shell inspection", builder().guard_toml(RULES))?;
    measure(
        "with an audit file",
        builder().audit_file(directory.path().join("audit.jsonl")),
    )?;
    if median > TARGET {
        return Err(format!("the median of {median:.1?} exceeds the target of {TARGET:?}").into());
    }
    Ok(())
}

/// Prints the times of allowed calls in one session, and returns their median.
fn measure(name: &str, builder: Builder) -> Result<Duration, Box<dyn Error>> {
    let haltgate = builder.build()?;
    let session_id = haltgate.register(&Registration::default())?;
    let mut times = Vec::new();
    for number in 1..=CALLS {
        let request = proto::PreExecRequest {
            session_id: session_id.clone(),
            request_id: format!("call-{number}"),
            tool_name: "shell".to_owned(),
            params_json: format!(r#"{{"command":"cat report-{number}.txt"}}"#).into_bytes(),
            estimated_cost_nanos: Some(1_000),
            ..proto::PreExecRequest::default()
        };
        let started = Instant::now();
        let response = haltgate.pre_exec(&request)?;
        times.push(started.elapsed());
        if response.verdict() != proto::Verdict::Allow {
            return Err(format!("call {number} was not allowed: {}", response.reason).into());
        }
        haltgate.post_exec(&proto::PostExecNotification {
            session_id: session_id.clone(),
            call_number: response.call_number,
            success: true,
            ..proto::PostExecNotification::default()
        })?;
    }
    times.sort();
    let percentile = |percent: usize| {
        times
            .get(times.len() * percent / 100)
            .copied()
            .unwrap_or_default()
    };
    let (median, p90) = (percentile(50), percentile(90));
    println!("{name:26} median {median:.1?}, 90th percentile {p90:.1?}");
    Ok(median)
}
