//! The text form of a benchmark's report.

use serde_json::Value;

/// Formats the main results of a run as text.
pub fn describe(report: &Value) -> String {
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
