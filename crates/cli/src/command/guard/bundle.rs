//! `haltgate guard bundle`: guards that are put together, and signed by whoever answers for them.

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
            let answer = Remote::open(&remote)?.call(request).await?;
            note_lint_warnings(&answer.lint_warnings);
            let row = |guard: admin::Guard| json!({ "scope": guard.scope, "version": guard.config.map(|it| it.version) });
            output::list(
                output,
                &Vec::from_iter(answer.guards.into_iter().map(row)),
                "scope version",
            );
        }
        Bundle::Sign { with, guards } => {
            // A name that is mistyped makes no new key.
            std::fs::metadata(&with).map_err(file_error(&with))?;
            let guards = wire::admin::bundle::guards(&read(guards)?)
                .map_err(CliError::usage)?;
            let bundle = PutBundle::signed(&guards);
            let signature = hex(&bundle.sign(&signer(&with)?));
            output::done(
                output,
                &json!({ "signature": signature, "over": bundle.text() }),
                &signature,
            );
        }
        Bundle::Key { file } => {
            let public = hex(&signer(&file)?.public());
            output::done(output, &json!({ "public_key": public }), &public);
        }
    }
    Ok(())
}

fn read(guards: Vec<(String, String)>) -> Result<Vec<admin::Guard>, CliError> {
    let one = |(scope, path): (String, String)| {
        Ok(admin::Guard {
            scope,
            config: Some(files::read(Path::new(&path))?),
            ..admin::Guard::default()
        })
    };
    guards.into_iter().map(one).collect()
}

fn signer(path: &Path) -> Result<Signer, CliError> {
    let seed = daemon::signing_seed(path).map_err(CliError::usage)?;
    Ok(Signer::from_seed(&seed))
}

pub fn signature(digits: &str) -> Result<Vec<u8>, CliError> {
    unhex(digits).ok_or_else(|| CliError::usage("--signature is 128 hexadecimal digits"))
}

pub fn note_lint_warnings(said: &[String]) {
    said.iter()
        .for_each(|words| output::note(&format!("lint_warnings: {words}")));
}
