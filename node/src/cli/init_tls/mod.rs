//! `heliograph init-tls`: makes what a cluster needs to trust itself, and tells what to do next.

pub(crate) mod args;
pub(crate) mod renewal;

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use heliograph_transport::{NodeId, identity::node_dns_name};

use crate::{
    cli::console::outln,
    clock,
    exit::{ExitError, ExitReason, OrExit as _},
    fs_util::{self, FileMode},
    pki::{
        InitTlsArgs, NodeSpec,
        ca::{CertificateAuthority, CertifiedKeyPem, Validity},
        certificate::{self, ParseCertificateError},
        cluster_file::{ClusterFile, ClusterFileError, peer_address},
    },
};

/// The cluster's id and members.
pub(crate) const CLUSTER_FILE: &str = "cluster.toml";
/// What opens the operators' ports.
const ADMIN_TOKEN_FILE: &str = "admin-token";
/// The authority that signs nodes.
pub(crate) const CLUSTER_CA: &str = "cluster-ca";
/// The authority that signs client ports.
pub(crate) const CLIENT_CA: &str = "client-ca";

/// Before this many seconds a certificate that ends is replaced by whoever can.
const RENEWAL_WINDOW_SECS: u64 = certificate::EXPIRY_WARNING_DAYS * clock::SECS_PER_DAY;

