//! Tests of the certificates created by `init-tls`, using rustls handshakes.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, sync::Arc, time::Duration};

use heliograph_tls::provider;
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection,
    server::WebPkiClientVerifier,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _};

use heliograph_transport::{NodeId, identity::node_dns_name};

use super::{CLIENT_CA, InitTlsError, add_nodes, create, read_pair, renewal};
use crate::{
    clock,
    pki::{NodeSpec, cluster_file::ClusterFile},
};

const CLUSTER_ID: [u8; 16] = [9; 16];

fn nodes() -> Vec<NodeSpec> {
    ["1=localhost,10.0.0.1", "2=::1"].map(|spec| spec.parse().unwrap()).to_vec()
}

fn init_pki(dir: &Path) {
    create(dir, "test", CLUSTER_ID, &nodes(), clock::since_epoch()).unwrap();
}

fn chain(dir: &Path, name: &str) -> Vec<CertificateDer<'static>> {
    vec![CertificateDer::from_pem_file(dir.join(format!("{name}.crt"))).unwrap()]
}

fn key(dir: &Path, name: &str) -> PrivateKeyDer<'static> {
    PrivateKeyDer::from_pem_file(dir.join(format!("{name}.key"))).unwrap()
}

fn roots(dir: &Path, ca: &str) -> Arc<RootCertStore> {
    let mut store = RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(dir.join(format!("{ca}.crt"))).unwrap() {
        store.add(certificate.unwrap()).unwrap();
    }
    Arc::new(store)
}

/// A test clock that is the given number of days ahead of the real time. Tests use it to check
/// whether certificates are still valid in the future.
#[derive(Debug)]
struct FutureClock(u64);

impl rustls::time_provider::TimeProvider for FutureClock {
    fn current_time(&self) -> Option<UnixTime> {
        let days = Duration::from_secs(self.0 * 86_400);
        Some(UnixTime::since_unix_epoch(clock::since_epoch() + days))
    }
}

struct TlsConfigs {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

/// Builds TLS configurations for node `client` connecting to node `server`, `days` days from
/// now.
fn peer_configs(dir: &Path, server: &str, client: &str, days: u64) -> TlsConfigs {
    let store = roots(dir, "cluster-ca");
    let verifier =
        WebPkiClientVerifier::builder_with_provider(store.clone(), provider()).build().unwrap();
    let server_config = ServerConfig::builder_with_details(provider(), Arc::new(FutureClock(days)))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain(dir, server), key(dir, server))
        .unwrap();
    let client_config = ClientConfig::builder_with_details(provider(), Arc::new(FutureClock(days)))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(store)
        .with_client_auth_cert(chain(dir, client), key(dir, client))
        .unwrap();
    TlsConfigs { server: Arc::new(server_config), client: Arc::new(client_config) }
}

/// Builds TLS configurations for a node's client listener and a client that trusts the client
/// CA.
fn client_port_configs(dir: &Path, server: &str) -> TlsConfigs {
    let server_config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain(dir, server), key(dir, server))
        .unwrap();
    let client_config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots(dir, "client-ca"))
        .with_no_client_auth();
    TlsConfigs { server: Arc::new(server_config), client: Arc::new(client_config) }
}

/// Performs an in-memory TLS handshake. Fails if either side rejects it.
fn handshake(configs: &TlsConfigs, name: &str) -> Result<(), rustls::Error> {
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let mut client = ClientConnection::new(configs.client.clone(), name)?;
    let mut server = ServerConnection::new(configs.server.clone())?;
    while client.is_handshaking() || server.is_handshaking() {
        let mut wire = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut wire).unwrap();
        }
        server.read_tls(&mut wire.as_slice()).unwrap();
        server.process_new_packets()?;
        let mut wire = Vec::new();
        while server.wants_write() {
            server.write_tls(&mut wire).unwrap();
        }
        client.read_tls(&mut wire.as_slice()).unwrap();
        client.process_new_packets()?;
    }
    Ok(())
}

