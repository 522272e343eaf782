//! The sources of AWS credentials, and Signature Version 4.

use http::header::{CONTENT_TYPE, HOST};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Request};
use reqsign_aws_core::constants::{X_AMZ_CONTENT_SHA_256, X_AMZ_DATE, X_AMZ_SECURITY_TOKEN};
use reqsign_aws_core::signing::{SigV4SigningOptions, sign_request_parts};
use reqsign_aws_core::{
    AssumeRoleWithWebIdentityCredentialProvider, Credential, DefaultCredentialProvider,
    ECSCredentialProvider, EnvCredentialProvider, IMDSv2CredentialProvider, PercentEncodingMode,
    ProcessCredentialProvider, ProfileCredentialProvider, SharedConfig,
};
use reqsign_core::hash::hex_sha256;
use reqsign_core::time::Timestamp;
use reqsign_core::{Context, Error, ProvideCredential, Result};
use reqwest::Url;

use crate::SigningScope;
use crate::chain::{Chain, Fetched, Secret};
use crate::system::Ring;

pub static CHAIN: Chain = Chain {
    configured: &[
        ("AWS_ACCESS_KEY_ID", |context| Box::pin(variables(context))),
        ("the AWS profile", |context| Box::pin(profile(context))),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", |context| {
            Box::pin(ask(AssumeRoleWithWebIdentityCredentialProvider::new(), context))
        }),
        ("the container credentials endpoint", |context| {
            Box::pin(ask(ECSCredentialProvider::new(), context))
        }),
    ],
    metadata_server: ("the EC2 instance metadata service", |context| {
        Box::pin(ask(IMDSv2CredentialProvider::new(), context))
    }),
    hint: "set AWS_PROFILE, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give the workload an IAM role",
};

/// The headers that a signature sets.
const SIGNATURE_HEADERS: [&str; 4] = [
    "authorization",
    X_AMZ_CONTENT_SHA_256,
    X_AMZ_DATE,
    X_AMZ_SECURITY_TOKEN,
];

/// Returns the access keys in the environment or in the profile files.
pub async fn local_keys(context: &Context) -> Option<Credential> {
    match EnvCredentialProvider::new()
        .provide_credential(context)
        .await
        .ok()?
    {
        Some(keys) => Some(keys),
        None => ProfileCredentialProvider::new()
            .provide_credential(context)
            .await
            .ok()?,
    }
}

async fn variables(context: &Context) -> Fetched {
    match ask(EnvCredentialProvider::new(), context).await? {
        None if is_set(context, "AWS_ACCESS_KEY_ID") => {
            Err(Error::config_invalid("AWS_SECRET_ACCESS_KEY is not set"))
        }
        secret => Ok(secret),
    }
}

fn is_set(context: &Context, variable: &str) -> bool {
    context.env_var(variable).is_some_and(|value| !value.is_empty())
}

async fn profile(context: &Context) -> Fetched {
    // The provider would skip a file that it cannot parse.
    SharedConfig::new().load(context).await?;
    // Only the profile's roles, access keys and single sign-on remain enabled.
    let provider = DefaultCredentialProvider::builder()
        .no_env()
        .no_web_identity()
        .no_process()
        .no_ecs()
        .no_imds();
    if let Some(secret) = ask(provider.build(), context).await? {
        return Ok(Some(secret));
    }
    match ask(ProcessCredentialProvider::new(), context).await? {
        None if is_set(context, "AWS_PROFILE") => Err(Error::config_invalid(
            "AWS_PROFILE names no profile with credentials; correct it, or unset it to use the workload's role",
        )),
        secret => Ok(secret),
    }
}

async fn ask(provider: impl ProvideCredential<Credential = Credential>, context: &Context) -> Fetched {
    Ok(provider.provide_credential(context).await?.map(Secret::Aws))
}

/// Signs a request for any service other than S3.
pub fn sign(
    request: &mut Parts,
    body: &[u8],
    scope: SigningScope<'_>,
    keys: &Credential,
    now: Timestamp,
) -> Result<()> {
    // The library signs every header that it is given, so it gets a copy with only some of them.
    let copy = Request::builder()
        .method(&request.method)
        .uri(&request.uri)
        .header(HOST, host(request)?)
        .header(X_AMZ_CONTENT_SHA_256, hex_sha256(&Ring, body)?);
    let (mut copy, ()) = copy.body(())?.into_parts();
    for name in request.headers.keys().filter(|name| is_signed(name)) {
        copy.headers.insert(name, canonical_value(request, name)?);
    }
    let options = SigV4SigningOptions {
        service: scope.service,
        region: scope.region,
        percent_encoding_mode: PercentEncodingMode::Double,
        uses_s3_express_session_token: false,
    };
    sign_request_parts(&Ring, &mut copy, keys, None, now, options)?;
    for name in SIGNATURE_HEADERS {
        match copy.headers.remove(name) {
            Some(value) => request.headers.insert(name, value),
            None => request.headers.remove(name),
        };
    }
    Ok(())
}

/// Returns the `Host` header that the HTTP client will send, which omits a default port.
fn host(request: &Parts) -> Result<HeaderValue> {
    if let Some(host) = request.headers.get(HOST) {
        return Ok(host.clone());
    }
    let url = Url::parse(&request.uri.to_string())
        .map_err(|_relative| Error::request_invalid("the URI is not absolute"))?;
    Ok(url.authority().parse()?)
}

/// Returns whether a header of the original request is signed. Proxies may change the others.
fn is_signed(name: &HeaderName) -> bool {
    let is_for_aws = name.as_str().starts_with("x-amz") && name != "x-amzn-trace-id";
    (is_for_aws || name == CONTENT_TYPE) && !SIGNATURE_HEADERS.contains(&name.as_str())
}

/// Joins the values of a header and collapses their spaces. SigV4 requires both, and the library
/// does neither.
fn canonical_value(request: &Parts, name: &HeaderName) -> Result<HeaderValue> {
    let mut values = Vec::new();
    for value in request.headers.get_all(name) {
        values.push(value.to_str()?.split_whitespace().collect::<Vec<_>>().join(" "));
    }
    Ok(values.join(",").parse()?)
}
