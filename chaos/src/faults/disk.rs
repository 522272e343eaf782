//! Disk faults: a full disk, slow or failing syncs, power loss and corrupted files.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use rand::RngExt as _;

use super::{DURATION_MS, Injection, membership, process};
use crate::background_load::CallRecord;
use crate::simulated_hosts::clock_and_fsync_control::Control;
use crate::simulated_hosts::disk::files;
use crate::simulated_hosts::host::Host;
use crate::simulated_hosts::{call, run_command, wait_until};

/// Repeatedly takes all free space, including any that the node releases.
pub fn fill(ctx: &mut Injection<'_>) {
    let (disk, deadline) = (&ctx.host().disk, Instant::now() + ctx.millis(DURATION_MS));
    wait_until("a full disk", || disk.fill() && Instant::now() > deadline);
    disk.free_space();
}

/// Delays every sync of the target node by 50 to 900 ms.
pub fn slow_syncs(ctx: &mut Injection<'_>) {
    let controls = &ctx.host().controls;
    let before = controls.get(Control::AffectedSyncs);
    controls.set(Control::SyncDelayMs, ctx.rng.random_range(50..=900));
    ctx.sleep_then_wait_for("a slow sync", || controls.get(Control::AffectedSyncs) > before);
    controls.set(Control::SyncDelayMs, 0);
}

/// Makes syncs fail and checks that the node exits (invariant I6 in
/// `docs/internals/specification.md`). The node's unsynced writes are then discarded.
pub fn fail_syncs(ctx: &mut Injection<'_>) {
    let host = ctx.host();
    let before = host.controls.get(Control::AffectedSyncs);
    host.controls.set(Control::SyncFails, 1);
    let status = host.wait();
    assert!(
        host.controls.get(Control::AffectedSyncs) > before,
        "the node exited before it attempted a sync: {status}"
    );
    assert!(
        !status.success(),
        "the node exited successfully after a failed sync: {status}"
    );
    host.controls.set(Control::SyncFails, 0);
    host.disk.lose_power();
    host.start();
}

/// Cuts the power to the target node, which discards its unsynced writes, and restarts it.
pub fn lose_power(ctx: &mut Injection<'_>) {
    ctx.host().kill();
    ctx.host().disk.lose_power();
    ctx.host().start();
}

/// Cuts the power to all nodes. Each node has a 50% chance of slow syncs beforehand, which
/// increases the amount of unsynced data.
pub fn all_lose_power(ctx: &mut Injection<'_>) {
    let hosts = &ctx.testbed.hosts;
    for host in hosts {
        host.controls.set(Control::SyncDelayMs, ctx.choose(0, 100));
    }
    ctx.sleep(0..=400);
    process::sigkill_all(ctx);
    for host in hosts {
        host.controls.set(Control::SyncDelayMs, 0);
        host.disk.lose_power();
    }
    hosts.iter().for_each(Host::start);
}

/// Truncates a random file.
pub fn truncate_file(ctx: &mut Injection<'_>) {
    run_with_corrupted_file(ctx, |file, offset| {
        file.set_len(offset).expect("the file should be truncated")
    });
}

/// Flips one bit in a random file.
pub fn flip_bit(ctx: &mut Injection<'_>) {
    run_with_corrupted_file(ctx, |file, offset| {
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset)
            .expect("the byte should be readable");
        byte[0] ^= 1 << (offset % 8);
        file.write_all_at(&byte, offset)
            .expect("the byte should be writable");
    });
}

/// Restarts the target node with one corrupted file.
///
/// The node may refuse to start, exit later or serve requests, but it must not hang. Its responses
/// are checked against the audit chain, and the other nodes must remain available.
fn run_with_corrupted_file(ctx: &mut Injection<'_>, damage: fn(&File, u64)) {
    let host = ctx.host();
    let (data, intact_copy) = (host.disk.data(), host.disk.root.join("intact"));
    host.kill();
    run_command(&format!("cp -a {} {}", data.display(), intact_copy.display()));
    let mut candidates = files(&data);
    // Skip the file that reserves disk space and RocksDB's diagnostic files, because the node never
    // reads them.
    candidates.retain(|(path, bytes)| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        *bytes > 0 && name != "reserve" && !name.starts_with("LOG") && !name.starts_with("OPTIONS")
    });
    let (path, bytes) = &candidates[ctx.rng.random_range(0..candidates.len())];
    let offset = ctx.rng.random_range(0..*bytes);
    damage(
        &File::options()
            .read(true)
            .write(true)
            .open(path)
            .expect("the file should open for writing"),
        offset,
    );
    let started = host.try_start();
    let outcome = if started.is_ok() {
        "starts"
    } else {
        "does not start"
    };
    println!(
        "    corrupted {} at byte {offset} of {bytes}: the node {outcome}",
        path.display()
    );
    if let Err(error) = started {
        assert_ne!(error.kind(), ErrorKind::TimedOut, "{error}");
        // The node has not communicated with its peers, so it is safe to restore its data.
        host.wipe();
        std::fs::rename(&intact_copy, &data).expect("the data directory should be restored");
        return host.start();
    }
    let (session, client) = (ctx.testbed.register_session(), ctx.testbed.globex_agent(ctx.node));
    let deadline = Instant::now() + Duration::from_secs(3);
    for number in (1..=200).take_while(|_| Instant::now() < deadline) {
        let mut record = CallRecord::new(call(&session, number));
        ctx.testbed.runtime.block_on(record.send(&client));
        ctx.observations.calls.push(record);
    }
    // The node could detect the corruption at any later time, so replace its data.
    host.reap();
    std::fs::remove_dir_all(&intact_copy).expect("the intact copy should be removed");
    membership::restart_empty(ctx);
}
