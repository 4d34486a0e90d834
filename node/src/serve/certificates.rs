//! The certificates that this process serves with, and until when: in a metric, in the log from a
//! month before the first one ends, and for operators.

use std::{fs, path::PathBuf, sync::Arc, time::Duration};

use anyhow::Context as _;
use heliograph_contracts::admin::{CertificateEnd, CertificateKind as Kind};
use heliograph_server::Server;
use heliograph_transport::QuicNetwork;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{parts, renewal};
use crate::{
    clock::{self, DAY},
    config::{ClientTls, Config},
    doors::Acme,
    exit::{Failure, OrExit as _, Reason},
    metrics::CERTIFICATE_EXPIRY_TIME,
    pki::certificate::{self, WARNING_DAYS},
};

/// How often the log warns of one that ends soon.
const PAUSE: Duration = Duration::from_secs(DAY);

/// The files with the certificates that a node serves with.
pub(crate) fn certificate_files(config: &Config) -> Vec<(Kind, PathBuf)> {
    let [own, _] = renewal::peer_files(config);
    let mut files = vec![(Kind::Peer, own), (Kind::Ca, config.peer.ca_file.clone())];
    if config.client.tls == ClientTls::Required {
        files.extend(config.client.certificate_file.clone().map(|path| (Kind::Client, path)));
    }
    files
}

/// Until when the certificates are good.
#[derive(Debug, Default)]
pub(super) struct Certificates {
    /// Those that were read last.
    read: Mutex<Vec<CertificateEnd>>,
    /// Who gets the client port's; nobody where that is read.
    acme: Option<Acme>,
}

impl Certificates {
    pub(super) fn new(acme: Option<Acme>) -> Self {
        Self { read: Mutex::default(), acme }
    }

    /// Reads the ends of those that the configuration names.
    pub(super) fn read(&self, config: &Config) -> anyhow::Result<()> {
        let mut ends = Vec::new();
        for (kind, path) in certificate_files(config) {
            let end = fs::read(&path).map_err(anyhow::Error::new);
            let end = end.and_then(|pem| Ok(certificate::first_end(&pem)?));
            ends.push(CertificateEnd {
                kind,
                end: end.with_context(|| path.display().to_string())?,
            });
        }
        *self.read.lock() = ends;
        self.measure();
        Ok(())
    }

    fn measure(&self) {
        for CertificateEnd { kind, end } in self.ends() {
            // Alerts are about what clients are shown, whoever renews it.
            let which = if kind == Kind::Acme { Kind::Client } else { kind }.to_string();
            metrics::gauge!(CERTIFICATE_EXPIRY_TIME, "certificate" => which).set(end as f64);
        }
    }

    /// Reads all certificates again: the node's own, then those of the client port and the operators'
    /// port.
    ///
    /// # Errors
    /// With the first that cannot be used: it and those behind it stay as they were.
    pub(super) fn reload(
        &self,
        config: &Config,
        network: &QuicNetwork,
        server: &Server,
    ) -> Result<(), Failure> {
        let identity = parts::identity(config)?;
        let renewed = network.renew_identity(&identity).context("`peer.certificate-file`");
        renewed.or_exit(Reason::Configuration)?;
        let read = server.reload_tls(
            &parts::security(config, self.acme.as_ref()),
            &parts::admin_security(config, self.acme.as_ref()),
        );
        read.context("`client.certificate-file`").or_exit(Reason::Configuration)?;
        self.read(config).or_exit(Reason::Configuration)
    }

    /// Those that were read, and the one that was issued.
    pub(super) fn ends(&self) -> Vec<CertificateEnd> {
        let issued = self.acme.as_ref().and_then(|acme| *acme.end().borrow());
        let issued = issued.map(|end| CertificateEnd { kind: Kind::Acme, end });
        self.read.lock().iter().copied().chain(issued).collect()
    }

    /// Warns once a day of those that end soon, until `stopping`.
    pub(super) async fn watch(self: Arc<Self>, stopping: CancellationToken) {
        let mut days = tokio::time::interval(PAUSE);
        let mut issued = self.acme.as_ref().map(Acme::end);
        let watch = async {
            loop {
                tokio::select! {
                    _ = days.tick() => self.warn(clock::since_epoch().as_secs()),
                    () = changed(&mut issued) => self.measure(),
                }
            }
        };
        stopping.run_until_cancelled(watch).await;
    }

    fn warn(&self, now: u64) {
        for CertificateEnd { kind, end } in &*self.read.lock() {
            match end.checked_sub(now) {
                Some(left) if left > WARNING_DAYS * DAY => {}
                Some(left) => tracing::warn!(
                    certificate = %kind,
                    days = left / DAY,
                    "a certificate ends soon: renew it (docs/operations.md, Certificates)"
                ),
                None => tracing::error!(
                    certificate = %kind,
                    "a certificate has ended: nobody new connects until it is renewed"
                ),
            }
        }
    }
}

/// Waits until another certificate was issued; for ever where none is.
async fn changed(issued: &mut Option<watch::Receiver<Option<u64>>>) {
    let is_there = match issued {
        Some(issued) => issued.changed().await.is_ok(),
        None => false,
    };
    if !is_there {
        std::future::pending().await
    }
}