/// Why nothing was made.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum InitTlsError {
    /// A file that would be written is there.
    #[error(
        "{0} exists already and is not overwritten: nodes may be using it. Choose another --dir, or sign one more node with --add-node"
    )]
    AlreadyExists(PathBuf),
    /// Two nodes share an id.
    #[error("node {0} is named twice")]
    DuplicateNode(u16),
    /// A file cannot be read or written.
    #[error("cannot use {path}")]
    Io {
        /// The file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The directory is not one of `init-tls`.
    #[error("{path} cannot be used")]
    InvalidClusterFile {
        /// The file.
        path: PathBuf,
        /// Why.
        source: ClusterFileError,
    },
    /// A certificate cannot be made.
    #[error("cannot make a certificate")]
    GenerateCertificate(#[from] rcgen::Error),
    /// A certificate that is there cannot be read.
    #[error("cannot read a certificate")]
    ParseCertificate(#[from] ParseCertificateError),
}

/// Files of one node, without their directory.
pub(crate) fn node_file_stems(id: u16) -> [String; 2] {
    [format!("node-{id}"), format!("node-{id}-https")]
}

/// Runs the command.
pub(crate) fn run(args: &InitTlsArgs) -> Result<(), ExitError> {
    execute(args).or_exit(ExitReason::Configuration)
}

fn execute(args: &InitTlsArgs) -> Result<(), InitTlsError> {
    let dir = &args.dir;
    let validity = Validity { start: clock::since_epoch(), days: args.days };
    if args.renew {
        renewal::print_renewed(dir, &renewal::renew(dir, validity)?);
    } else if args.new_authorities {
        renewal::rotate_cas(dir, validity.start)?;
        renewal::print_rotated(dir);
    } else if args.retire_authorities {
        renewal::retire_old_cas(dir)?;
        renewal::print_retired(dir);
    } else if args.add_node.is_empty() {
        let mut cluster_id = [0; 16];
        getrandom::fill(&mut cluster_id).expect("the operating system gives randomness");
        create(dir, &args.cluster_name, cluster_id, &args.node, validity)?;
        let mut token = [0; 32];
        getrandom::fill(&mut token).expect("the operating system gives randomness");
        let token = hex::encode(token) + "\n";
        create_file(&dir.join(ADMIN_TOKEN_FILE), token.as_bytes(), FileMode::Private)?;
        write_node_configs(dir, &args.node)?;
        print_created(dir, &args.node, validity.days);
    } else {
        add_nodes(dir, &args.add_node, validity)?;
        write_node_configs(dir, &args.add_node)?;
        print_added(dir, &args.add_node);
    }
    Ok(())
}

/// Makes both authorities and the certificates of `nodes` in `dir`. Nothing is overwritten.
pub(crate) fn create(
    dir: &Path,
    cluster_name: &str,
    cluster_id: [u8; 16],
    nodes: &[NodeSpec],
    validity: impl Into<Validity>,
) -> Result<(), InitTlsError> {
    let validity = validity.into();
    let now = validity.start;
    check_no_conflicts(
        dir,
        nodes,
        &[CLUSTER_FILE, "cluster-ca.crt", "client-ca.crt", ADMIN_TOKEN_FILE],
    )?;
    fs_util::create_private_dir(dir).map_err(io_error(dir))?;
    let (cluster_ca, cluster_pair) =
        CertificateAuthority::create(&format!("{cluster_name} cluster CA"), now)?;
    let (client_ca, client_pair) =
        CertificateAuthority::create(&format!("{cluster_name} client CA"), now)?;
    write_pair(dir, CLUSTER_CA, &cluster_pair)?;
    write_pair(dir, CLIENT_CA, &client_pair)?;
    sign_nodes(dir, nodes, cluster_id, [&cluster_ca, &client_ca], validity, write_pair)?;
    // Last: a directory with a roster is complete.
    let cluster_toml = ClusterFile::new(cluster_id, nodes).to_toml(cluster_name);
    create_file(&dir.join(CLUSTER_FILE), cluster_toml.as_bytes(), FileMode::Public)
}

/// Writes a configuration for each of `nodes`, whose certificates are in `dir`.
fn write_node_configs(dir: &Path, nodes: &[NodeSpec]) -> Result<(), InitTlsError> {
    let (cluster, has_admin_token) = (read_cluster_file(dir)?, dir.join(ADMIN_TOKEN_FILE).exists());
    for NodeSpec { id, .. } in nodes {
        let text = cluster.node_config(*id, has_admin_token);
        create_file(&dir.join(format!("node-{id}.toml")), text.as_bytes(), FileMode::Public)?;
    }
    Ok(())
}

/// Signs `nodes` with the authorities in `dir`.
pub(crate) fn add_nodes(
    dir: &Path,
    nodes: &[NodeSpec],
    validity: impl Into<Validity>,
) -> Result<(), InitTlsError> {
    let validity = validity.into();
    check_no_conflicts(dir, nodes, &[])?;
    sign_with_existing_cas(dir, nodes, validity, write_pair)
}

/// Signs `nodes` with the authorities in `dir`, and leaves what they get to `write`.
pub(crate) fn sign_with_existing_cas(
    dir: &Path,
    nodes: &[NodeSpec],
    validity: Validity,
    write: WritePair,
) -> Result<(), InitTlsError> {
    let cluster_id = read_cluster_file(dir)?.cluster_id;
    let cluster_ca = CertificateAuthority::load(&read_pair(dir, CLUSTER_CA)?)?;
    let client_ca = CertificateAuthority::load(&read_pair(dir, CLIENT_CA)?)?;
    sign_nodes(dir, nodes, cluster_id, [&cluster_ca, &client_ca], validity, write)
}

/// Signs the nodes in `dir` anew where the first of their certificates ends within a month.
pub(crate) fn renew_if_due(dir: &Path, now: Duration) -> Result<(), InitTlsError> {
    let [peer, _] = node_file_stems(1);
    let not_after =
        certificate::earliest_expiry(read_file(&dir.join(format!("{peer}.crt")))?.as_bytes())?;
    if not_after.saturating_sub(now.as_secs()) < RENEWAL_WINDOW_SECS {
        renewal::renew(dir, now.into())?;
    }
    Ok(())
}

/// Who belongs to the cluster whose certificates are in `dir`.
pub(crate) fn read_cluster_file(dir: &Path) -> Result<ClusterFile, InitTlsError> {
    let path = dir.join(CLUSTER_FILE);
    ClusterFile::parse(&read_file(&path)?)
        .map_err(|source| InitTlsError::InvalidClusterFile { path, source })
}

/// Puts a pair in a directory, under a name.
type WritePair = fn(&Path, &str, &CertifiedKeyPem) -> Result<(), InitTlsError>;

fn sign_nodes(
    dir: &Path,
    nodes: &[NodeSpec],
    cluster_id: [u8; 16],
    [cluster_ca, client_ca]: [&CertificateAuthority; 2],
    validity: Validity,
    write: WritePair,
) -> Result<(), InitTlsError> {
    for node in nodes {
        let [peer, https] = node_file_stems(node.id);
        let name = node_dns_name(NodeId(node.id), cluster_id);
        write(dir, &peer, &cluster_ca.sign_node(name, validity)?)?;
        let server = client_ca.sign_server(&peer, node.hosts.clone(), validity)?;
        write(dir, &https, &server)?;
    }
    Ok(())
}

/// Looks before anything is written: half a set of certificates helps nobody.
fn check_no_conflicts(
    dir: &Path,
    nodes: &[NodeSpec],
    shared_files: &[&str],
) -> Result<(), InitTlsError> {
    let mut seen = BTreeSet::new();
    if let Some(node) = nodes.iter().find(|node| !seen.insert(node.id)) {
        return Err(InitTlsError::DuplicateNode(node.id));
    }
    let files_for_node = |node: &NodeSpec| {
        let [peer, https] = node_file_stems(node.id);
        [format!("{peer}.crt"), format!("{https}.crt"), format!("{peer}.toml")]
    };
    let node_names = nodes.iter().flat_map(files_for_node);
    let names = shared_files.iter().map(|name| (*name).to_owned()).chain(node_names);
    match names.map(|name| dir.join(name)).find(|path| path.exists()) {
        Some(path) => Err(InitTlsError::AlreadyExists(path)),
        None => Ok(()),
    }
}

pub(crate) fn io_error(path: &Path) -> impl FnOnce(io::Error) -> InitTlsError {
    let path = path.to_owned();
    move |source| match source.kind() {
        io::ErrorKind::AlreadyExists => InitTlsError::AlreadyExists(path),
        _ => InitTlsError::Io { path, source },
    }
}

fn create_file(path: &Path, content: &[u8], access: FileMode) -> Result<(), InitTlsError> {
    fs_util::create_new(path, content, access).map_err(io_error(path))
}

fn write_pair(dir: &Path, name: &str, pair: &CertifiedKeyPem) -> Result<(), InitTlsError> {
    create_file(&dir.join(format!("{name}.key")), pair.key.as_bytes(), FileMode::Private)?;
    create_file(&dir.join(format!("{name}.crt")), pair.certificate.as_bytes(), FileMode::Public)
}

pub(crate) fn read_file(path: &Path) -> Result<String, InitTlsError> {
    fs::read_to_string(path).map_err(io_error(path))
}

pub(crate) fn read_pair(dir: &Path, name: &str) -> Result<CertifiedKeyPem, InitTlsError> {
    Ok(CertifiedKeyPem {
        certificate: read_file(&dir.join(format!("{name}.crt")))?,
        key: read_file(&dir.join(format!("{name}.key")))?,
    })
}

fn print_created(dir: &Path, nodes: &[NodeSpec], days: u64) {
    let path = dir.display();
    outln!("Made in {path}:");
    outln!("  cluster.toml             the cluster's id and members, for every configuration");
    outln!("  cluster-ca.crt, .key     signs nodes; keep the key off the nodes");
    outln!("  client-ca.crt, .key      signs client ports; clients trust the .crt");
    outln!("  admin-token              opens the operators' ports");
    print_nodes(nodes);
    let id = nodes.first().map_or(1, |node| node.id);
    outln!();
    outln!("Next, for each node (here node {id}):");
    outln!(
        "  1. copy cluster-ca.crt, admin-token, node-{id}.* and node-{id}-https.* to it, no other key"
    );
    outln!("  2. heliograph serve --config node-{id}.toml");
    outln!(
        "     or, where the Debian package is installed, from the directory that they were copied to:"
    );
    outln!(
        "     sudo install -g heliograph -m 640 -t /etc/heliograph cluster-ca.crt admin-token node-{id}.* node-{id}-https.*"
    );
    outln!("     sudo mv /etc/heliograph/node-{id}.toml /etc/heliograph/heliograph.toml");
    outln!("     sudo systemctl start heliograph");
    outln!(
        "\nCertificates of nodes and client ports are good for {days} days, the CAs for 10 years;"
    );
    outln!(
        "`heliograph init-tls --dir {path} --renew` makes new ones, and nothing restarts for it."
    );
}

fn print_added(dir: &Path, nodes: &[NodeSpec]) {
    outln!("Signed in {}:", dir.display());
    print_nodes(nodes);
    outln!("\nThen let the cluster know; other nodes' configurations stay as they are:");
    for node in nodes {
        outln!("  heliograph cluster join {} --address {} …", node.id, peer_address(node));
    }
}

fn print_nodes(nodes: &[NodeSpec]) {
    for node in nodes {
        let [peer, https] = node_file_stems(node.id);
        outln!("  {:<24} proves node {} to its peers", format!("{peer}.crt, .key"), node.id);
        let hosts = node.hosts.join(", ");
        outln!("  {:<24} its client port, for {hosts}", format!("{https}.crt, .key"));
        outln!("  {:<24} its configuration", format!("{peer}.toml"));
    }
}
