//! `haltgate bench`: runs the benchmark and prints its report.

use haltgate_bench::cluster::{self, Options};
use serde_json::Value;

use crate::args::{Bench, Output, Preset};
use crate::error::CliError;

pub async fn run(args: Bench, output: Output) -> Result<(), CliError> {
    let options = Options {
        connections: args.connections,
        spread: args.spread,
        seconds: args.seconds,
        repeat: args.repeat,
        stream: args.stream,
        rate: args.rate,
        idle: args.idle,
        hot: args.hot,
        arguments: args.arguments,
        presets: match args.presets {
            true => vec![Preset::Content.name(), Preset::Flow.name()],
            false => Vec::new(),
        },
        echo: args.echo,
        cycle: args.cycle,
        restart: args.restart,
    };
    let report = Box::pin(cluster::run(&options)).await?;
    let text = describe_report(&report.fields);
    output.summary(report.fields, text);
    if !report.is_valid {
        let message = "the run is invalid: it had unexpected verdicts, errors or no completed calls";
        return Err(CliError::failure(message));
    }
    Ok(())
}

/// Formats the main results of a run as text.
fn describe_report(report: &Value) -> String {
    let field = |pointer: &str| report.pointer(pointer).filter(|value| !value.is_null());
    // Each line has a label, the JSON Pointer of its value and a unit.
    let lines = [
        ("Throughput", "/ops_s", "calls per second"),
        ("Median latency", "/p50_ms", "ms"),
        ("99th percentile latency", "/p99_ms", "ms"),
        ("Maximum latency", "/max_ms", "ms"),
        ("Allowed", "/allowed", "calls"),
        ("Denied", "/denied", "calls"),
        ("Rejected because of overload", "/refused", "calls"),
        ("Unexpected verdicts", "/mismatches", ""),
        ("Errors", "/errors", ""),
        ("First error", "/first_error", ""),
        (
            "CPU time of the leader",
            "/usage_per_verdict/leader_us",
            "µs per call",
        ),
        (
            "CPU time of all processes",
            "/usage_per_verdict/all_us",
            "µs per call",
        ),
        (
            "Disk writes of the leader",
            "/usage_per_verdict/leader_bytes",
            "bytes per call",
        ),
        ("Memory of the leader", "/leader_resident_kib", "KiB"),
        ("Time to serve after a restart", "/restart/serving_ms", "ms"),
        ("Time to catch up after a restart", "/restart/caught_up_ms", "ms"),
    ];
    let lines = lines.into_iter().filter_map(|(label, pointer, unit)| {
        let line = format!("{label:34}{} {unit}", field(pointer)?);
        Some(line.trim_end().to_owned())
    });
    Vec::from_iter(lines).join("\n")
}
