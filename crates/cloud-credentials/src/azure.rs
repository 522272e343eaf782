//! Access tokens from Microsoft Entra ID.
//!
//! The requests are made here, because `reqsign` can request tokens only for Azure Storage.

use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http::header::CONTENT_TYPE;
use reqsign_core::time::Timestamp;
use reqsign_core::{Context, Error, Result};
use serde_json::Value;

use crate::chain::{Chain, Fetched, Secret, Token};

pub static CHAIN: Chain = Chain {
    configured: &[
        ("AZURE_CLIENT_SECRET", |context| Box::pin(client_secret(context))),
        ("AZURE_FEDERATED_TOKEN_FILE", |context| {
            Box::pin(workload_identity(context))
        }),
        ("IDENTITY_ENDPOINT", |context| {
            Box::pin(app_service_identity(context))
        }),
    ],
    metadata_server: ("the instance metadata service", |context| {
        Box::pin(instance_identity(context))
    }),
    hint: "set AZURE_TENANT_ID, AZURE_CLIENT_ID and AZURE_CLIENT_SECRET, or give the workload a managed identity",
};

const RESOURCE: &str = "https://cognitiveservices.azure.com";

async fn client_secret(context: &Context) -> Fetched {
    match context.env_var("AZURE_CLIENT_SECRET") {
        Some(secret) => client_credentials_grant(&[("client_secret", &secret)], context).await,
        None => Ok(None),
    }
}

async fn workload_identity(context: &Context) -> Fetched {
    let Some(path) = context.env_var("AZURE_FEDERATED_TOKEN_FILE") else {
        return Ok(None);
    };
    let assertion = context.file_read_as_string(&path).await?;
    let proof = [
        (
            "client_assertion_type",
            "urn:ietf:params:oauth:client-assertion-type:jwt-bearer",
        ),
        ("client_assertion", assertion.trim()),
    ];
    client_credentials_grant(&proof, context).await
}

/// Requests a token as in section 4.4 of RFC 6749.
async fn client_credentials_grant(proof: &[(&str, &str)], context: &Context) -> Fetched {
    let tenant = required("AZURE_TENANT_ID", context)?;
    let authority = context.env_var("AZURE_AUTHORITY_HOST");
    let authority = authority
        .as_deref()
        .unwrap_or("login.microsoftonline.com")
        .trim_end_matches('/');
    let scheme = if authority.contains("://") { "" } else { "https://" };
    let form = form_urlencoded::Serializer::new(String::new())
        .append_pair("grant_type", "client_credentials")
        .append_pair("client_id", &required("AZURE_CLIENT_ID", context)?)
        .append_pair("scope", &format!("{RESOURCE}/.default"))
        .extend_pairs(proof)
        .finish();
    let request = Request::post(format!("{scheme}{authority}/{tenant}/oauth2/v2.0/token"))
        .header(CONTENT_TYPE, "application/x-www-form-urlencoded");
    request_token(request.body(form.into())?, context).await
}

/// Requests the token of a managed identity in App Service, Functions or Container Apps.
async fn app_service_identity(context: &Context) -> Fetched {
    let Some(endpoint) = context.env_var("IDENTITY_ENDPOINT") else {
        return Ok(None);
    };
    let request = Request::get(format!("{endpoint}?{}", identity_query("2019-08-01", context)))
        .header("x-identity-header", required("IDENTITY_HEADER", context)?);
    request_token(request.body(Bytes::new())?, context).await
}

/// Requests the token of a virtual machine's managed identity.
async fn instance_identity(context: &Context) -> Fetched {
    let server = context.env_var("AZURE_POD_IDENTITY_AUTHORITY_HOST");
    let server = server
        .as_deref()
        .unwrap_or("http://169.254.169.254")
        .trim_end_matches('/');
    let query = identity_query("2018-02-01", context);
    let request =
        Request::get(format!("{server}/metadata/identity/oauth2/token?{query}")).header("metadata", "true");
    request_token(request.body(Bytes::new())?, context).await
}

fn identity_query(api_version: &str, context: &Context) -> String {
    form_urlencoded::Serializer::new(String::new())
        .append_pair("api-version", api_version)
        .append_pair("resource", RESOURCE)
        .extend_pairs(context.env_var("AZURE_CLIENT_ID").map(|id| ("client_id", id)))
        .finish()
}

fn required(variable: &str, context: &Context) -> Result<String> {
    let value = context.env_var(variable);
    value.ok_or_else(|| Error::config_invalid(format!("{variable} must also be set")))
}

async fn request_token(request: Request<Bytes>, context: &Context) -> Fetched {
    let sent_at = Timestamp::now();
    let response = context.http_send(request).await?;
    let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    // Managed identity endpoints send numbers as strings.
    let number = |pointer| {
        let value = body.pointer(pointer)?;
        value.as_u64().or_else(|| value.as_str()?.parse().ok())
    };
    if !response.status().is_success() {
        // The description of the error is omitted, because it can quote the request.
        let code = number("/error_codes/0").map(|code| format!(" (AADSTS{code})"));
        let (status, code) = (response.status(), code.unwrap_or_default());
        return Err(Error::credential_invalid(format!(
            "the token service answered {status}{code}"
        )));
    }
    let expires_at = match number("/expires_on") {
        Some(second) => i64::try_from(second)
            .ok()
            .and_then(|second| Timestamp::from_second(second).ok()),
        None => number("/expires_in").and_then(|seconds| sent_at.checked_add(Duration::from_secs(seconds))),
    };
    match (body.get("access_token").and_then(Value::as_str), expires_at) {
        (Some(value), Some(_)) => Ok(Some(Secret::Token(Token {
            value: value.to_owned(),
            expires_at,
            quota_project: None,
        }))),
        _ => Err(Error::unexpected(
            "the response of the token service has no token or no expiry",
        )),
    }
}
