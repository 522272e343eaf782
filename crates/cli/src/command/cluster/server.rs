//! `haltgate server`, which runs a node in the foreground, and `haltgate probe`, which checks its
//! health.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{self, UnixDatagram};
use std::time::Duration;

use haltgate_local_node::config_error;
use haltgate_logging::LogFormat;
use haltgate_server::Config;
use haltgate_terminal::output;
use tokio::time::timeout;

use crate::args::{Probe, Server};
use haltgate_terminal::CliError;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn run(args: Server) -> Result<(), CliError> {
    let log_format = Config::log_format(&args.config);
    if !args.check {
        haltgate_logging::capture_diagnostics(log_format);
    }
    let config = Config::load(&args.config).map_err(config_error)?;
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
    let mut http = Config::load(&args.config).map_err(config_error)?.listen.http;
    if http.ip().is_unspecified() {
        http.set_ip(IpAddr::V4(Ipv4Addr::LOCALHOST));
    }
    let path = if args.live { "/livez" } else { "/readyz" };
    let response = match timeout(PROBE_TIMEOUT, haltgate_http_client::probe(http, path)).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => return Err(CliError::unavailable(format!("cannot reach {http}: {error}"))),
        Err(_elapsed) => return Err(CliError::unavailable(format!("the request to {http} timed out"))),
    };
    let (head, body) = response.into_parts();
    let body = String::from_utf8_lossy(&body);
    // The body of a healthy response starts with `ready` (for `/readyz`) or `ok` (for `/livez`).
    if head.status.as_u16() != 200 || !matches!(body.lines().next(), Some("ready" | "ok")) {
        let response = format!("{:?} {}: {}", head.version, head.status, body.trim_end());
        return Err(CliError::unavailable(output::one_line(&response)).context("the probe failed"));
    }
    for line in body.lines() {
        output::outln!("{}", output::one_line(line));
    }
    Ok(())
}
