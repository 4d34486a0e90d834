//! Ports that others have, told before anything starts.

use std::{
    io,
    net::{SocketAddr, TcpListener},
};

use super::{layout::DevLayout, ports::bind_tcp_and_udp};
use crate::exit::{ExitError, ExitReason};

/// A port that is taken.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum PortInUseError {
    /// Clients could not reach a node.
    #[error("node {node} needs port {} for HTTP, and it is taken ({source}); stop what uses it, or choose other ports with --http-port", .address.port())]
    Http {
        /// The node.
        node: u16,
        /// The address.
        address: SocketAddr,
        /// What the system says.
        source: io::Error,
    },
    /// Operators could not reach a node.
    #[error("node {node} needs port {} for its operators, and it is taken ({source}); stop what uses it (a node of an earlier run?)", .address.port())]
    Admin {
        /// The node.
        node: u16,
        /// The address.
        address: SocketAddr,
        /// What the system says.
        source: io::Error,
    },
    /// Peers could not reach a node.
    #[error("node {node} needs port {} to talk to its peers, and it is taken ({source}); stop what uses it (a node of an earlier run?)", .address.port())]
    Peer {
        /// The node.
        node: u16,
        /// The address.
        address: SocketAddr,
        /// What the system says.
        source: io::Error,
    },
}

/// Refuses to start when any port of the cluster is taken.
pub(super) fn ensure_ports_free(layout: &DevLayout) -> Result<(), ExitError> {
    for node in &layout.nodes {
        let (node, http, peer, admin) = (node.id, node.http, node.peer, node.admin);
        TcpListener::bind(http)
            .map(drop)
            .map_err(|source| PortInUseError::Http { node, address: http, source })
            .and_then(|()| {
                bind_tcp_and_udp(peer).map_err(|source| PortInUseError::Peer {
                    node,
                    address: peer,
                    source,
                })
            })
            .and_then(|()| {
                let in_use = |source| PortInUseError::Admin { node, address: admin, source };
                TcpListener::bind(admin).map(drop).map_err(in_use)
            })
            .map_err(|error| ExitError::new(ExitReason::AddressInUse, error))?;
    }
    Ok(())
}
