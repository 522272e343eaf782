//! The hosts whose TLS connections the proxy of a single run terminates, and their certificates.
//!
//! Many programs have their provider's host built in, and ignore the base URL variables. They still
//! respect `HTTPS_PROXY`, which leads them to `forward_proxy`.

mod authority;

use std::collections::BTreeMap;
use std::sync::Arc;

use base64ct::{Base64, Encoding as _};
use haltgate_decision::{Digest, NanoUsd};
use haltgate_http_client::TunnelClient;
use haltgate_model_api::Provider;
use hyper::HeaderMap;
use hyper::header::PROXY_AUTHORIZATION;
use reqwest::Url;
use rustls::ServerConfig;
use tokio::sync::Mutex;

use self::authority::Authority;
use crate::config::{StartError, Upstream};
use crate::failure::Failure;
use crate::http::forwarder::Forwarder;

/// The user name in the proxy's URL. The password is the secret of the run.
pub const PROXY_USER: &str = "haltgate";
/// The number of hosts that are cached. A program rarely uses more than a few.
const HOSTS_MAX: usize = 256;

pub struct Interceptor {
    pub authority: Authority,
    pub tunnels: TunnelClient,
    /// The digest of the encoded user name and password.
    credentials: Digest,
    fixed_prices: BTreeMap<String, NanoUsd>,
    hosts: Mutex<BTreeMap<Url, Arc<InterceptedHost>>>,
}

/// A provider's host, as both an upstream and a TLS server.
pub struct InterceptedHost {
    pub forwarder: Arc<Forwarder>,
    pub tls: Arc<ServerConfig>,
}

/// Returns whether a run that intercepts connections meters the requests to this URL.
pub fn is_intercepted(url: &str) -> bool {
    let url = Url::parse(url).ok().filter(|url| url.scheme() == "https");
    let provider = url.and_then(|url| Provider::from_host(url.host_str()?));
    provider.is_some_and(|provider| !provider.has_shared_hosts)
}

impl Interceptor {
    pub fn new(secret: &str, fixed_prices: BTreeMap<String, NanoUsd>) -> Result<Self, StartError> {
        let credentials = Base64::encode_string(format!("{PROXY_USER}:{secret}").as_bytes());
        Ok(Self {
            authority: Authority::generate().map_err(|error| StartError::invalid("the run's CA", error))?,
            tunnels: TunnelClient::from_env()?,
            credentials: Digest::sha256(credentials.as_bytes()),
            fixed_prices,
            hosts: Mutex::default(),
        })
    }

    /// Returns whether a request to the forward proxy has the credentials of the run.
    pub fn is_authorized(&self, headers: &HeaderMap) -> bool {
        let parts = headers
            .get(PROXY_AUTHORIZATION)
            .and_then(|value| value.to_str().ok()?.split_once(' '));
        parts.is_some_and(|(scheme, credentials)| {
            scheme.eq_ignore_ascii_case("basic") && Digest::sha256(credentials.as_bytes()) == self.credentials
        })
    }

    /// Returns the host with the `https` URL `origin`, which belongs to `provider`.
    pub async fn host(&self, provider: &Provider, origin: Url) -> Result<Arc<InterceptedHost>, Failure> {
        let mut hosts = self.hosts.lock().await;
        if let Some(host) = hosts.get(&origin) {
            return Ok(Arc::clone(host));
        }
        let name = origin.host_str().unwrap_or_default();
        let mut upstream = Upstream::new(name, provider.family, origin.as_str());
        upstream.join_run(&self.fixed_prices);
        let forwarder = Box::pin(Forwarder::new(upstream, true)).await;
        let host = Arc::new(InterceptedHost {
            forwarder: Arc::new(forwarder.map_err(|_| Failure::internal())?),
            tls: Arc::new(self.tls_config(name).ok_or_else(Failure::internal)?),
        });
        if hosts.len() >= HOSTS_MAX {
            hosts.clear();
        }
        hosts.insert(origin, Arc::clone(&host));
        Ok(host)
    }

    fn tls_config(&self, host: &str) -> Option<ServerConfig> {
        let (certificate, key) = self.authority.issue(host).ok()?;
        let builder = ServerConfig::builder_with_provider(Arc::new(haltgate_http_client::crypto_provider()));
        let builder = builder.with_safe_default_protocol_versions().ok()?;
        let mut config = builder
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)
            .ok()?;
        // HTTP/1.1 is preferred, because a connection can then be upgraded to a WebSocket.
        config.alpn_protocols = vec![b"http/1.1".into(), b"h2".into()];
        Some(config)
    }
}
