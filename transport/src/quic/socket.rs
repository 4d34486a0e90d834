//! Binds two sockets on the same port number: a UDP socket for QUIC, and a TCP listener for the
//! connections that detect peer crashes.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
};

use socket2::{Domain, Socket, Type};

use super::BindError;
use crate::tripwire;

/// Maximum attempts to find a port that is free for both UDP and TCP.
const MAX_BIND_ATTEMPTS: u32 = 16;

/// Size of the UDP socket buffers. 4 MiB covers a 30 ms process pause at 1 Gbit/s. The kernel caps
/// it at `net.core.rmem_max` and `wmem_max`.
const UDP_BUFFER_BYTES: usize = 4 * 1024 * 1024;

/// Binds the UDP and TCP sockets. Must be called within a Tokio runtime.
pub(super) fn bind(
    listen: SocketAddr,
) -> Result<(UdpSocket, tripwire::Listener, SocketAddr), BindError> {
    let mut attempts = 1;
    loop {
        let udp = bind_udp(listen).map_err(BindError::socket("cannot bind the UDP socket"))?;
        let local_addr = udp
            .local_addr()
            .map_err(BindError::socket("cannot read the UDP socket's port number"))?;
        match tripwire::Listener::bind(local_addr) {
            Ok(tripwires) => return Ok((udp, tripwires, local_addr)),
            Err(source) => {
                let is_in_use = source.kind() == io::ErrorKind::AddrInUse;
                if listen.port() != 0 || !is_in_use || attempts == MAX_BIND_ATTEMPTS {
                    return Err(BindError::socket("cannot bind the TCP socket")(source));
                }
                attempts += 1;
            }
        }
    }
}

fn bind_udp(listen: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(listen), Type::DGRAM, None)?;
    if listen.is_ipv6() && listen.ip().is_unspecified() {
        socket.set_only_v6(false)?;
    }
    // Linux silently caps a buffer size that is too large, and macOS rejects it. Either way, the
    // socket works with smaller buffers.
    let _ = socket.set_recv_buffer_size(UDP_BUFFER_BYTES);
    let _ = socket.set_send_buffer_size(UDP_BUFFER_BYTES);
    let granted = socket.recv_buffer_size()?;
    if granted < UDP_BUFFER_BYTES {
        tracing::info!(
            granted,
            wanted = UDP_BUFFER_BYTES,
            "UDP buffers are smaller than requested; increase the kernel settings \
             net.core.rmem_max and net.core.wmem_max"
        );
    }
    socket.set_nonblocking(true)?;
    socket.bind(&listen.into())?;
    Ok(socket.into())
}
