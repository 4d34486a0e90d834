//! Test helper that runs three nodes with TLS on loopback, configured as in production.

use std::{
    fs,
    net::TcpStream,
    path::{Path, PathBuf},
    sync::Arc,
};

use heliograph_http_testkit::{Request, Response};
use heliograph_testkit::{eventually_blocking, secs};
use rustix::process::Signal;
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned, SupportedProtocolVersion,
};
use rustls_pki_types::{CertificateDer, ServerName, pem::PemObject as _};
use tokio_rustls::TlsConnector;

use crate::{
    node_process::NodeProcess,
    support::{self, utf8},
};

/// The host name that clients use to reach the cluster. The documentation uses the same name.
pub(crate) const HOST: &str = "relay.example.org";

const DAY_SECONDS: f64 = 86_400.0;

/// A node of the TLS test cluster. The process is killed on drop.
pub(crate) struct TlsNode {
    pub(crate) process: NodeProcess,
    tls: PathBuf,
    config: PathBuf,
    pub(crate) http: u16,
    pub(crate) admin: u16,
}

impl TlsNode {
    fn start(dir: &Path, id: u16, cluster: &str, peer: u16, edit: fn(&str) -> String) -> Self {
        let (http, admin) = (support::free_port(), support::free_port());
        let text = format!(
            "{cluster}\n[node]\nid = {id}\ndata-dir = \"../data-{id}\"\n\n\
             [peer]\nlisten = \"127.0.0.1:{peer}\"\ncertificate-file = \"node-{id}.crt\"\n\
             private-key-file = \"node-{id}.key\"\nca-file = \"cluster-ca.crt\"\n\n\
             [client]\nlisten = \"127.0.0.1:{http}\"\ncertificate-file = \"node-{id}-https.crt\"\n\
             private-key-file = \"node-{id}-https.key\"\n\n\
             [admin]\nlisten = \"127.0.0.1:{admin}\"\ntoken-file = \"../token\"\n\n{}{}",
            support::METRICS_CONFIG,
            support::LIMITS_CONFIG
        );
        Self::spawn(dir, id, &edit(&text), http, admin)
    }

    /// Starts a node with the configuration `text`, which listens on the ports `http` and `admin`.
    pub(crate) fn spawn(dir: &Path, id: u16, text: &str, http: u16, admin: u16) -> Self {
        let tls = dir.join("tls");
        let config = tls.join(format!("heliograph-{id}.toml"));
        fs::write(&config, text).unwrap();
        support::allow_new_cluster(&dir.join(format!("data-{id}")));
        Self { process: NodeProcess::start(&config), tls, config, http, admin }
    }

    /// Sends a GET request to the client port.
    pub(crate) fn get(&self, path: &str) -> Option<Response> {
        send_request(&self.tls, self.http, Request::get(path))
    }

    /// Rewrites the node's configuration file. The change takes effect at the next start.
    pub(crate) fn reconfigure(&self, change: impl Fn(&str) -> String) {
        let config = fs::read_to_string(&self.config).unwrap();
        fs::write(&self.config, change(&config)).unwrap();
    }

