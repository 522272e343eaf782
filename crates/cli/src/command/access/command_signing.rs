//! `haltgate authorities`: whose certificates sign orders, and who has to sign.

use client::request_id;
use decision::Digest;
use serde_json::json;
use wire::proto::haltgate::admin::v1 as admin;
use x509_parser::prelude::{FromDer as _, Pem, X509Certificate};

use crate::args::{CommandSigning, Output, SetCommandSigning};
use crate::connection::{Remote, credentials};
use crate::error::{CliError, file_error};
use crate::output;

pub async fn run(command: CommandSigning, output: Output) -> Result<(), CliError> {
    let now = match command {
        CommandSigning::Show { remote } => get(&Remote::open(&remote)?).await?,
        CommandSigning::Set(args) => set(args).await?,
    };
    show(now, output);
    Ok(())
}

async fn get(remote: &Remote) -> Result<Option<admin::Authorities>, CliError> {
    Ok(remote
        .call(admin::IdentitiesGetAuthoritiesRequest {})
        .await?
        .authorities)
}

/// What is not said stays as it is.
async fn set(args: SetCommandSigning) -> Result<Option<admin::Authorities>, CliError> {
    let remote = Remote::open(&args.remote)?;
    let before = get(&remote).await?;
    let from = args.from.as_ref().or(before.is_none().then_some(&args.remote.ca));
    let mut new = before.unwrap_or_else(|| admin::Authorities {
        require_signed_commands: true,
        ..Default::default()
    });
    if let Some(path) = from {
        let text = std::fs::read(path).map_err(file_error(path))?;
        let blocks = Pem::iter_from_buffer(&text).collect::<Result<Vec<_>, _>>();
        let blocks = blocks.map_err(|error| CliError::usage(format!("{}: {error}", path.display())))?;
        // A key that lies in the same file stays there.
        let certificates = blocks.into_iter().filter(|block| block.label == "CERTIFICATE");
        new.certificates = certificates.map(|block| block.contents).collect();
    }
    new.trust_domain = credentials(&args.remote).name()?.0;
    new.require_signed_commands = args.require_signed_commands.unwrap_or(new.require_signed_commands);
    if args.clear_exemptions || !args.signing_exempt.is_empty() {
        for gone in new.signing_exempt.iter().filter(|name| !args.signing_exempt.contains(name)) {
            output::note(&format!("the list is replaced, and has {gone} no more"));
        }
        new.signing_exempt = args.signing_exempt;
    }
    let request = admin::IdentitiesSetAuthoritiesRequest {
        request_id: request_id(),
        authorities: Some(new.clone()),
        justification: args.justification,
    };
    let hint = "your own certificate has to count under the present authorities and under the new ones (--cert, --key)";
    remote.call(request).await.inspect_err(|_| output::note(hint))?;
    Ok(Some(new))
}

fn show(authorities: Option<admin::Authorities>, output: Output) {
    let known = authorities.unwrap_or_default();
    let rows = Vec::from_iter(known.certificates.iter().map(|der| {
        let read = X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate);
        json!({
            "subject": read.as_ref().map(|it| it.subject().to_string()),
            "not_after": read.map(|it| output::utc(i128::from(it.validity().not_after.timestamp()) * 1_000_000_000)),
            "sha256": Digest::of(der).to_string(),
        })
    }));
    let (required, unsigned) = (known.require_signed_commands, known.signing_exempt);
    if output == Output::Json {
        let all = json!({
            "trust_domain": known.trust_domain, "require_signed_commands": required, "signing_exempt": unsigned, "authorities": rows,
        });
        return output::outln!("{all}");
    }
    let words = match unsigned.as_slice() {
        _ if rows.is_empty() => {
            "no order is signed, and a node's word is enough: `haltgate command-signing set` ends that".to_owned()
        }
        _ if !required => "signatures are recorded, but a node's word is enough without one".to_owned(),
        [] => "everybody signs: no node's word is enough to let anything go on".to_owned(),
        some => format!(
            "everybody signs, but a node's word is enough for {}",
            some.join(", ")
        ),
    };
    output::outln!("{}", output::one_line(&words));
    if !rows.is_empty() {
        output::list(output, &rows, "subject not_after sha256");
    }
}
