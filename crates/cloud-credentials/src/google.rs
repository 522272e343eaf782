//! Google's Application Default Credentials.

use std::path::PathBuf;

use reqsign_core::{Context, Error, ProvideCredential, Result};
use reqsign_google::{
    AuthorizedUserCredentialProvider, Credential, ServiceAccountTokenCredentialProvider,
    StaticCredentialProvider, VmMetadataCredentialProvider,
};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::chain::{Chain, Fetched, Secret, Token};

pub static CHAIN: Chain = Chain {
    configured: &[
        ("GOOGLE_APPLICATION_CREDENTIALS", |context| {
            Box::pin(named_file(context))
        }),
        ("gcloud's application default credentials", |context| {
            Box::pin(gcloud_file(context))
        }),
    ],
    metadata_server: ("the metadata server", |context| {
        Box::pin(ask(
            VmMetadataCredentialProvider::new().with_scope(SCOPE),
            None,
            context,
        ))
    }),
    hint: "run `gcloud auth application-default login`, set GOOGLE_APPLICATION_CREDENTIALS, or give the workload a service account",
};

/// The header that names the project whose quota a request uses.
pub const QUOTA_PROJECT: &str = "x-goog-user-project";
const SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";
const DEFAULT_TOKEN_URI: &str = "https://oauth2.googleapis.com/token";

/// The type of a credentials file, and the fields that the library ignores.
#[derive(Deserialize)]
struct File {
    r#type: String,
    token_uri: Option<String>,
    quota_project_id: Option<String>,
}

async fn named_file(context: &Context) -> Fetched {
    match context.env_var("GOOGLE_APPLICATION_CREDENTIALS") {
        Some(path) => from_file(&path, context).await,
        None => Ok(None),
    }
}

async fn gcloud_file(context: &Context) -> Fetched {
    let directory = context.env_var("CLOUDSDK_CONFIG").map(PathBuf::from);
    let directory = directory.or_else(|| Some(context.home_dir()?.join(".config/gcloud")));
    match directory.map(|directory| directory.join("application_default_credentials.json")) {
        Some(path) if path.exists() => from_file(&path.to_string_lossy(), context).await,
        _ => Ok(None),
    }
}

async fn from_file(path: &str, context: &Context) -> Fetched {
    let text = context.file_read_as_string(path).await?;
    let file: File = parse(&text, path)?;
    let token_uri = file.token_uri.as_deref().unwrap_or(DEFAULT_TOKEN_URI);
    let project = file.quota_project_id;
    match file.r#type.as_str() {
        "service_account" => {
            let provider = ServiceAccountTokenCredentialProvider::new(parse(&text, path)?);
            ask(
                provider.with_scope(SCOPE).with_token_uri(token_uri)?,
                project,
                context,
            )
            .await
        }
        "authorized_user" => {
            let provider = AuthorizedUserCredentialProvider::new(parse(&text, path)?);
            ask(provider.with_token_uri(token_uri)?, project, context).await
        }
        _ => {
            ask(
                StaticCredentialProvider::new(text).with_scope(SCOPE),
                project,
                context,
            )
            .await
        }
    }
}

fn parse<T: DeserializeOwned>(text: &str, path: &str) -> Result<T> {
    serde_json::from_str(text).map_err(|_may_quote_a_secret| {
        Error::config_invalid(format!("{path} is not a valid credentials file"))
    })
}

async fn ask(
    provider: impl ProvideCredential<Credential = Credential>,
    quota_project: Option<String>,
    context: &Context,
) -> Fetched {
    let quota_project = context.env_var("GOOGLE_CLOUD_QUOTA_PROJECT").or(quota_project);
    let quota_project = quota_project.map(|project| project.parse()).transpose()?;
    let credential = provider.provide_credential(context).await?;
    Ok(credential.as_ref().and_then(Credential::token).map(|token| {
        Secret::Token(Token {
            value: token.access_token().to_owned(),
            expires_at: token.expires_at(),
            quota_project,
        })
    }))
}
