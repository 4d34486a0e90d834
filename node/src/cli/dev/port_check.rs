//! Checks that the cluster's ports are free before any node starts.

use std::{
    io,
    net::{SocketAddr, TcpListener},
};

use super::{layout::DevLayout, ports::bind_tcp_and_udp};
use crate::exit::{ExitError, ExitReason};

/// An error for a port that another process is using.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum PortInUseError {
    /// A node's HTTP port is in use.
    #[error("cannot bind HTTP port {} for node {node} ({source}); stop the process that uses it, or \
         choose other ports with --http-port", .address.port())]
    Http {
        /// The node id.
        node: u16,
        /// The address that could not be bound.
        address: SocketAddr,
        /// The error returned by `bind`.
        source: io::Error,
    },
    /// A node's admin port is in use.
    #[error("cannot bind admin port {} for node {node} ({source}); stop the process that uses it, \
         which may be a node from an earlier run", .address.port())]
    Admin {
        /// The node id.
        node: u16,
        /// The address that could not be bound.
        address: SocketAddr,
        /// The error returned by `bind`.
        source: io::Error,
    },
    /// A node's peer port is in use.
    #[error("cannot bind peer port {} for node {node} ({source}); stop the process that uses it, \
         which may be a node from an earlier run", .address.port())]
    Peer {
        /// The node id.
        node: u16,
        /// The address that could not be bound.
        address: SocketAddr,
        /// The error returned by `bind`.
        source: io::Error,
    },
}

/// Returns an error if the HTTP, peer or admin port of any node is in use.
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
