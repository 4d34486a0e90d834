//! Tests a cluster whose nodes and clients use only IPv6.

use std::net::TcpStream;

use heliograph_testkit::{eventually_blocking, secs};

use crate::{
    support::{self, utf8},
    tls_cluster,
};

#[test]
#[ignore = "requires the address ::1"]
fn interop_ipv6_only_cluster_delivers_messages_and_detects_crashes() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes =
        tls_cluster::start_with(dir.path(), 397, |config| config.replace("127.0.0.1", "[::1]"));
    let run = |port: u16, args: &[&str]| {
        let url = format!("https://[::1]:{port}");
        let mut command = support::command_in_home(dir.path());
        command.args(args).args(["--url", &url]);
        // Without `--ca-file`, the command must fall back to the system's trust store.
        command.env("SSL_CERT_FILE", dir.path().join("tls/client-ca.crt"));
        eventually_blocking(secs(120), || match command.output().unwrap() {
            output if output.status.success() => Ok(utf8(&output.stdout)),
            output => Err(utf8(&output.stderr)),
        })
    };
    let (key, token) = (dir.path().join("device.key"), dir.path().join("token"));
    let (url, token) = (format!("http://[::1]:{}", nodes[0].admin), token.to_str().unwrap());
    eventually_blocking(secs(120), || {
        let output =
            support::heliograph(&["cluster", "status", "--url", &url, "--token-file", token]);
        if output.status.success() { Ok(()) } else { Err(output) }
    });
    assert!(TcpStream::connect(("127.0.0.1", nodes[0].http)).is_err());

    let device = ["--device", "alice", "--key-file", key.to_str().unwrap()];
    let send = ["send", "--to", "alice", "--unencrypted", "--text", "over IPv6"];
    run(nodes[0].http, &[&send[..], &device].concat());
    nodes[0].process.kill();
    // Only the TCP connection between the nodes reports a crash in this way.
    eventually_blocking(secs(60), || match nodes[1].process.log() {
        log if log.contains("peer process exited") => Ok(()),
        log => Err(log),
    });
    let received = run(nodes[2].http, &[&["receive"][..], &device].concat());
    assert!(received.contains("over IPv6"), "{received}");
}
