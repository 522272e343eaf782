//! `haltgate access command-signing`: configures the CAs for signed admin commands, and which
//! identities must sign.
//!
//! Users sign admin commands with the keys of their certificates, so that a compromised node cannot
//! issue commands in their name. The API calls these settings `Authorities`.

use haltgate_client::remote::Remote;
use haltgate_client::request_id;
use haltgate_decision::Digest;
use haltgate_terminal::{ExitStatus, output};
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use serde_json::json;
use x509_parser::prelude::{FromDer as _, Pem, X509Certificate};

use crate::args::{CommandSigning, Output, SetCommandSigning};
use crate::error::{CliError, file_error};

pub async fn run(command: CommandSigning, output: Output) -> Result<(), CliError> {
    let settings = match command {
        CommandSigning::Show(remote) => get(&remote.connect()?).await?,
        CommandSigning::Set(args) => set(args).await?,
    };
    show(settings, output);
    Ok(())
}

/// Returns the current settings, or `None` if command signing has never been configured.
async fn get(remote: &Remote) -> Result<Option<admin::Authorities>, CliError> {
    let response = remote.call(admin::IdentitiesGetAuthoritiesRequest {}).await?;
    Ok(response.authorities)
}

/// Applies the given options on top of the current settings, and returns the new settings.
async fn set(args: SetCommandSigning) -> Result<Option<admin::Authorities>, CliError> {
    let (credentials, remote) = (args.remote.credentials()?, args.remote.connect()?);
    let current = get(&remote).await?;
    // On first use, the CAs default to those that this client uses to verify the nodes.
    let default_ca_file = current.is_none().then_some(&credentials.ca);
    let mut settings = current.unwrap_or_default();
    if let Some(path) = args.from.as_ref().or(default_ca_file) {
        let text = std::fs::read(path).map_err(file_error(path))?;
        let blocks = Pem::iter_from_buffer(&text).collect::<Result<Vec<_>, _>>();
        let blocks = blocks.map_err(file_error(path))?;
        // Never upload a private key that is stored in the same file.
        let certificates = blocks.into_iter().filter(|block| block.label == "CERTIFICATE");
        settings.certificates = certificates.map(|block| block.contents).collect();
    }
    // `name` returns the SPIFFE trust domain and the identity in the user's certificate.
    settings.trust_domain = credentials.name()?.0;
    if let Some(required) = args.require_signed_commands {
        settings.require_signed_commands = required;
    }
    if args.clear_exemptions || !args.signing_exempt.is_empty() {
        let previous = settings.signing_exempt.iter();
        for removed in previous.filter(|name| !args.signing_exempt.contains(name)) {
            output::warning(&format!(
                "{removed} is no longer exempt from signing, because the list is replaced"
            ));
        }
        settings.signing_exempt = args.signing_exempt;
    }
    let request = admin::IdentitiesSetAuthoritiesRequest {
        request_id: request_id(),
        authorities: Some(settings.clone()),
        justification: args.reason,
    };
    remote
        .call(request)
        .await
        .map_err(CliError::from)
        .map_err(|error| match error.status() {
            ExitStatus::Unavailable => error,
            _ => error.with_hint(
                "your certificate (--cert, --key) must be valid under both the current and the new CAs",
            ),
        })?;
    Ok(Some(settings))
}

fn show(authorities: Option<admin::Authorities>, output: Output) {
    let settings = authorities.unwrap_or_default();
    let rows = Vec::from_iter(settings.certificates.iter().map(|der| {
        let parsed = X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate);
        json!({
            "subject": parsed.as_ref().map(|certificate| certificate.subject().to_string()),
            "not_after": parsed.map(|certificate| output::utc(i128::from(certificate.validity().not_after.timestamp()) * 1_000_000_000)),
            "sha256": Digest::sha256(der).to_string(),
        })
    }));
    let (required, exempt) = (settings.require_signed_commands, settings.signing_exempt);
    if output == Output::Json {
        let all = json!({
            "trust_domain": settings.trust_domain, "require_signed_commands": required, "signing_exempt": exempt,
            "authorities": rows,
        });
        return output::outln!("{all}");
    }
    let message = match exempt.as_slice() {
        _ if rows.is_empty() => {
            "command signing is not configured; enable it with `haltgate access command-signing set`"
                .to_owned()
        }
        _ if !required => "signatures are recorded, but unsigned commands are accepted".to_owned(),
        [] => "signed commands are required for all identities".to_owned(),
        identities => format!(
            "signed commands are required, except for {}",
            identities.join(", ")
        ),
    };
    output::outln!("{}", output::one_line(&message));
    if !rows.is_empty() {
        output.list(&rows, "subject not_after sha256");
    }
}
