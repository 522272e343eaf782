//! `haltgate server`: one node in the foreground; `haltgate probe`: how it is, for whoever looks after it.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{self, UnixDatagram};
use std::time::Duration;

use daemon::Config;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::args::{Probe, Server};
use crate::error::{CliError, ExitStatus};
use crate::output;

/// Longest answer of a node, bytes.
const ANSWER_MAX: u64 = 64 << 10;
/// How long a node may take to say how it is.
const PROBE: Duration = Duration::from_secs(2);

pub async fn run(args: Server) -> Result<(), CliError> {
    let config = Config::load(&args.config)?;
    if args.check {
        daemon::check(&config).map_err(CliError::usage)?;
        output::outln!("{}: valid", args.config.display());
        return Ok(());
    }
    let listens = || {
        output::tell("ready");
        if let Err(error) = tell_manager() {
            output::note(&format!("NOTIFY_SOCKET: {error}"));
        }
    };
    daemon::run(config, listens)
        .await
        .map_err(CliError::failure)
}

/// Tells the service manager that the node listens, where it waits for that (systemd's `Type=notify`).
fn tell_manager() -> io::Result<()> {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else {
        return Ok(());
    };
    // A name that begins with `@` is no file.
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => net::SocketAddr::from_abstract_name(name),
        None => net::SocketAddr::from_pathname(&socket),
    }?;
    UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address)?;
    Ok(())
}

/// Asks the node of this machine, by its HTTP port. What it says is said again.
pub async fn probe(args: Probe) -> Result<(), CliError> {
    let mut http = Config::load(&args.config)?.listen.http;
    if http.ip().is_unspecified() {
        http.set_ip(IpAddr::V4(Ipv4Addr::LOCALHOST));
    }
    let path = if args.live { "/livez" } else { "/readyz" };
    let unavailable = |why: String| CliError::new(ExitStatus::Unavailable, why);
    let answer = timeout(PROBE, look(http, path)).await;
    let answer = answer.map_err(|_elapsed| unavailable(format!("{http} says nothing")))?;
    let answer = answer.map_err(|error| unavailable(format!("{http}: {error}")))?;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
    let is_well = matches!(body.lines().next(), Some("ready" | "ok"));
    if !head.starts_with("HTTP/1.") || head.split(' ').nth(1) != Some("200") || !is_well {
        return Err(unavailable(output::one_line(answer.trim_end())));
    }
    for line in body.lines() {
        output::outln!("{}", output::one_line(line));
    }
    Ok(())
}

async fn look(at: SocketAddr, path: &str) -> io::Result<String> {
    let mut node = TcpStream::connect(at).await?;
    let request = format!("GET {path} HTTP/1.0\r\nhost: localhost\r\n\r\n");
    node.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    node.take(ANSWER_MAX).read_to_string(&mut answer).await?;
    Ok(answer)
}
