//! The server without ports, for simulations: they have no sockets.

use std::{fmt, net::IpAddr, sync::Arc};

use heliograph_contracts::Cluster;
use heliograph_server::{Budget, CpuBudget, Io};

use crate::{
    config::Config,
    connection::{Client, PATIENCE},
    desk::Desk,
    stream,
};

/// What a client may hold: some of the largest records.
const BUDGET_BYTES: usize = 16 << 20;

/// The Mosaic server of one node, which its clients reach by pipes.
pub struct Piped(Arc<Desk>);

impl Piped {
    /// Waits until the cluster answers. What operators hide later it does not learn.
    pub async fn open(config: &Config, cluster: Cluster) -> Self {
        let desk = Desk::new(config, Arc::default(), cluster, CpuBudget::default());
        desk.look_at_hidden().await;
        Self(Arc::new(desk))
    }

    /// Serves a client without a key, as over TCP, until it ends its stream.
    pub fn serve(
        &self,
        stream: Box<dyn Io>,
        from: IpAddr,
    ) -> impl Future<Output = ()> + Send + use<> {
        let client = Client::new(from.into(), Budget::alone(BUDGET_BYTES));
        stream::serve(stream, Arc::new(client), Arc::clone(&self.0), PATIENCE)
    }
}

impl fmt::Debug for Piped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Piped")
    }
}
