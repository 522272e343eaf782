//! `haltgate guard tools import`: drafts tool catalog entries from an MCP server's `tools/list`
//! response.

use std::path::Path;

use haltgate_mcp::catalog_draft::draft;
use haltgate_terminal::{input_file, output};

use crate::error::{CliError, file_error};

const DRAFT_HEADER: &str = "\
# Review this draft before use. It trusts the server's own annotations and guesses inspectors from
# parameter names. Add an `allowlist` to each inspector, and add `private` to `adds_labels` for
# tools that read confidential data.
";

pub fn run(path: &Path, prefix: &str) -> Result<(), CliError> {
    let text = input_file::read_text(path)?;
    let draft = draft(&text, prefix).map_err(file_error(path))?;
    output::outln!("{DRAFT_HEADER}\n{}", draft.trim_end());
    Ok(())
}
