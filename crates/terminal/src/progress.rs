//! Progress bars for commands that can take minutes.
//!
//! A bar is drawn on standard error, and only if that is a terminal. It is erased when it is
//! dropped, so drop it before printing anything else. Labels are constants, because they do not
//! pass through the escaping in [`crate::output`].

use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

/// How often a bar is redrawn while its position does not change.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// Returns a bar that counts audit entries up to `total`.
pub fn entries(label: &'static str, total: u64) -> ProgressBar {
    start(
        label,
        total,
        "{wide_bar} {human_pos}/{human_len} entries, {eta} left",
    )
}

/// Returns a bar that counts bytes up to `total`.
pub fn bytes(label: &'static str, total: u64) -> ProgressBar {
    start(label, total, "{wide_bar} {bytes}/{total_bytes}, {eta} left")
}

/// Returns a counter of bytes, for a transfer whose size is not known in advance.
pub fn transfer(label: &'static str) -> ProgressBar {
    start(label, 0, "{bytes} ({bytes_per_sec})")
}

/// Returns a bar that shows a percentage. Set its position with [`update`].
pub fn percentage(label: &'static str) -> ProgressBar {
    start(label, 1, "{wide_bar} {percent}%, {elapsed} elapsed")
}

/// Records that `done` of `total` steps are complete.
pub fn update(bar: &ProgressBar, done: u64, total: u64) {
    bar.set_length(total);
    bar.set_position(done);
}

fn start(label: &'static str, total: u64, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(&format!("{{spinner}} {{msg}} {template}"));
    let bar = ProgressBar::new(total)
        .with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
        .with_message(label)
        .with_finish(ProgressFinish::AndClear);
    if !bar.is_hidden() {
        // The thread that redraws the bar may not start before a short task has finished.
        bar.force_draw();
        bar.enable_steady_tick(REDRAW_INTERVAL);
    }
    bar
}
