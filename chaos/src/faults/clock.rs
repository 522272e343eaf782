//! One node's wall clock is wrong, while it runs. It jumps back at the end.

use std::time::{SystemTime, UNIX_EPOCH};

use super::Blow;
use crate::rig::preload::Lever;

pub fn jump_minutes(blow: &mut Blow<'_>) {
    wrong_by(blow, Lever::AheadMs, 120_000);
}

/// Either way no certificate holds by that clock.
pub fn jump_a_year(blow: &mut Blow<'_>) {
    wrong_by(blow, Lever::AheadMs, 366 * 86_400_000);
}

/// Fast enough to pass, within one fault, the bounds from which a clock counts as wrong.
pub fn drift(blow: &mut Blow<'_>) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a time");
    let now = now.as_millis().try_into().expect("a time");
    blow.host().levers.set(Lever::DriftSinceMs, now);
    wrong_by(blow, Lever::DriftPercent, 80);
}

fn wrong_by(blow: &mut Blow<'_>, lever: Lever, amount: i64) {
    let levers = &blow.host().levers;
    let before = levers.get(Lever::WrongTimes);
    levers.set(lever, blow.either(amount, -amount));
    blow.last_until("a look at the wrong clock", || {
        levers.get(Lever::WrongTimes) > before
    });
    levers.set(lever, 0);
}
