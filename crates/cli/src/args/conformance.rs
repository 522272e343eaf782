//! Arguments of `conformance`.

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum Conformance {
    /// Run a file of test vectors.
    #[command(after_help = examples!["haltgate conformance run vectors.json"])]
    Run {
        /// Vectors in the JSON format of the SP/1.0 protocol or as JSON Lines, optionally
        /// compressed with gzip.
        file: PathBuf,
    },
}
