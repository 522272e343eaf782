//! Decides how a stored channel may reach its receiver. Any operator of any tenant can choose the
//! URL, so only the node's configuration can make an exception to the SSRF protection.

use std::sync::OnceLock;

use haltgate_http_client::{HttpClient, HttpProxy};

use crate::error::ChannelError;

/// The exceptions for stored channels. An origin has the form `SCHEME://HOST[:PORT]`.
#[derive(Debug, Default)]
pub struct Network {
    private_origins: Vec<String>,
    proxy: Option<HttpProxy>,
    proxy_origins: Vec<String>,
    /// The clients are shared, because creating one loads the system's trust store.
    clients: [OnceLock<HttpClient>; 4],
}

impl Network {
    /// Allows private addresses and HTTP for `private_origins`, and uses the proxy for
    /// `proxy_origins`. No other origin uses it, because the proxy resolves host names, so the node
    /// could not tell whether they are private.
    pub fn new(private_origins: Vec<String>, proxy: Option<HttpProxy>, proxy_origins: Vec<String>) -> Self {
        Self {
            private_origins,
            proxy,
            proxy_origins,
            ..Self::default()
        }
    }

    pub(crate) fn client(&self, origin: &str) -> Result<&HttpClient, ChannelError> {
        let is_in = |origins: &[String]| origins.iter().any(|listed| listed.eq_ignore_ascii_case(origin));
        let is_private = is_in(&self.private_origins);
        let proxy = self.proxy.as_ref().filter(|_| is_in(&self.proxy_origins));
        let cell = match (is_private, proxy) {
            (false, None) => &self.clients[0],
            (false, Some(_)) => &self.clients[1],
            (true, None) => &self.clients[2],
            (true, Some(_)) => &self.clients[3],
        };
        if let Some(client) = cell.get() {
            return Ok(client);
        }
        let client = HttpClient::new(None, is_private, proxy)?;
        Ok(cell.get_or_init(|| client))
    }
}
