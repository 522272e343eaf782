//! The results log, which has one line for each run.
//!
//! A line has space-separated fields. Fields 0 to 4 are the commit, the scenario, the seed, the
//! number of concurrent runs and the result (`ok` or `FAILED`). A passed run continues with its
//! measurements and fault counts. Lines that start with `#` are comments. For example:
//!
//! `1a2b3c4 mixed 7 parallel=1 ok nodes=3 seconds=21 responses=950 leader-kill=2`

use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use super::fault_schedule::Scenario;
use crate::faults::FAULTS;

/// The path of a results log.
#[derive(Debug, Clone, Copy)]
pub struct ResultsLog<'p>(pub &'p Path);

impl ResultsLog<'_> {
    /// Appends the result of a run.
    pub fn append(self, commit: &str, scenario: Scenario, seed: u64, parallel: usize, result: &str) {
        let line = format!("{commit} {scenario} {seed} parallel={parallel} {result}\n");
        let file = File::options().create(true).append(true).open(self.0);
        file.and_then(|mut file| file.write_all(line.as_bytes()))
            .expect("the results log should be writable");
    }

    /// Returns the space-separated fields of each run.
    fn runs(self) -> Vec<Vec<String>> {
        let text = std::fs::read_to_string(self.0).unwrap_or_default();
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        lines
            .map(|line| line.split(' ').map(str::to_owned).collect())
            .collect()
    }

    /// Returns the seed after the highest one that the log contains for a scenario.
    pub fn next_seed(self, scenario: Scenario) -> u64 {
        let matching = self
            .runs()
            .into_iter()
            .filter(|fields| fields[1] == scenario.to_string());
        matching
            .map(|fields| fields[2].parse().expect("the seed should be a number"))
            .max()
            .unwrap_or(0)
            + 1
    }

    /// Returns the totals of all runs. Failed runs contribute only to the number of failures.
    pub fn sum(self) -> String {
        let (passed, failed): (Vec<_>, Vec<_>) =
            self.runs().into_iter().partition(|fields| fields[4] == "ok");
        // Adds up the values of all `name=value` fields of the passed runs.
        let sum = |name: &str| -> u64 {
            let values = passed
                .iter()
                .flatten()
                .filter_map(|field| field.strip_prefix(name)?.strip_prefix('='));
            values
                .map(|value| value.parse::<u64>().expect("the value should be a number"))
                .sum()
        };
        let per_fault: Vec<String> = FAULTS
            .iter()
            .map(|fault| format!("{}={}", fault.name, sum(fault.name)))
            .collect();
        format!(
            "{} runs passed, {} failed; {} minutes, {} responses, {} faults:\n{}",
            passed.len(),
            failed.len(),
            sum("seconds") / 60,
            sum("responses"),
            FAULTS.iter().map(|fault| sum(fault.name)).sum::<u64>(),
            per_fault.join(" ")
        )
    }
}
