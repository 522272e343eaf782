//! What the nodes take of their hosts, after each round of a run in which none of them ends.

use crate::cluster::memory_mib;
use crate::rig::Rig;
use crate::rig::disk::files;

/// Of the node that has most.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    memory_mib: u64,
    descriptors: u64,
    /// Without the archive of the chain, which is to grow.
    disk_mib: u64,
}

impl Sample {
    pub fn of(rig: &Rig) -> Self {
        let most = |of: &dyn Fn(usize) -> u64| rig.nodes().map(of).max().unwrap_or_default();
        let descriptors = |node: usize| {
            let open = std::fs::read_dir(format!("/proc/{}/fd", rig.hosts[node].pid()));
            open.expect("its descriptors").map(|_| 1).sum()
        };
        let disk = |node: usize| {
            let data = rig.hosts[node].disk.data();
            let grows =
                |path: &std::path::Path| path.starts_with(data.join("archive")) || path.ends_with("reserve");
            files(&data)
                .iter()
                .filter(|(path, _)| !grows(path))
                .map(|(_, bytes)| bytes)
                .sum::<u64>()
                >> 20
        };
        let sample = Self {
            memory_mib: most(&|node| memory_mib(rig.hosts[node].pid())),
            descriptors: most(&descriptors),
            disk_mib: most(&disk),
        };
        println!("           {sample:?}");
        sample
    }
}

/// A figure, and by how much it may rise from the run's middle third to its last.
type Figure = (&'static str, fn(&Sample) -> u64, u64);

const FIGURES: [Figure; 3] = [
    ("memory_mib", |sample| sample.memory_mib, 64),
    ("descriptors", |sample| sample.descriptors, 32),
    ("disk_mib", |sample| sample.disk_mib, 64),
];

/// Caches fill in the first third. After that, what a fault takes is given back: the least of a third is what stays.
/// Gives the figures of the thirds, for the ledger.
pub fn stays_flat(samples: &[Sample]) -> String {
    assert!(samples.len() >= 3, "a soak has three rounds at least");
    let third = |number: usize| &samples[samples.len() * number / 3..samples.len() * (number + 1) / 3];
    let flat = |(name, figure, rise): Figure| {
        let [first, middle, last] =
            [0, 1, 2].map(|number| third(number).iter().map(figure).min().unwrap_or_default());
        assert!(last <= middle + rise, "{name} rises: {first}, {middle}, {last}");
        format!(" {name}={first}/{middle}/{last}")
    };
    FIGURES.map(flat).concat()
}
