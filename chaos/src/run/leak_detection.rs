//! Detects resource leaks by sampling the nodes' resource usage after each round of a soak test.

use crate::cluster::memory_mib;
use crate::simulated_hosts::Testbed;
use crate::simulated_hosts::disk::files;

/// The highest usage of each resource among the nodes.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    memory_mib: u64,
    descriptors: u64,
    /// Disk usage. It excludes the old audit log, which is expected to grow, and the file that
    /// reserves disk space.
    disk_mib: u64,
}

impl Sample {
    pub fn take(testbed: &Testbed) -> Self {
        let max_across_nodes =
            |measure: &dyn Fn(usize) -> u64| testbed.nodes().map(measure).max().unwrap_or_default();
        let descriptors = |node: usize| {
            let open = std::fs::read_dir(format!("/proc/{}/fd", testbed.hosts[node].pid()));
            open.expect("the process's descriptors should be listed")
                .map(|_| 1)
                .sum()
        };
        let disk = |node: usize| {
            let data = testbed.hosts[node].disk.data();
            let is_excluded = |path: &std::path::Path| {
                ["history", "archive"]
                    .iter()
                    .any(|name| path.starts_with(data.join(name)))
                    || path.ends_with("reserve")
            };
            files(&data)
                .iter()
                .filter(|(path, _)| !is_excluded(path))
                .map(|(_, bytes)| bytes)
                .sum::<u64>()
                >> 20
        };
        let sample = Self {
            memory_mib: max_across_nodes(&|node| memory_mib(testbed.hosts[node].pid())),
            descriptors: max_across_nodes(&descriptors),
            disk_mib: max_across_nodes(&disk),
        };
        println!("           {sample:?}");
        sample
    }
}

/// A measurement's name, a function that reads it from a sample, and the amount by which it may
/// grow between the middle third and the last third of a run.
type Measurement = (&'static str, fn(&Sample) -> u64, u64);

const MEASUREMENTS: [Measurement; 3] = [
    ("memory_mib", |sample| sample.memory_mib, 64),
    ("descriptors", |sample| sample.descriptors, 32),
    ("disk_mib", |sample| sample.disk_mib, 64),
];

/// Asserts that resource usage does not keep growing, and returns the measurements for the results
/// log.
///
/// Caches fill up during the first third of a run, so only the other two are compared. Each third
/// is represented by its minimum, which excludes resources that a fault uses temporarily.
pub fn assert_no_growth(samples: &[Sample]) -> String {
    assert!(samples.len() >= 3, "a soak test needs at least three rounds");
    let third = |number: usize| &samples[samples.len() * number / 3..samples.len() * (number + 1) / 3];
    let check = |(name, value, max_increase): Measurement| {
        let [first, middle, last] =
            [0, 1, 2].map(|number| third(number).iter().map(value).min().unwrap_or_default());
        assert!(
            last <= middle + max_increase,
            "{name} keeps growing: the minimum in each third of the run was {first}, {middle} and {last}"
        );
        format!(" {name}={first}/{middle}/{last}")
    };
    MEASUREMENTS.map(check).concat()
}
