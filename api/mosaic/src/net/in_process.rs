//! The server without ports, for simulations: they have no sockets.

use std::{fmt, net::IpAddr, sync::Arc};

use heliograph_cluster_api::Cluster;
use heliograph_server::{CpuBudget, Io, MemoryBudget};

use crate::{
    config::MosaicConfig,
    net::{
        connection::{Client, IO_TIMEOUT},
        stream,
    },
    state::MosaicState,
};

/// What a client may hold: some of the largest records.
const CLIENT_MEMORY_BYTES: usize = 16 << 20;

/// The Mosaic server of one node, which its clients reach by pipes.
pub struct InProcessServer(Arc<MosaicState>);

impl InProcessServer {
    /// Waits until the cluster answers. What operators hide later it does not learn.
    pub async fn open(config: &MosaicConfig, cluster: Cluster) -> Self {
        let state = MosaicState::new(config, Arc::default(), cluster, CpuBudget::default());
        state.reload_blocklist().await;
        Self(Arc::new(state))
    }

    /// Serves a client without a key, as over TCP, until it ends its stream.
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
        f.write_str("Piped")
    }
}
