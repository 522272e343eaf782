//! Disks are full, slow, fail, lose their power, and give back other bytes than they were given.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use rand::RngExt as _;

use super::{Blow, LASTS, members, process};
use crate::load::Asked;
use crate::rig::disk::files;
use crate::rig::host::Host;
use crate::rig::preload::Lever;
use crate::rig::{call, system, until_true};

/// Somebody else takes all that is free, and whatever the node gives back.
pub fn fill(blow: &mut Blow<'_>) {
    let (disk, ends) = (&blow.host().disk, Instant::now() + blow.millis(LASTS));
    until_true("a full disk", || disk.fill() && Instant::now() > ends);
    disk.make_room();
}

pub fn slow_syncs(blow: &mut Blow<'_>) {
    let levers = &blow.host().levers;
    let before = levers.get(Lever::WrongSyncs);
    levers.set(Lever::SyncDelayMs, blow.dice.random_range(50..=900));
    blow.last_until("a slow sync", || levers.get(Lever::WrongSyncs) > before);
    levers.set(Lever::SyncDelayMs, 0);
}

/// I6: the node ends. What it could not sync is not on its disk afterwards.
pub fn fail_syncs(blow: &mut Blow<'_>) {
    let host = blow.host();
    let before = host.levers.get(Lever::WrongSyncs);
    host.levers.set(Lever::SyncFails, 1);
    let status = host.wait();
    assert!(
        host.levers.get(Lever::WrongSyncs) > before,
        "it ended before any sync: {status}"
    );
    assert!(!status.success(), "a node whose sync failed: {status}");
    host.levers.set(Lever::SyncFails, 0);
    host.disk.lose_power();
    host.start();
}

pub fn lose_power(blow: &mut Blow<'_>) {
    blow.host().kill();
    blow.host().disk.lose_power();
    blow.host().start();
}

/// Half of the time while syncs are slow, so that much is written and not synced.
pub fn all_lose_power(blow: &mut Blow<'_>) {
    let hosts = &blow.rig.hosts;
    for host in hosts {
        host.levers.set(Lever::SyncDelayMs, blow.either(0, 100));
    }
    blow.last(0..=400);
    process::end_all(blow);
    for host in hosts {
        host.levers.set(Lever::SyncDelayMs, 0);
        host.disk.lose_power();
    }
    hosts.iter().for_each(Host::start);
}

/// A file loses its end.
pub fn tear(blow: &mut Blow<'_>) {
    run_on_damage(blow, |file, at| file.set_len(at).expect("a shorter file"));
}

pub fn flip(blow: &mut Blow<'_>) {
    run_on_damage(blow, |file, at| {
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).expect("a byte");
        byte[0] ^= 1 << (at % 8);
        file.write_all_at(&byte, at).expect("another byte");
    });
}

/// The node is started on a damaged copy of its data. It may refuse, end or serve, but not hang; whatever it answers is held
/// against the chain, and the others go on.
fn run_on_damage(blow: &mut Blow<'_>, damage: fn(&File, u64)) {
    let host = blow.host();
    let (data, sound) = (host.disk.data(), host.disk.root.join("sound"));
    host.kill();
    system(&format!("cp -a {} {}", data.display(), sound.display()));
    let mut read = files(&data);
    // Nobody reads the room that is kept back, nor RocksDB's own diary.
    read.retain(|(path, bytes)| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        *bytes > 0 && name != "reserve" && !name.starts_with("LOG") && !name.starts_with("OPTIONS")
    });
    let (path, bytes) = &read[blow.dice.random_range(0..read.len())];
    let at = blow.dice.random_range(0..*bytes);
    damage(
        &File::options().read(true).write(true).open(path).expect("a file"),
        at,
    );
    let started = host.try_start();
    let outcome = if started.is_ok() {
        "starts"
    } else {
        "does not start"
    };
    println!("    {}, byte {at} of {bytes}: it {outcome}", path.display());
    if let Err(refusal) = started {
        assert_ne!(refusal.kind(), ErrorKind::TimedOut, "{refusal}");
        // It has said nothing to anybody: its data may come back.
        host.wipe();
        std::fs::rename(&sound, &data).expect("its data");
        return host.start();
    }
    let (session, client) = (blow.rig.session(), blow.rig.guest(blow.node));
    let ends = Instant::now() + Duration::from_secs(3);
    for number in (1..=200).take_while(|_| Instant::now() < ends) {
        let mut asked = Asked::new(call(&session, number));
        blow.rig.runtime.block_on(asked.ask(&client));
        blow.notes.asked.push(asked);
    }
    // Damage may be found at any later time.
    host.reap();
    std::fs::remove_dir_all(&sound).expect("the copy");
    members::come_back_empty(blow);
}
