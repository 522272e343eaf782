//! `haltgate server`, which runs a node in the foreground, and `haltgate probe`, which checks its
//! health.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{self, UnixDatagram};
use std::time::Duration;

use haltgate_logging::LogFormat;
use haltgate_server::Config;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::args::{Probe, Server};
use crate::error::CliError;
use crate::output;

/// The maximum size of a probe response.
const RESPONSE_BYTES_MAX: u64 = 64 << 10;
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn run(args: Server) -> Result<(), CliError> {
    let log_format = Config::log_format(&args.config);
    if !args.check {
        haltgate_logging::capture_diagnostics(log_format);
    }
    let config = Config::load(&args.config)?;
    if args.check {
        haltgate_server::check(&config).map_err(CliError::usage)?;
        output::outln!("{}: configuration is valid", args.config.display());
        return Ok(());
    }
    let on_listening = || {
        // Log collectors merge both output streams, so a JSON log must not be mixed with this line.
        if log_format == LogFormat::Text {
            output::announce_in_background("ready".to_owned());
        }
        if let Err(error) = notify_service_manager() {
            output::warning(&format!(
                "cannot notify the service manager through NOTIFY_SOCKET: {error}"
            ));
        }
    };
    haltgate_server::run(config, on_listening)
        .await
        .map_err(CliError::failure)
}

/// Notifies the service manager that the node is listening (systemd's `Type=notify`).
fn notify_service_manager() -> io::Result<()> {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else {
        return Ok(());
    };
    // A leading `@` denotes a socket in the abstract namespace, which only Linux has.
    let address = match socket.as_bytes().strip_prefix(b"@") {
        #[cfg(target_os = "linux")]
        Some(name) => net::SocketAddr::from_abstract_name(name),
        _ => net::SocketAddr::from_pathname(&socket),
    }?;
    UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address)?;
    Ok(())
}

/// Requests `/readyz` or `/livez` from the local node and prints the response body.
pub async fn probe(args: Probe) -> Result<(), CliError> {
    let mut http = Config::load(&args.config)?.listen.http;
    if http.ip().is_unspecified() {
        http.set_ip(IpAddr::V4(Ipv4Addr::LOCALHOST));
    }
    let path = if args.live { "/livez" } else { "/readyz" };
    let response = match timeout(PROBE_TIMEOUT, http_get(http, path)).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => return Err(CliError::unavailable(format!("cannot reach {http}: {error}"))),
        Err(_elapsed) => return Err(CliError::unavailable(format!("the request to {http} timed out"))),
    };
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
    // A healthy response has a status line such as `HTTP/1.0 200 OK`, and a body that starts with
    // `ready` (for `/readyz`) or `ok` (for `/livez`).
    let is_healthy = matches!(body.lines().next(), Some("ready" | "ok"));
    if !head.starts_with("HTTP/1.") || head.split(' ').nth(1) != Some("200") || !is_healthy {
        return Err(CliError::unavailable(output::one_line(response.trim_end())).context("the probe failed"));
    }
    for line in body.lines() {
        output::outln!("{}", output::one_line(line));
    }
    Ok(())
}

async fn http_get(address: SocketAddr, path: &str) -> io::Result<String> {
    let mut node = TcpStream::connect(address).await?;
    let request = format!("GET {path} HTTP/1.0\r\nhost: localhost\r\n\r\n");
    node.write_all(request.as_bytes()).await?;
    let (mut limited, mut response) = (node.take(RESPONSE_BYTES_MAX), String::new());
    limited.read_to_string(&mut response).await?;
    Ok(response)
}
