//! Tests the client commands against a real node that serves HTTPS with certificates from
//! `init-tls`.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::{Command, Output, Stdio},
};

use heliograph_client::{ApiKey, Client, ClientConfig, FileNotification};
use heliograph_cluster_api::model::DeviceId;
use heliograph_testkit::{eventually_blocking, secs};
use serde_json::Value;

use crate::{node_process::NodeProcess, support};

/// A single node that serves HTTPS. The process is killed on drop.
struct HttpsNode {
    process: NodeProcess,
    url: String,
    dir: tempfile::TempDir,
}

impl HttpsNode {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        support::init_tls(dir.path());
        let https = support::free_port();
        let sections = format!(
            "[client]\nlisten = \"127.0.0.1:{https}\"\ncertificate-file = \"node-1-https.crt\"\n\
             private-key-file = \"node-1-https.key\"\n\n[log]\nformat = \"json\"\n"
        );
        let process = NodeProcess::start(support::configure_single_node(dir.path(), "", &sections));
        process.wait_for_log("\"ready\"");
        Self { process, url: format!("https://127.0.0.1:{https}"), dir }
    }

    /// Builds a client command with the URL, device, key file and CA arguments set.
    fn client_command(&self, command: &str, device: &str, ca: &str) -> Command {
        let mut cmd = support::command();
        cmd.args(command.split(' '))
            .args(["--url", &self.url, "--device", device, "--output", "json"])
            .arg("--key-file")
            .arg(self.dir.path().join(format!("{device}.key")))
            .arg("--ca-file")
            .arg(self.dir.path().join("tls").join(ca));
        cmd
    }

    fn send(&self, args: &[&str]) -> Output {
        let mut cmd = self.client_command("send", "alice", "client-ca.crt");
        cmd.args(["--to", "bob"]).args(args).stdin(Stdio::null()).output().unwrap()
    }

    fn receive(&self, args: &[&str]) -> Vec<Value> {
        let mut cmd = self.client_command("receive", "bob", "client-ca.crt");
        let output = cmd.args(args).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let lines = String::from_utf8(output.stdout).unwrap();
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Returns the files in Bob's mailbox as the server describes them.
    #[tokio::main(flavor = "current_thread")]
    async fn stored_files(&self) -> Vec<FileNotification> {
        let roots_pem = fs::read(self.dir.path().join("tls/client-ca.crt")).unwrap();
        let client =
            Client::new(&self.url, &ClientConfig { roots_pem, ..Default::default() }).unwrap();
        let saved = fs::read(self.dir.path().join("bob.key.api-key")).unwrap();
        let saved: Value = serde_json::from_slice(&saved).unwrap();
        let client = client.with_key(ApiKey::from_text(saved["api_key"].as_str().unwrap()));
        let entries = client.receive(&DeviceId::new("bob").unwrap(), Default::default()).await;
        entries.unwrap().into_iter().filter_map(|entry| entry.file).collect()
    }
}

fn contents(messages: &[Value]) -> Vec<&str> {
    messages.iter().map(|message| message["content"].as_str().unwrap()).collect()
}