#[test]
fn mutual_tls_succeeds_only_for_matching_node_name() {
    let dir = tempfile::tempdir().unwrap();
    init_pki(dir.path());
    let configs = peer_configs(dir.path(), "node-1", "node-2", 0);
    handshake(&configs, &node_dns_name(NodeId(1), CLUSTER_ID)).unwrap();
    handshake(&configs, &node_dns_name(NodeId(2), CLUSTER_ID)).unwrap_err();
    handshake(&configs, &node_dns_name(NodeId(1), [8; 16])).unwrap_err();
}

#[test]
fn node_certificates_expire_after_397_days() {
    let dir = tempfile::tempdir().unwrap();
    init_pki(dir.path());
    let name = node_dns_name(NodeId(1), CLUSTER_ID);
    handshake(&peer_configs(dir.path(), "node-1", "node-2", 396), &name).unwrap();
    handshake(&peer_configs(dir.path(), "node-1", "node-2", 398), &name).unwrap_err();
}

#[test]
fn node_from_other_cluster_is_rejected() {
    let (cluster_a, cluster_b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    init_pki(cluster_a.path());
    init_pki(cluster_b.path());
    let TlsConfigs { server, .. } = peer_configs(cluster_a.path(), "node-1", "node-2", 0);
    let TlsConfigs { client, .. } = peer_configs(cluster_b.path(), "node-1", "node-2", 0);
    handshake(&TlsConfigs { server, client }, &node_dns_name(NodeId(1), CLUSTER_ID)).unwrap_err();
}

#[test]
fn https_certificates_match_hosts_and_cannot_authenticate_nodes() {
    let dir = tempfile::tempdir().unwrap();
    init_pki(dir.path());
    let configs = client_port_configs(dir.path(), "node-1-https");
    handshake(&configs, "localhost").unwrap();
    handshake(&configs, "10.0.0.1").unwrap();
    handshake(&configs, "10.0.0.2").unwrap_err();
    handshake(&client_port_configs(dir.path(), "node-2-https"), "::1").unwrap();
    // A node certificate is not valid for the client listener, and a client listener's
    // certificate is not valid for a node.
    handshake(&client_port_configs(dir.path(), "node-1"), "localhost").unwrap_err();
    let TlsConfigs { client, .. } = peer_configs(dir.path(), "node-1", "node-1-https", 0);
    let TlsConfigs { server, .. } = peer_configs(dir.path(), "node-1", "node-2", 0);
    handshake(&TlsConfigs { server, client }, &node_dns_name(NodeId(1), CLUSTER_ID)).unwrap_err();
}

#[test]
fn private_keys_have_mode_0600() {
    let dir = tempfile::tempdir().unwrap();
    init_pki(dir.path());
    let keys = ["cluster-ca", "client-ca", "node-1", "node-1-https", "node-2", "node-2-https"];
    for name in keys {
        let mode = fs::metadata(dir.path().join(format!("{name}.key"))).unwrap().permissions();
        assert_eq!(mode.mode() & 0o777, 0o600, "{name}");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2 * keys.len() + 1);
}

#[test]
fn existing_files_are_not_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    init_pki(dir.path());
    let before = fs::read(dir.path().join("cluster-ca.key")).unwrap();
    let error = create(dir.path(), "test", CLUSTER_ID, &nodes(), clock::since_epoch());
    assert!(matches!(error, Err(InitTlsError::AlreadyExists(_))));
    let error = add_nodes(dir.path(), &nodes()[..1], clock::since_epoch());
    assert!(matches!(error, Err(InitTlsError::AlreadyExists(_))));
    assert_eq!(fs::read(dir.path().join("cluster-ca.key")).unwrap(), before);
}

