//! Tests how a node, `doctor` and `backup` report the servers that they call, also through a proxy.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpListener},
    path::Path,
    sync::mpsc,
    thread,
};

use heliograph_testkit::{eventually_blocking, secs};
use serde_json::Value;

use crate::{
    node_process::SingleNode,
    support::{self, TestProcess, utf8},
};

/// The header for the credentials `user:hunter2`.
const CREDENTIALS: &str = "proxy-authorization: Basic dXNlcjpodW50ZXIy";

/// Starts a proxy that responds to forwarded requests itself, and denies all tunnels. The first
/// label of a host name selects the response. Returns the heads of the requests.
fn start_proxy() -> (SocketAddr, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, (sender, heads)) = (listener.local_addr().unwrap(), mpsc::channel());
    thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let mut reader = BufReader::new(&stream);
            let lines = reader.by_ref().lines().map_while(Result::ok);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty())).join("\n");
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            let _ = reader.read_exact(&mut vec![0; length.map_or(0, |it| it.parse().unwrap())]);
            let (status, body) = match head.split(['/', '.']).nth(2) {
                Some("moved") => (301, ""),
                Some("missing") => (404, ""),
                Some("down") => (503, ""),
                Some("working") => (200, "[]"),
                Some("bucket") => (200, "<ListBucketResult></ListBucketResult>"),
                _ => (403, ""),
            };
            let _ = sender.send(head);
            let length = body.len();
            let _ =
                write!(&stream, "HTTP/1.1 {status} X\r\ncontent-length: {length}\r\n\r\n{body}");
        }
    });
    (address, heads)
}

/// Returns the `[outbound]` section for a proxy with a password.
fn outbound_section(dir: &Path, proxy: SocketAddr) -> String {
    fs::write(dir.join("tls/proxy"), "user:hunter2\n").unwrap();
    format!(
        "[outbound]\nproxy = \"http://{proxy}\"\nproxy-credentials-file = \"proxy\"\n\
         no-proxy = \"\"\n"
    )
}

