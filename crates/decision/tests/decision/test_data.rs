//! Reads test data from outside the crate. The tests of `inspect` include this file by its path.

use std::path::PathBuf;

/// Returns the cells of each Markdown table row that starts with a code span.
pub(crate) fn table_rows(page: &str) -> Vec<Vec<String>> {
    let cell = |text: &str| text.trim_matches([' ', '`']).replace("\\|", "|");
    page.lines()
        .filter(|line| line.starts_with("| `"))
        .map(|line| line.trim_matches('|').split(" | ").map(cell).collect())
        .collect()
}

/// Returns the directory of the external data sets.
pub(crate) fn data_dir() -> PathBuf {
    let default_dir = "../../../shared/conformance";
    #[expect(
        clippy::disallowed_methods,
        reason = "the test reads the location of its data from the environment"
    )]
    let data_dir = std::env::var("HALTGATE_CONFORMANCE").unwrap_or_else(|_| default_dir.to_owned());
    PathBuf::from(data_dir)
}