#[test]
fn messages_are_redelivered_over_https_until_acknowledged() {
    let node = HttpsNode::start();
    let unknown = node.send(&["--text", "one"]);
    assert_eq!(unknown.status.code(), Some(3));
    assert!(String::from_utf8_lossy(&unknown.stderr).contains("heliograph contact"), "{unknown:?}");
    // Using a key for the first time writes a contact file next to the key file.
    assert_eq!(contents(&node.receive(&[])), [""; 0]);
    let first = node.send(&["--text", "one", "--message-id", "m1"]);
    assert!(first.status.success(), "{first:?}");
    // The first envelope was deleted when it was accepted, and a new envelope never equals it.
    let again = node.send(&["--text", "one", "--message-id", "m1"]);
    assert!(String::from_utf8_lossy(&again.stderr).contains("message_conflict"), "{again:?}");
    let conflict = node.send(&["--text", "other", "--message-id", "m1"]);
    assert_eq!(conflict.status.code(), Some(8), "{conflict:?}");
    assert!(node.send(&["--text", "two", "--priority", "urgent"]).status.success());

    // Hide Alice's contact file, so that the client cannot decrypt her messages. Those messages
    // must stay pending, even with `--ack`.
    let [contact, moved] = ["alice.contact", "alice.aside"].map(|name| node.dir.path().join(name));
    fs::rename(&contact, &moved).unwrap();
    let undecryptable = node.receive(&["--ack"]);
    assert!(
        undecryptable.len() == 2
            && undecryptable.iter().all(|message| message["waits"].is_string()),
        "{undecryptable:?}"
    );
    // A contact file that cannot be read must not make `--discard` delete them.
    fs::create_dir(&contact).unwrap();
    let mut discard = node.client_command("receive", "bob", "client-ca.crt");
    assert!(!discard.args(["--ack", "--discard"]).output().unwrap().status.success());
    fs::remove_dir(&contact).unwrap();
    fs::rename(&moved, &contact).unwrap();

    // `receive` must return the same two messages each time, until `--ack` acknowledges them. Their
    // contents are "two" and "one" in Base64.
    assert_eq!(node.receive(&[])[0]["sealed"], true);
    assert_eq!(contents(&node.receive(&[])), ["dHdv", "b25l"]);
    assert_eq!(contents(&node.receive(&["--ack"])), ["dHdv", "b25l"]);
    assert_eq!(contents(&node.receive(&[])), [""; 0]);

    // If the server rejects the cached API key, the client requests a new one.
    let key_file = node.dir.path().join("bob.key.api-key");
    let forged = fs::read_to_string(&key_file).unwrap().replace("hg1_", "hg1_x");
    fs::write(&key_file, forged).unwrap();
    assert_eq!(contents(&node.receive(&[])), [""; 0]);

    // Send no requests for longer than the Raft leader lease, which lasts 1 second. The node must
    // still serve reads afterward.
    support::idle(std::time::Duration::from_millis(1_500));
    assert_eq!(contents(&node.receive(&[])), [""; 0], "an idle node should still serve reads");

    let mut follow = node.client_command("receive", "bob", "client-ca.crt");
    let mut follow = follow.args(["--follow", "--ack"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(follow.stdout.take().unwrap()).lines();
    for text in ["three", "four"] {
        assert!(node.send(&["--text", text]).status.success());
    }
    let mut next = || serde_json::from_str::<Value>(&lines.next().unwrap().unwrap()).unwrap();
    assert_eq!([next()["content"].clone(), next()["content"].clone()], ["dGhyZWU=", "Zm91cg=="]);
    eventually_blocking(secs(30), || {
        let remaining = node.receive(&[]);
        if remaining.is_empty() { Ok(()) } else { Err(remaining) }
    });
    support::signal(follow.id(), rustix::process::Signal::INT);
    assert_eq!(follow.wait().unwrap().code(), Some(0));
}

#[test]
fn receive_continues_after_a_page_that_is_cut_by_size() {
    let node = HttpsNode::start();
    assert_eq!(contents(&node.receive(&[])), [""; 0]);
    // Two of these messages exceed the 1 MiB that a shard returns in one response.
    let large = node.dir.path().join("large");
    fs::write(&large, vec![b'x'; 720_000]).unwrap();
    for _ in 0..3 {
        let sent = node.send(&["--unencrypted", "--file", large.to_str().unwrap()]);
        assert!(sent.status.success(), "{sent:?}");
    }
    assert_eq!(node.receive(&[]).len(), 3);
}

#[test]
fn saved_api_key_is_not_sent_to_another_url() {
    let mut node = HttpsNode::start();
    node.receive(&[]);
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    node.url = format!("http://{}", other.local_addr().unwrap());
    let mut receive = node.client_command("receive", "bob", "client-ca.crt").spawn().unwrap();
    let lines = BufReader::new(other.accept().unwrap().0).lines().map(Result::unwrap);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    receive.kill().unwrap();
    receive.wait().unwrap();
    assert!(head[0].starts_with("GET /api/v1/auth/challenge"), "{head:?}");
    assert!(!head.concat().contains("Bearer"), "{head:?}");
}

#[test]
#[ignore = "slow"]
fn contact_policy_controls_accepted_senders() {
    let node = HttpsNode::start();
    let contact = |args: &[&str]| {
        let mut client =
            node.client_command(&format!("contact {}", args[0]), "bob", "client-ca.crt");
        let output = client.args(&args[1..]).stdin(Stdio::null()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    contact(&["policy", "approved"]);
    let rejected = node.send(&["--unencrypted", "--text", "one"]);
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("not_accepted"), "{rejected:?}");
    for (action, is_accepted) in
        [("approve", true), ("block", false), ("approve", true), ("reset", false)]
    {
        contact(&[action, "alice"]);
        let sent = node.send(&["--unencrypted", "--text", action]);
        assert_eq!(sent.status.success(), is_accepted, "{action}: {sent:?}");
    }
    contact(&["policy", "everyone"]);
    assert!(node.send(&["--unencrypted", "--text", "two"]).status.success());
}

#[test]
#[ignore = "slow"]
fn repeated_send_is_stored_once() {
    let node = HttpsNode::start();
    node.receive(&[]);
    for is_duplicate in [false, true] {
        let sent = node.send(&["--unencrypted", "--text", "one", "--message-id", "m1"]);
        let sent: Value = serde_json::from_slice(&sent.stdout).unwrap();
        assert_eq!(sent["duplicate"], is_duplicate);
    }
}

#[test]
#[ignore = "slow"]
fn contact_request_is_accepted_or_blocked() {
    let node = HttpsNode::start();
    node.receive(&[]);
    let run = |command: &str, device: &str, args: &[&str]| {
        node.client_command(command, device, "client-ca.crt").args(args).output().unwrap()
    };
    // All devices share one directory, so Bob knows a sender until its contact file is deleted.
    let [alice, _] = ["alice", "mallory"].map(|sender| {
        assert!(run("send", sender, &["bob", "one"]).status.success());
        let path = node.dir.path().join(format!("{sender}.contact"));
        let link = fs::read_to_string(&path).unwrap();
        fs::remove_file(path).unwrap();
        link
    });
    let requests = node.receive(&["--ack"]);
    assert_eq!(contents(&requests), ["", ""]);
    assert_eq!(requests[0]["contact_request"], alice.trim());

    assert!(run("contact block", "bob", &["mallory"]).status.success());
    let mut accept = support::command();
    accept.args(["contact", "add", alice.trim(), "--device", "bob", "--key-file"]);
    assert!(accept.arg(node.dir.path().join("bob.key")).output().unwrap().status.success());
    assert_eq!(contents(&node.receive(&["--ack"])), ["b25l"]);
    assert_eq!(node.receive(&[]).len(), 0);
    assert!(!run("send", "mallory", &["bob", "two"]).status.success());
}

#[test]
#[ignore = "slow"]
fn plain_and_encrypted_files_round_trip() {
    let node = HttpsNode::start();
    let (from, to) = (node.dir.path().join("sea.jpg"), node.dir.path().join("got.jpg"));
    let data: Vec<u8> =
        (0..2_500_000_u32).map(|number| (number.wrapping_mul(number) >> 7) as u8).collect();
    fs::write(&from, &data).unwrap();
    let run = |command: &str, device: &str, args: &[&str]| {
        let mut client = node.client_command(command, device, "client-ca.crt");
        client.args(args).stdin(Stdio::null()).output().unwrap()
    };
    assert_eq!(node.receive(&[]).len(), 0, "bob's mailbox should be empty after registration");
    let sent = eventually_blocking(secs(30), || {
        // Retry, because the new cluster may still be electing its leaders.
        let sent =
            run("file send", "alice", &["--unencrypted", "--to", "bob", from.to_str().unwrap()]);
        if sent.status.success() { Ok(sent) } else { Err(sent) }
    });
    let sent: Value = serde_json::from_slice(&sent.stdout).unwrap();
    let notification = &node.receive(&[])[0]["file"];
    assert_eq!(
        (&notification["file_id"], &notification["size"]),
        (&sent["file_id"], &Value::from(data.len()))
    );
    assert_eq!(notification["file_name"], "sea.jpg");
    let id = notification["file_id"].as_str().unwrap();
    // Simulate an interrupted download, which the client must resume.
    fs::write(node.dir.path().join(format!("got.jpg.{id}.part")), &data[..1_000_001]).unwrap();
    let get = || run("file get", "bob", &[id, to.to_str().unwrap()]);
    let received = get();
    assert!(received.status.success(), "{received:?}");
    assert!(fs::read(&to).unwrap() == data);
    assert!(String::from_utf8_lossy(&get().stderr).contains("the file already exists"));

    // For an encrypted file, the server does not even learn the file name.
    node.receive(&["--ack"]);
    let sent = run("file send", "alice", &["--to", "bob", from.to_str().unwrap()]);
    assert!(sent.status.success(), "{sent:?}");
    let notification = &node.receive(&[])[0]["file"];
    assert_eq!(notification["file_name"], "sea.jpg");
    let stored = &node.stored_files()[0];
    assert!(stored.file_name.is_empty() && stored.announcement.is_some(), "{stored:?}");
    // The download needs the announcement, which must outlive the mailbox entry.
    node.receive(&["--ack"]);
    let decrypted = node.dir.path().join("opened.jpg");
    let received = run(
        "file get",
        "bob",
        &[notification["file_id"].as_str().unwrap(), decrypted.to_str().unwrap()],
    );
    let received: Value =
        serde_json::from_slice(&received.stdout).unwrap_or_else(|_| panic!("{received:?}"));
    assert_eq!(
        (&received["sealed_by"], &received["file_name"]),
        (&"alice".into(), &"sea.jpg".into())
    );
    assert!(fs::read(&decrypted).unwrap() == data);
}

#[test]
#[ignore = "slow"]
fn send_explains_untrusted_ca_and_oversized_message() {
    let mut node = HttpsNode::start();
    // With the wrong CA, the client must not trust the node's certificate.
    let mut wrong_ca = node.client_command("send", "alice", "cluster-ca.crt");
    let args = ["--to", "bob", "--text", "x", "--timeout", "2s"];
    let wrong_ca = wrong_ca.args(args).output().unwrap();
    assert_eq!(wrong_ca.status.code(), Some(8));
    let stderr = String::from_utf8(wrong_ca.stderr).unwrap();
    assert!(stderr.contains("not signed by a trusted certificate authority"), "{stderr}");
    assert!(stderr.contains("--ca-file"), "{stderr}");

    let large = node.dir.path().join("large");
    fs::write(&large, vec![0; 1_048_577]).unwrap();
    let large = node.send(&["--file", large.to_str().unwrap()]);
    assert_eq!(large.status.code(), Some(3));
    let stderr = String::from_utf8(large.stderr).unwrap();
    assert_eq!(stderr, "heliograph: the message exceeds the limit of 1048576 bytes\n");

    // The node shuts down cleanly on SIGTERM, and every log line is JSON.
    node.process.signal(rustix::process::Signal::TERM);
    let status = eventually_blocking(secs(40), || node.process.exit_status().ok_or(()));
    let log = node.process.log();
    assert_eq!(status.code(), Some(0), "{log}");
    let lines: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(lines.last().unwrap()["fields"]["message"], "stopped");
}
