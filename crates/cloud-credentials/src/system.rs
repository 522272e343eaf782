//! Gives `reqsign` access to the environment, files, programs, HTTP and cryptography.

use std::process::Stdio;
use std::time::Duration;

use bytes::Bytes;
use haltgate_http_client::{HttpError, direct_client, read_up_to, trusted_client};
use http::{Request, Response};
use reqsign_core::crypto::CryptoProvider;
use reqsign_core::{CommandExecute, CommandOutput, Context, Error, FileRead, HttpSend, Result, StaticEnv};
use ring::rand::SystemRandom;
use ring::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use ring::{digest, hmac};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;

/// The timeout for one request to a token service or a metadata server.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of bytes of a response that are read. Tokens have a few kilobytes.
const RESPONSE_BYTES_MAX: usize = 256 << 10;

/// Returns the environment of this process. An empty variable counts as unset.
pub fn environment() -> StaticEnv {
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(_, value)| !value.is_empty());
    StaticEnv {
        home_dir: std::env::home_dir(),
        envs: variables.collect(),
    }
}

/// Creates a context. Its `Debug` output contains the environment, so it must never be logged.
pub fn context(environment: StaticEnv) -> Context {
    Context::new()
        .with_env(environment)
        .with_file_read(System)
        .with_command_execute(System)
        .with_http_send(System)
        .with_crypto(Ring)
}

#[derive(Debug)]
struct System;

impl FileRead for System {
    async fn file_read(&self, path: &str) -> Result<Vec<u8>> {
        let content = tokio::fs::read(path).await;
        content.map_err(|error| Error::config_invalid(format!("cannot read {path}: {error}")))
    }
}

impl CommandExecute for System {
    async fn command_execute(&self, program: &str, args: &[&str]) -> Result<CommandOutput> {
        let mut command = tokio::process::Command::new(program);
        let output = command
            .args(args)
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output()
            .await;
        let output =
            output.map_err(|error| Error::config_invalid(format!("cannot run {program}: {error}")))?;
        Ok(CommandOutput {
            status: output.status.code().unwrap_or(-1),
            stdout: output.stdout,
            // The library would copy this into an error, and it can contain a secret.
            stderr: Vec::new(),
        })
    }
}

impl HttpSend for System {
    async fn http_send(&self, request: Request<Bytes>) -> Result<Response<Bytes>> {
        let host = request.uri().host().unwrap_or_default().to_owned();
        let response = tokio::time::timeout(REQUEST_TIMEOUT, Box::pin(send(request))).await;
        let response = response.unwrap_or(Err(HttpError::Timeout));
        response.map_err(|error| Error::unexpected(format!("the request to {host} failed: {error}")))
    }
}

async fn send(request: Request<Bytes>) -> std::result::Result<Response<Bytes>, HttpError> {
    let request = reqwest::Request::try_from(request)?;
    // Only metadata servers use plain HTTP. A proxy would see their secrets, or would return the
    // credentials of its own machine.
    let client = match request.url().scheme() {
        "https" => trusted_client(request.url(), None)?,
        _ => direct_client()?,
    };
    let response = read_up_to(client.execute(request).await?, RESPONSE_BYTES_MAX).await?;
    Ok(response.map(Bytes::from))
}

/// The cryptography of the `ring` crate.
#[derive(Debug)]
pub struct Ring;

impl CryptoProvider for Ring {
    // The cache files of AWS single sign-on are named after a SHA-1 hash.
    fn sha1(&self, input: &[u8]) -> Result<[u8; 20]> {
        to_array(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, input))
    }

    fn sha256(&self, input: &[u8]) -> Result<[u8; 32]> {
        to_array(digest::digest(&digest::SHA256, input))
    }

    fn hmac_sha1(&self, key: &[u8], input: &[u8]) -> Result<[u8; 20]> {
        to_array(hmac::sign(
            &hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key),
            input,
        ))
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> Result<[u8; 32]> {
        to_array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), input))
    }

    fn rsa_pkcs1v15_sha256_sign(&self, private_key_pem: &[u8], message: &[u8]) -> Result<Vec<u8>> {
        let key = match PrivateKeyDer::from_pem_slice(private_key_pem) {
            Ok(PrivateKeyDer::Pkcs8(key)) => RsaKeyPair::from_pkcs8(key.secret_pkcs8_der()).ok(),
            Ok(PrivateKeyDer::Pkcs1(key)) => RsaKeyPair::from_der(key.secret_pkcs1_der()).ok(),
            _ => None,
        };
        let key = key.ok_or_else(|| {
            Error::credential_invalid("the private key is not an RSA key of at least 2048 bits")
        })?;
        let mut signature = vec![0; key.public().modulus_len()];
        key.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), message, &mut signature)
            .map_err(|_unspecified| Error::unexpected("cannot sign with the private key"))?;
        Ok(signature)
    }
}

fn to_array<const N: usize>(hash: impl AsRef<[u8]>) -> Result<[u8; N]> {
    let array = hash.as_ref().try_into();
    array.map_err(|_length| Error::unexpected("the hash has the wrong length"))
}