    pub(crate) fn wait_until_ready(&self) {
        eventually_blocking(secs(120), || match self.get("/readyz") {
            Some(response) if response.status == 200 => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }

    /// Returns the sum of all metric samples whose line starts with `series`.
    pub(crate) fn metric(&self, series: &str) -> f64 {
        let response = self.get("/metrics").unwrap().text();
        let values = response.lines().filter_map(|line| line.strip_prefix(series));
        values.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    }

    /// Returns the number of days until a certificate expires.
    pub(crate) fn days_left(&self, certificate: &str) -> f64 {
        let name = "heliograph_node_certificate_expiry_time_seconds";
        let expiry = self.metric(&format!("{name}{{certificate=\"{certificate}\"}}"));
        (expiry - support::unix_seconds() as f64) / DAY_SECONDS
    }

    /// Sends SIGHUP and waits until the node logs that it has reloaded its certificates.
    pub(crate) fn reload(&self) {
        const RELOADED_MESSAGE: &str = "reloaded certificates";
        let before = self.process.log().matches(RELOADED_MESSAGE).count();
        self.process.signal(Signal::HUP);
        eventually_blocking(secs(30), || {
            match self.process.log().matches(RELOADED_MESSAGE).count() {
                count if count > before => Ok(()),
                _ => Err(self.process.log()),
            }
        });
    }
}

pub(crate) fn init_tls(dir: &Path, args: &[&str]) {
    let tls = dir.join("tls");
    let output =
        support::heliograph(&[&["init-tls", "--dir", tls.to_str().unwrap()], args].concat());
    assert!(output.status.success(), "{}", utf8(&output.stderr));
}

/// A TLS client connection to a node.
pub(crate) type TlsStream = StreamOwned<ClientConnection, TcpStream>;

/// Returns a TLS configuration that trusts only the CAs in `client-ca.crt` in the `tls` directory.
fn client_config(tls: &Path, versions: &[&'static SupportedProtocolVersion]) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_file_iter(tls.join("client-ca.crt")).unwrap() {
        roots.add(root.unwrap()).unwrap();
    }
    let provider = heliograph_tls::provider();
    let config = ClientConfig::builder_with_provider(provider);
    let config = config.with_protocol_versions(versions).unwrap();
    Arc::new(config.with_root_certificates(roots).with_no_client_auth())
}

/// Connects to a loopback port with TLS.
pub(crate) fn connect(
    tls: &Path,
    port: u16,
    versions: &[&'static SupportedProtocolVersion],
) -> Option<TlsStream> {
    let name = ServerName::try_from(HOST).unwrap();
    let tls = ClientConnection::new(client_config(tls, versions), name).unwrap();
    Some(StreamOwned::new(tls, TcpStream::connect(("127.0.0.1", port)).ok()?))
}

/// Sends a request to a loopback port with TLS. Returns `None` if there is no response.
pub(crate) fn send_request(tls: &Path, port: u16, request: Request) -> Option<Response> {
    let connector = TlsConnector::from(client_config(tls, rustls::DEFAULT_VERSIONS));
    // A proxy may hold a request while a node restarts.
    let request = request.header("host", format!("{HOST}:{port}")).timeout(secs(120));
    support::block_on(async {
        let tcp = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.ok()?;
        let stream = connector.connect(ServerName::try_from(HOST).unwrap(), tcp).await.ok()?;
        request.send_over(stream).await.ok()
    })
}

/// Starts three nodes whose certificates are valid for `days` days.
pub(crate) fn start(dir: &Path, days: u16) -> Vec<TlsNode> {
    start_with(dir, days, str::to_owned)
}

/// Like [`start`], but applies `edit` to each node's configuration.
pub(crate) fn start_with(dir: &Path, days: u16, edit: fn(&str) -> String) -> Vec<TlsNode> {
    let mut args = vec!["--days".to_owned(), days.to_string()];
    for id in 1..=3 {
        args.extend(["--node".to_owned(), format!("{id}=127.0.0.1,{HOST},[::1]")]);
    }
    init_tls(dir, &args.iter().map(String::as_str).collect::<Vec<_>>());
    fs::write(dir.join("token"), "0123456789abcdef".repeat(2)).unwrap();
    let cluster_toml = fs::read_to_string(dir.join("tls/cluster.toml")).unwrap();
    let id = cluster_toml.lines().find(|line| line.starts_with("id = ")).unwrap();
    let ports = [0; 3].map(|_| support::free_port());
    let member =
        |(id, port): (u16, u16)| format!("{{ id = {id}, address = \"127.0.0.1:{port}\" }}");
    let members: Vec<String> = (1..).zip(ports).map(member).collect();
    let cluster = format!("[cluster]\n{id}\nshards = 1\nmembers = [{}]\n", members.join(", "));
    let nodes = (1..).zip(ports).map(|(id, port)| TlsNode::start(dir, id, &cluster, port, edit));
    nodes.collect()
}
