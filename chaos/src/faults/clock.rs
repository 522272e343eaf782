//! Faults that skew one node's wall clock while it runs. The clock jumps back when the fault ends.

use std::time::{SystemTime, UNIX_EPOCH};

use super::Injection;
use crate::simulated_hosts::clock_and_fsync_control::Control;

/// Moves the clock forward or back by two minutes.
pub fn jump_minutes(ctx: &mut Injection<'_>) {
    skew(ctx, Control::AheadMs, 120_000);
}

/// Moves the clock so far that, in either direction, no certificate appears valid to the node.
pub fn jump_a_year(ctx: &mut Injection<'_>) {
    skew(ctx, Control::AheadMs, 366 * 86_400_000);
}

/// Makes the clock drift fast enough to exceed the skew limit within the duration of one fault.
pub fn drift(ctx: &mut Injection<'_>) {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("the system time should be after the Unix epoch");
    let now = now
        .as_millis()
        .try_into()
        .expect("the time in milliseconds should fit in i64");
    ctx.host().controls.set(Control::DriftSinceMs, now);
    skew(ctx, Control::DriftPercent, 80);
}

/// Sets `control` to `amount` or `-amount`, waits until the node has read the skewed clock, and
/// then resets it.
fn skew(ctx: &mut Injection<'_>, control: Control, amount: i64) {
    let controls = &ctx.host().controls;
    let before = controls.get(Control::SkewedClockReads);
    controls.set(control, ctx.choose(amount, -amount));
    ctx.sleep_then_wait_for("the node to read its skewed clock", || {
        controls.get(Control::SkewedClockReads) > before
    });
    controls.set(control, 0);
}
