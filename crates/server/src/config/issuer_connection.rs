//! The `[[issuer_connections]]` tables, which say how this node reaches trusted issuers.

use std::path::PathBuf;

use axum::http::Uri;
use haltgate_http_client::HttpProxy;
use serde::Deserialize;

/// The network settings and secrets for the URLs under one prefix.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IssuerConnection {
    /// The prefix. The URLs under it may have a private address or use `http://`.
    pub url: String,
    /// A PEM file with the CAs of the server's certificate. The default is the system trust store.
    pub ca: Option<PathBuf>,
    /// A file with a bearer token for reading the discovery document and the keys.
    pub token_file: Option<PathBuf>,
    /// A file with the OAuth client secret of the issuer that has exactly this URL.
    pub client_secret_file: Option<PathBuf>,
    /// The HTTP proxy through which the node connects.
    pub proxy: Option<HttpProxy>,
}

impl IssuerConnection {
    /// Returns the prefix without a trailing slash.
    pub fn prefix(&self) -> &str {
        self.url.trim_end_matches('/')
    }

    /// Returns whether the prefix has the form `SCHEME://HOST[:PORT][/PATH]`.
    pub fn is_valid(&self) -> bool {
        let is_http = |uri: Uri| matches!(uri.scheme_str(), Some("http" | "https"));
        self.prefix().parse().is_ok_and(is_http) && !self.url.contains(['@', '?', '#', '*'])
    }

    /// Returns whether `url` is under the prefix, even after a server has normalized its path.
    pub fn covers(&self, url: &str) -> bool {
        url.strip_prefix(self.prefix()).is_some_and(|rest| {
            let path = rest.split('?').next().unwrap_or_default();
            path.is_empty() || path.starts_with('/') && !path.contains("..") && !path.contains(['%', '\\'])
        })
    }
}
