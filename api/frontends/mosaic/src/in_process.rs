//! An in-process Mosaic server for simulations, which have no sockets.

use std::{fmt, net::IpAddr, sync::Arc};

use heliograph_cluster_api::ClusterServices;
use heliograph_server::{Io, MemoryBudget};
use heliograph_tasks::Supervisor;

use crate::{
    config::MosaicConfig,
    connected_client::Client,
    net::{
        connection::IO_TIMEOUT,
        stream::{self, Handlers},
    },
    services::Services,
};

/// Memory budget per client, in bytes. The budget holds several records of the maximum size.
const CLIENT_MEMORY_BYTES: usize = 16 << 20;

/// A Mosaic server that clients reach through in-memory pipes.
pub struct InProcessServer(Arc<Handlers>);

impl InProcessServer {
    /// Creates the server and waits until it has loaded the blocklist. Later changes to the
    /// blocklist are not applied.
    pub async fn open(config: &MosaicConfig, cluster: ClusterServices) -> Self {
        let Services { handlers, .. } = Services::new(config, &Supervisor::default(), cluster);
        handlers.blocklist.reload().await;
        Self(handlers)
    }

    /// Serves an unauthenticated single-stream client until the client closes the stream.
    pub fn serve(
        &self,
        stream: Box<dyn Io>,
        client_ip: IpAddr,
    ) -> impl Future<Output = ()> + Send + use<> {
        let client = Client::new(client_ip.into(), MemoryBudget::standalone(CLIENT_MEMORY_BYTES));
        stream::serve(stream, Arc::new(client), Arc::clone(&self.0), IO_TIMEOUT)
    }
}

impl fmt::Debug for InProcessServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("InProcessServer")
    }
}
