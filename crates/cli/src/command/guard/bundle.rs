//! `haltgate guard bundle`: updates several guards atomically, and signs them offline.

use std::path::Path;

use audit::Signer;
use client::request_id;
use decision::{hex, unhex};
use machine::command::PutBundle;
use serde_json::json;
use wire::proto::haltgate::admin::v1 as admin;

use super::files;
use crate::args::{Bundle, Output};
use crate::connection::Remote;
use crate::error::{CliError, file_error};
use crate::output;

pub async fn run(command: Bundle, output: Output) -> Result<(), CliError> {
    match command {
        Bundle::Put {
            remote,
            guards,
            justification,
            signature: signed,
        } => {
            let request = admin::GuardsPutBundleRequest {
                request_id: request_id(),
                guards: read(guards)?,
                justification,
                signature: signature(&signed)?,
            };
            let response = Remote::open(&remote)?.call(request).await?;
            print_lint_warnings(&response.lint_warnings);
            let row = |guard: admin::Guard| json!({ "scope": guard.scope, "version": guard.config.map(|config| config.version) });
            output::list(
                output,
                &Vec::from_iter(response.guards.into_iter().map(row)),
                "scope version",
            );
        }
        Bundle::Sign { with, guards } => {
            // `signer` would generate a new key if the path were misspelled.
            std::fs::metadata(&with).map_err(file_error(&with))?;
            let guards = wire::admin::bundle::guards(&read(guards)?).map_err(CliError::usage)?;
            let bundle = PutBundle::signed_data(&guards);
            let signature = hex(&bundle.sign(&signer(&with)?));
            output::summary(
                output,
                &json!({ "signature": signature, "signed_text": bundle.text() }),
                &signature,
            );
        }
        Bundle::Key { file } => {
            let public = hex(&signer(&file)?.public());
            output::summary(output, &json!({ "public_key": public }), &public);
        }
    }
    Ok(())
}

fn read(guards: Vec<(String, String)>) -> Result<Vec<admin::Guard>, CliError> {
    let read_one = |(scope, path): (String, String)| {
        Ok(admin::Guard {
            scope,
            config: Some(files::read(Path::new(&path))?),
            ..admin::Guard::default()
        })
    };
    guards.into_iter().map(read_one).collect()
}

fn signer(path: &Path) -> Result<Signer, CliError> {
    let seed = daemon::signing_seed(path).map_err(CliError::usage)?;
    Ok(Signer::from_seed(&seed))
}

pub fn signature(digits: &str) -> Result<Vec<u8>, CliError> {
    unhex(digits).ok_or_else(|| CliError::usage("invalid --signature: expected 128 hexadecimal digits"))
}

pub fn print_lint_warnings(warnings: &[String]) {
    warnings
        .iter()
        .for_each(|warning| output::warning(&format!("ineffective setting: {warning}")));
}
