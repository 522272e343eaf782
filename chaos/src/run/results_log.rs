//! The file in which runs are noted, a line each: commit, scenario, seed, how many ran at a time, result, faults.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use super::plan::Scenario;
use crate::faults::FAULTS;

#[derive(Debug, Clone, Copy)]
pub struct Ledger<'p>(pub &'p Path);

impl Ledger<'_> {
    pub fn note(self, commit: &str, scenario: Scenario, seed: u64, beside: usize, result: &str) {
        let line = format!("{commit} {scenario} {seed} beside={beside} {result}\n");
        let file = File::options().create(true).append(true).open(self.0);
        file.and_then(|mut file| file.write_all(line.as_bytes()))
            .expect("the ledger");
    }

    /// The words of each run.
    fn runs(self) -> Vec<Vec<String>> {
        let text = std::fs::read_to_string(self.0).unwrap_or_default();
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        lines
            .map(|line| line.split(' ').map(str::to_owned).collect())
            .collect()
    }

    pub fn next_seed(self, scenario: Scenario) -> u64 {
        let own = self
            .runs()
            .into_iter()
            .filter(|words| words[1] == scenario.to_string());
        own.map(|words| words[2].parse().expect("a seed"))
            .max()
            .unwrap_or(0)
            + 1
    }

    /// Runs that failed count for nothing else.
    pub fn sum(self) -> String {
        let (held, failed): (Vec<_>, Vec<_>) = self.runs().into_iter().partition(|words| words[4] == "ok");
        let sum = |name: &str| -> u64 {
            let values = held
                .iter()
                .flatten()
                .filter_map(|word| word.strip_prefix(name)?.strip_prefix('='));
            values.map(|value| value.parse::<u64>().expect("a number")).sum()
        };
        let each: Vec<String> = FAULTS
            .iter()
            .map(|fault| format!("{}={}", fault.name, sum(fault.name)))
            .collect();
        format!(
            "{} runs held, {} failed; {} minutes, {} answers, {} faults:\n{}",
            held.len(),
            failed.len(),
            sum("seconds") / 60,
            sum("answers"),
            FAULTS.iter().map(|fault| sum(fault.name)).sum::<u64>(),
            each.join(" ")
        )
    }
}