#[test]
fn conflicting_file_aborts_before_any_write() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("node-2-https.crt"), "").unwrap();
    create(dir.path(), "test", CLUSTER_ID, &nodes(), Duration::ZERO).unwrap_err();
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn added_node_is_trusted_by_cluster() {
    let dir = tempfile::tempdir().unwrap();
    init_pki(dir.path());
    let node_4: NodeSpec = "4=d.example".parse().unwrap();
    add_nodes(dir.path(), &[node_4], clock::since_epoch()).unwrap();
    let configs = peer_configs(dir.path(), "node-4", "node-1", 0);
    handshake(&configs, &node_dns_name(NodeId(4), CLUSTER_ID)).unwrap();
    handshake(&client_port_configs(dir.path(), "node-4-https"), "d.example").unwrap();
}

#[test]
fn handshakes_succeed_at_every_ca_rotation_step() {
    let dir = tempfile::tempdir().unwrap();
    init_pki(dir.path());
    let assert_handshakes_succeed = || {
        let configs = peer_configs(dir.path(), "node-1", "node-2", 0);
        handshake(&configs, &node_dns_name(NodeId(1), CLUSTER_ID)).unwrap();
        handshake(&client_port_configs(dir.path(), "node-1-https"), "localhost").unwrap();
    };
    // Start the CA rotation twice, as an operator would after an interruption. TLS handshakes must
    // still succeed after each run.
    for _ in 0..2 {
        renewal::rotate_cas(dir.path(), clock::since_epoch()).unwrap();
        let error = renewal::retire_old_cas(dir.path()).unwrap_err();
        assert!(error.to_string().contains("Run --renew"), "{error}");
        assert_handshakes_succeed();
    }
    assert_eq!(renewal::renew(dir.path(), clock::since_epoch().into()).unwrap(), [1, 2]);
    assert_handshakes_succeed();
    renewal::retire_old_cas(dir.path()).unwrap();
    assert_handshakes_succeed();
}

#[test]
fn replaced_client_ca_is_kept() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    init_pki(dir.path());
    init_pki(other.path());
    let key_of = |name: &str| read_pair(dir.path(), name).unwrap().key;
    let (old_key, now) = (key_of(CLIENT_CA), clock::since_epoch());
    let restored = read_pair(other.path(), CLIENT_CA).unwrap();
    // A repeated call must not overwrite the CA that the first call has kept.
    for _ in 0..2 {
        renewal::replace_client_ca(dir.path(), &restored, now).unwrap();
        assert_eq!(key_of(CLIENT_CA), restored.key);
        assert_eq!(key_of(&format!("replaced-client-ca-{}", now.as_secs())), old_key);
    }
}

#[test]
fn add_rejects_missing_cluster_file_and_duplicate_ids() {
    let dir = tempfile::tempdir().unwrap();
    let node_4: NodeSpec = "4=d.example".parse().unwrap();
    let error = add_nodes(dir.path(), &[node_4], clock::since_epoch()).unwrap_err();
    assert_eq!(
        error.to_string(),
        format!("cannot access {}", dir.path().join("cluster.toml").display())
    );
    let duplicates = ["4=a", "4=b"].map(|spec| spec.parse().unwrap());
    let error = add_nodes(dir.path(), &duplicates, clock::since_epoch()).unwrap_err();
    assert_eq!(error.to_string(), "node 4 is specified twice");
}

#[test]
fn cluster_file_lists_id_and_member_addresses() {
    let dir = tempfile::tempdir().unwrap();
    init_pki(dir.path());
    let text = fs::read_to_string(dir.path().join("cluster.toml")).unwrap();
    let members = vec![(1, "localhost:7400".to_owned()), (2, "[::1]:7400".to_owned())];
    assert_eq!(
        ClusterFile::parse(&text).unwrap(),
        ClusterFile { cluster_id: CLUSTER_ID, members, seeds: Vec::new() }
    );
    ClusterFile::parse("[cluster]\nid = \"00\"\nmembers = []").unwrap_err();
    ClusterFile::parse("").unwrap_err();
}
