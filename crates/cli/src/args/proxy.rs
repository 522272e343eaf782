//! Arguments of `proxy`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use haltgate_client::remote::{PROXY_CERT_VARIABLE, PROXY_KEY_VARIABLE};

#[derive(Debug, Args)]
pub struct Proxy {
    /// Configuration file (TOML).
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Validate the configuration file and exit, without reading keys or certificates.
    #[arg(long, requires = "config")]
    pub check: bool,
    /// Address to listen on, instead of the one in the file or `127.0.0.1:4000`. Port 0 selects a
    /// free port.
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<SocketAddr>,
    /// Comma-separated node URLs, such as `https://10.0.0.1:8443` or `unix:///run/haltgate.sock`.
    #[arg(long, env = "HALTGATE_URL", value_delimiter = ',')]
    pub url: Vec<String>,
    /// CA certificates for verifying the nodes or the proxy of `--relay-to` (PEM). Not needed for a
    /// Unix socket.
    #[arg(long, env = "HALTGATE_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// The proxy's own certificate (PEM), which it needs if it has a provider key. That of a
    /// development node is found automatically.
    #[arg(long, env = PROXY_CERT_VARIABLE, value_name = "FILE", requires = "key")]
    pub cert: Option<PathBuf>,
    /// Private key of that certificate (PEM).
    #[arg(long, env = PROXY_KEY_VARIABLE, value_name = "FILE", requires = "cert")]
    pub key: Option<PathBuf>,
    /// Only add the credential in `--api-key-file` to each request, and pass it on to the proxy at
    /// this URL. Use this for a program that reads its key only once.
    #[arg(
        long,
        value_name = "URL",
        requires = "api_key_file",
        conflicts_with = "config"
    )]
    pub relay_to: Option<String>,
    /// File with the JWT or the API key for `--relay-to`. It is read again when it changes.
    #[arg(long, env = "HALTGATE_API_KEY_FILE", value_name = "FILE")]
    pub api_key_file: Option<PathBuf>,
}
