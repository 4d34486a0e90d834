//! A cluster gets its certificate from an authority by itself (Let's Encrypt's own test server, pebble).

use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    path::Path,
    process::{Child, Command, Stdio},
};

use serde_json::json;

use crate::{
    support,
    trio::{self, Node},
};

/// A process that ends with the test.
struct Beside(Child);

impl Drop for Beside {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A port that nobody listens at.
const NOBODY: u16 = 9;

/// Starts the authority: it finds `trio::HOST` on loopback, and looks at these ports, by plain HTTP and by TLS. Answers
/// its own two.
fn authority(dir: &Path, http: u16, tls: u16) -> (u16, u16, Vec<Beside>) {
    let [names, manage_names, listen, manage] = [0; 4].map(|_| support::free_port());
    let run = |command: &mut Command, name: &str| {
        let log = fs::File::create(dir.join(name)).unwrap();
        let errors = log.try_clone().unwrap();
        Beside(command.stdin(Stdio::null()).stdout(log).stderr(errors).spawn().unwrap())
    };
    let at = |port: u16| format!("127.0.0.1:{port}");
    let mut dns = Command::new("pebble-challtestsrv");
    dns.args(["-dns01", &at(names), "-management", &at(manage_names), "-defaultIPv6", ""]);
    dns.args(["-http01", "", "-https01", "", "-tlsalpn01", ""]);
    let config = json!({ "pebble": {
        "listenAddress": at(listen),
        "managementListenAddress": at(manage),
        "certificate": dir.join("tls/node-1-https.crt"),
        "privateKey": dir.join("tls/node-1-https.key"),
        "httpPort": http,
        "tlsPort": tls,
    }});
    fs::write(dir.join("pebble.json"), config.to_string()).unwrap();
    let mut pebble = Command::new("pebble");
    pebble.arg("-config").arg(dir.join("pebble.json")).args(["-dnsserver", &at(names)]);
    pebble.env("PEBBLE_VA_NOSLEEP", "1");
    (listen, manage, vec![run(&mut dns, "dns.log"), run(&mut pebble, "pebble.log")])
}

/// Three nodes without a certificate get one, each with `more` in its configuration. The authority looks at the ports
/// that `looks` says.
fn certified(
    dir: &Path,
    looks: impl Fn(&[Node]) -> (u16, u16),
    more: impl Fn(usize) -> String,
) -> (Vec<Node>, Vec<Beside>) {
    let mut nodes = trio::start(dir, 90);
    let (http, tls) = looks(&nodes);
    let (listen, manage, authority) = authority(dir, http, tls);
    fs::copy(dir.join("tls/client-ca.crt"), dir.join("tls/acme-ca.crt")).unwrap();
    let acme = format!(
        "\n[acme]\nnames = [\"{}\"]\ndirectory = \"https://127.0.0.1:{listen}/dir\"\n\
         contact = \"admin@example.org\"\nca-file = \"acme-ca.crt\"\n",
        trio::HOST
    );
    for node in &mut nodes {
        node.wait_until_ready();
    }
    for (at, node) in nodes.iter_mut().enumerate() {
        node.kill();
        node.reconfigure(|config| {
            let lines = config.lines().filter(|line| !line.contains("-https."));
            lines.collect::<Vec<_>>().join("\n") + &acme + &more(at)
        });
        node.restart();
    }
    // Whoever believes the authority alone now gets in, at each of them.
    let root = support::within(30, || {
        let request = format!("GET /roots/0 HTTP/1.0\r\nhost: {}\r\n\r\n", trio::HOST);
        let answer = trio::ask(&dir.join("tls"), manage, request.as_bytes());
        let answer = answer.ok_or("no answer")?;
        answer.find("-----BEGIN").map(|at| answer[at..].to_owned()).ok_or("no certificate")
    });
    fs::write(dir.join("tls/client-ca.crt"), root).unwrap();
    for node in &nodes {
        node.wait_until_ready();
        assert!(node.days_left("client") > 1.0);
    }
    let asked = nodes.iter().map(|node| node.log().matches("asking for a certificate").count());
    assert_eq!(asked.sum::<usize>(), 1, "once for all");
    (nodes, authority)
}

#[test]
fn a_cluster_gets_its_certificate_by_itself() {
    if !support::has("pebble") {
        eprintln!("skipped: there is no pebble");
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let looks = |nodes: &[Node]| (NOBODY, nodes[2].http);
    let (mut nodes, _authority) = certified(dir.path(), looks, |_| String::new());
    let (url, token) = (format!("http://127.0.0.1:{}", nodes[0].admin), dir.path().join("token"));
    let ask = ["cluster", "certificates", "--url", &url, "--token-file", token.to_str().unwrap()];
    let listed = support::heliograph(&ask);
    assert_eq!(support::text(&listed.stdout).matches("acme ").count(), 3, "{listed:?}");
    // It is not asked for again: all know it.
    nodes[0].kill();
    nodes[0].restart();
    nodes[0].wait_until_ready();
    assert!(!nodes[0].log().contains("BEGIN"), "no key in the log");
}

#[test]
fn a_cluster_behind_a_foreign_proxy_gets_it_by_plain_http() {
    if !support::has("pebble") {
        eprintln!("skipped: there is no pebble");
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let plain = [0; 3].map(|_| support::free_port());
    let listen = |at: usize| format!("http-listen = \"127.0.0.1:{}\"\n", plain[at]);
    let (_nodes, _authority) = certified(dir.path(), |_| (plain[1], NOBODY), listen);
    for port in plain {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        write!(stream, "GET /x HTTP/1.1\r\nhost: {}\r\n\r\n", trio::HOST).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        let to = format!("location: https://{}/x\r\n", trio::HOST);
        assert!(answer.starts_with("HTTP/1.1 308") && answer.contains(&to), "{answer}");
    }
}

#[test]
fn node_without_a_certificate_is_neither_ready_nor_healthy() {
    let dir = tempfile::tempdir().unwrap();
    support::init_tls(dir.path());
    let token = dir.path().join("token");
    fs::write(&token, "0123456789abcdef".repeat(2)).unwrap();
    let [client, health, admin] = [0; 3].map(|_| format!("127.0.0.1:{}", support::free_port()));
    let sections = format!(
        "[client]\nlisten = \"{client}\"\n[health]\nlisten = \"{health}\"\n\
         [admin]\nlisten = \"{admin}\"\ntoken-file = \"../token\"\n\
         [acme]\nnames = [\"{}\"]\ndirectory = \"https://127.0.0.1:{NOBODY}/dir\"\n",
        trio::HOST
    );
    let _node = Beside(support::serve_alone(dir.path(), "replicas = 1\nshards = 1", &sections));
    let port = support::HttpNode::new(&format!("http://{health}"));
    support::within(120, || match port.get("/readyz?exclude=certificate", "") {
        Some((200, _)) => Ok(()),
        other => Err(other),
    });
    let (code, problem) = port.get("/readyz", "").unwrap();
    assert!(code == 503 && problem.to_string().contains("client certificate"), "{problem}");

    let url = format!("http://{admin}");
    let args = ["cluster", "status", "--url", &url, "--token-file", token.to_str().unwrap()];
    let status = || support::text(&support::heliograph(&args).stdout);
    assert!(status().contains(": degraded, "), "{}", status());
    support::within(120, || match status() {
        status if status.contains("ALARM certificate-missing") => Ok(()),
        status => Err(status),
    });
    let metrics = port.get("/metrics", "").unwrap().1;
    let alarm = "heliograph_cluster_alarms{kind=\"certificate-missing\"} 1";
    assert!(metrics.as_str().unwrap().contains(alarm));
}
