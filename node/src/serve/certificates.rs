//! The certificates that this process serves with, and until when: in a metric, in the log from a
//! month before the first one ends, and for operators.

use std::{fs, path::PathBuf, sync::Arc, time::Duration};

use anyhow::Context as _;
use heliograph_contracts::admin::{AlarmKind, Alarms, CertificateEnd, CertificateKind as Kind};
use heliograph_server::Server;
use heliograph_transport::QuicNetwork;
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};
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
/// The interval at which the node checks that it has a valid client certificate.
const ALARM_INTERVAL: Duration = Duration::from_secs(1);
/// The time after startup in which a missing ACME certificate raises no alarm. The node must first
/// read the certificate from the cluster, or complete the first order.
const ACME_GRACE: Duration = Duration::from_secs(15);

const NOT_ISSUED: &str = "The node has no certificate from the ACME certificate authority, so \
    clients cannot connect. Search the logs of all nodes for `got no certificate`, and check that \
    `acme.names` resolve to the cluster.";
const EXPIRED: &str = "The client certificate has expired, so clients cannot connect. Check the \
    node's clock and renew the certificate: see docs/operations.md, Certificates.";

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

    /// Returns whether the client certificate comes from ACME and the node does not have it yet.
    pub(super) fn awaits_acme(&self) -> bool {
        self.acme.as_ref().is_some_and(|acme| acme.end().borrow().is_none())
    }

    /// Raises or clears the alarm for the client certificate. `now` is in Unix seconds.
    fn update_alarm(&self, alarms: &Alarms, uptime: Duration, now: u64) {
        let is_expired = |certificate: &CertificateEnd| {
            matches!(certificate.kind, Kind::Client | Kind::Acme) && certificate.end <= now
        };
        if self.awaits_acme() && uptime >= ACME_GRACE {
            alarms.raise(AlarmKind::CertificateMissing, None, NOT_ISSUED);
        } else if self.ends().iter().any(is_expired) {
            alarms.raise(AlarmKind::CertificateMissing, None, EXPIRED);
        } else {
            alarms.clear(AlarmKind::CertificateMissing, None);
        }
    }

    /// Keeps the alarm up to date and warns daily of certificates that expire soon.
    pub(super) async fn watch(self: Arc<Self>, alarms: Alarms, stopping: CancellationToken) {
        let (started, mut checks) = (Instant::now(), tokio::time::interval(ALARM_INTERVAL));
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut days = tokio::time::interval(PAUSE);
        let mut issued = self.acme.as_ref().map(Acme::end);
        let watch = async {
            loop {
                tokio::select! {
                    _ = days.tick() => self.warn(clock::since_epoch().as_secs()),
                    () = changed(&mut issued) => self.measure(),
                    _ = checks.tick() => {
                        let now = clock::since_epoch().as_secs();
                        self.update_alarm(&alarms, started.elapsed(), now);
                    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_client_certificate_raises_the_alarm_until_it_is_renewed() {
        let (certificates, alarms) = (Certificates::default(), Alarms::default());
        for (kind, end, is_raised) in [
            (Kind::Client, 101, false),
            (Kind::Client, 100, true),
            (Kind::Client, 200, false),
            (Kind::Peer, 100, false),
        ] {
            *certificates.read.lock() = vec![CertificateEnd { kind, end }];
            certificates.update_alarm(&alarms, Duration::ZERO, 100);
            assert_eq!(alarms.is_active(AlarmKind::CertificateMissing), is_raised, "{kind} {end}");
        }
    }
}
