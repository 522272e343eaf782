//! Finds and reserves ports for nodes that will start later, possibly in another process.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::ops::Range;
use std::time::Duration;

use socket2::{Domain, Socket, Type};

/// A loopback connection is established at once, unless a firewall drops it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The ports to choose from. They are below Linux's ephemeral range, because an outgoing connection
/// could take an ephemeral port while its node is not running.
const PORTS: Range<u16> = 10_000..32_768;

/// Returns `count` distinct free ports. Other searches skip them for a minute on Linux.
///
/// # Errors
/// Fails if there are not enough free ports.
pub fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    // Start at a random offset, so that a search is unlikely to pick the ports of a stopped node.
    let offset = usize::try_from(RandomState::new().hash_one(())).unwrap_or_default();
    let all = PORTS.cycle().skip(offset % PORTS.len()).take(PORTS.len());
    let free = all.filter(|port| reserve(*port).is_ok());
    let free: Vec<u16> = free.take(count).collect();
    match free.len() == count {
        true => Ok(free),
        false => Err(io::ErrorKind::AddrNotAvailable.into()),
    }
}

/// Reserves a port, or fails if it is in use or reserved.
///
/// The reservation is a closed connection in the `TIME_WAIT` state, which outlives this process.
/// It blocks a socket without `SO_REUSEADDR`, such as this one, but not a node's listener.
fn reserve(port: u16) -> io::Result<()> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&address.into())?;
    // The port is usable even if a sandbox forbids the connection.
    let _ = enter_time_wait(&socket, address);
    Ok(())
}

fn enter_time_wait(socket: &Socket, address: SocketAddr) -> io::Result<()> {
    // Linux lets the node bind the port only if the closed connection also had this option.
    socket.set_reuse_address(true)?;
    socket.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    socket.listen(1)?;
    let _client = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
    // The side that closes first enters `TIME_WAIT`.
    drop(socket.accept()?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};

    use super::{free_ports, reserve};

    #[test]
    fn reserved_port_is_available_only_to_a_listener() {
        for port in free_ports(4).unwrap() {
            assert!(reserve(port).is_err());
            TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        }
    }
}