#[test]
#[ignore = "slow"]
fn failing_dependency_behind_proxy_is_counted_and_logged_once() {
    let (dir, (proxy, heads)) = (tempfile::tempdir().unwrap(), start_proxy());
    support::init_tls(dir.path());
    let sections = format!(
        "[log]\nformat = \"json\"\n\
         [traces]\ncollector-url = \"http://moved.invalid\"\nsample-ratio = 1.0\n{}",
        outbound_section(dir.path(), proxy)
    );
    let node = SingleNode::start_in(dir, "shards = 1", &sections);
    node.process.wait_for_log(r#""ready""#);
    let (client, log) = (&node.client, || node.process.log());
    let alice = client.register("alice");
    let series = r#"heliograph_egress_requests_total{dependency="traces",outcome="rejected"} "#;
    for count in 1..=2 {
        let message =
            format!(r#"{{"recipient_id":"bob","message_id":"m{count}","content":"c2VhbGVk"}}"#);
        client.post("/api/v1/messages/send", &alice, &message).unwrap();
        eventually_blocking(secs(60), || {
            let metrics = client.get("/metrics", "").unwrap().1;
            let mut lines = metrics.as_str().unwrap().lines();
            let failures = lines.find_map(|line| line.strip_prefix(series)?.parse::<u32>().ok());
            (failures >= Some(count)).then_some(()).ok_or(failures)
        });
    }
    let head = heads.recv().unwrap();
    assert!(head.starts_with("POST http://moved.invalid/v1/traces "), "{head}");
    assert!(head.contains(CREDENTIALS), "{head}");
    let warnings = eventually_blocking(secs(60), || {
        let log = log();
        let lines = log.lines().filter(|line| line.contains("outgoing request failed"));
        let lines = lines.filter_map(|line| serde_json::from_str::<Value>(line).ok());
        Some(Vec::from_iter(lines)).filter(|lines| !lines.is_empty()).ok_or(())
    });
    let [warning] = &warnings[..] else { panic!("{warnings:?}") };
    let fields = &warning["fields"];
    assert_eq!([&fields["dependency"], &fields["host"]], ["traces", "moved.invalid"]);
    assert!(fields["error"].as_str().unwrap().contains("301 Moved Permanently"), "{fields}");
    assert!(log().contains("outgoing requests use a proxy") && !log().contains("hunter2"));
}

/// Runs `doctor` with an inherited proxy, and returns its output with single spaces.
fn doctor(dir: &Path, sections: &str, proxy: SocketAddr, bucket_host: &str) -> String {
    let client = "[client]\nlisten = \"127.0.0.1:0\"\ntls = \"off\"\n";
    let config = support::configure_single_node(dir, "", &format!("{client}{sections}"));
    let mut command = s3_command(proxy, bucket_host);
    let output = command.args(["doctor", "--config", &config, "--backups", "s3://b"]).output();
    let output = utf8(&output.unwrap().stdout);
    assert!(!output.contains("hunter2"), "{output}");
    Vec::from_iter(output.split_whitespace()).join(" ")
}

/// Returns a command that reaches the object store at `host` through an inherited proxy.
fn s3_command(proxy: SocketAddr, host: &str) -> std::process::Command {
    let (mut command, url) = (support::command(), format!("http://user:hunter2@{proxy}"));
    command.envs([("HTTP_PROXY", &url), ("HTTPS_PROXY", &url)]).env("NO_PROXY", "exempt.invalid");
    command.envs([("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "key")]);
    command.env("AWS_ALLOW_HTTP", "true").env("AWS_ENDPOINT_URL", format!("http://{host}"));
    command
}

#[test]
#[cfg(all(feature = "mesh", feature = "mosaic"))]
fn doctor_calls_each_configured_dependency() {
    let (dir, (proxy, _heads)) = (tempfile::tempdir().unwrap(), start_proxy());
    support::init_tls(dir.path());
    fs::write(dir.path().join("tls/secret"), "A".repeat(32)).unwrap();
    let sections = |host: &str| {
        format!(
            "[traces]\ncollector-url = \"http://{host}\"\n\
             [mosaic.admission]\nurl = \"http://{host}/\"\nsecret-file = \"secret\"\n\
             [mesh]\nlisten = \"127.0.0.1:{}\"\n\
             [[mesh.issuers]]\nissuer = \"i\"\naudience = \"a\"\n\
             jwks-url = \"https://keys.invalid/\"\n\
             [mesh.billing]\nurl = \"http://{host}\"\nstore = \"s\"\napi-key-file = \"secret\"\n\
             webhook-secret-file = \"secret\"\n\
             [admin.oidc]\nissuer = \"https://sso.invalid\"\nclient-id = \"c\"\n\
             console-url = \"https://console.invalid\"\nadmins = [\"a\"]\n",
            support::free_port()
        )
    };
    let output = doctor(dir.path(), &sections("working.invalid"), proxy, "bucket.invalid");
    for expected in [
        &*format!("ok proxy outgoing requests use {proxy}, from HTTPS_PROXY"),
        "ok billing working.invalid accepts the API key",
        "ok traces working.invalid accepts traces",
        "ok admission working.invalid is reachable",
        "ok s3 s3://b can be listed",
        "warning oidc sso.invalid: request failed (the proxy denied",
        "warning token-issuer keys.invalid: request failed (the proxy denied",
    ] {
        assert!(output.contains(expected), "{expected}: {output}");
    }
    let output = doctor(dir.path(), &sections("moved.invalid"), proxy, "missing.invalid");
    for name in ["billing", "traces", "admission"] {
        let expected =
            format!("warning {name} moved.invalid: the server responded with status 301");
        assert!(output.contains(&expected), "{expected}: {output}");
    }
    assert!(output.contains("warning s3 s3://b") && output.contains("404"), "{output}");
}

#[test]
fn proxy_password_in_configuration_is_rejected_and_not_shown() {
    let (dir, (proxy, _heads)) = (tempfile::tempdir().unwrap(), start_proxy());
    support::init_tls(dir.path());
    let section = "[outbound]\nproxy = \"http://user:hunter2@proxy.invalid\"\n";
    let output = doctor(dir.path(), section, proxy, "bucket.invalid");
    assert!(output.contains("`outbound.proxy` must not contain credentials"), "{output}");
}

#[test]
fn backup_command_warns_while_it_retries_the_object_store() {
    let (dir, (proxy, _heads)) = (tempfile::tempdir().unwrap(), start_proxy());
    let (key, log) = (support::BackupKey::generate(dir.path()), dir.path().join("log"));
    let mut command = s3_command(proxy, "down.invalid");
    command.args(["backup", "verify", "--from", "s3://b/c", "--private-key-file"]);
    command.arg(&key.private_file).stderr(fs::File::create(&log).unwrap());
    let _process = TestProcess(command.spawn().unwrap());
    eventually_blocking(secs(60), || {
        let log = fs::read_to_string(&log).unwrap();
        let parts = ["outgoing request failed", "dependency=\"s3\"", "503 Service Unavailable"];
        parts.iter().all(|part| log.contains(part)).then_some(()).ok_or(log)
    });
}
