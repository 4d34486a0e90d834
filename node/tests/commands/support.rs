//! A running `heliograph dev`, and HTTP from outside.

use std::{
    fmt::Debug,
    io::{BufRead as _, BufReader, Read, Write as _},
    net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket},
    path::Path,
    process::{Child, Command, Output, Stdio},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU16, Ordering},
    },
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper_util::rt::TokioIo;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// How long a cluster of unoptimised builds on a busy machine may take to get ready.
const READY_TIMEOUT_SECONDS: u64 = 150;

/// What is shown of each node's log where a test fails.
const MAX_PRINTED_LOG_BYTES: usize = 256 << 10;

/// The shards that `dev` makes for up to three nodes.
pub(crate) const SHARDS: usize = 3;
/// The same, and the registry.
pub(crate) const GROUPS: usize = SHARDS + 1;

/// The public key of RFC 8032, test 1: not any 32 bytes are one.
pub(crate) const PUBLIC_KEY: &str =
    "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a";

/// Repeats `attempt` until it succeeds; panics with its last answer after `seconds`.
pub(crate) fn eventually<T, E: Debug>(
    seconds: u64,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> T {
    let mut attempts_left = seconds * 10;
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) if attempts_left == 0 => panic!("not within {seconds} s: {error:?}"),
            Err(_) => attempts_left -= 1,
        }
        sleep_poll_interval();
    }
}

/// A tenth of a second between two looks at something outside of this process, which tells nothing
/// by itself.
#[expect(clippy::disallowed_methods, reason = "polls another process, with a deadline")]
fn sleep_poll_interval() {
    thread::sleep(Duration::from_millis(100));
}

/// Leaves a cluster alone: for what only time does.
#[expect(clippy::disallowed_methods, reason = "nothing happens that could be waited for")]
pub(crate) fn idle(duration: Duration) {
    thread::sleep(duration);
}

/// Seconds since the Unix epoch, for `X-MOSA-Timestamp`.
#[expect(clippy::disallowed_methods, reason = "the front door compares with the wall clock")]
pub(crate) fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

/// Runs the binary to its end.
pub(crate) fn heliograph(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_heliograph")).args(args).output().unwrap()
}

/// One process, started by hand. Dropping it kills it.
pub(crate) struct TestProcess(pub(crate) Child);

impl TestProcess {
    pub(crate) fn serve(config: &str) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_heliograph"));
        command.args(["serve", "--config", config]).stdin(Stdio::null()).stdout(Stdio::null());
        Self(command.stderr(Stdio::null()).spawn().unwrap())
    }

    /// As [`start`].
    pub(crate) fn spawn(args: &[&str], dir: &Path) -> Self {
        Self(spawn_with_data_dir(args, dir))
    }
}

impl Drop for TestProcess {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts the binary with `--data-dir DIR`.
pub(crate) fn spawn_with_data_dir(args: &[&str], dir: &Path) -> Child {
    let mut command = Command::new(env!("CARGO_BIN_EXE_heliograph"));
    command.args(args).arg("--data-dir").arg(dir);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Ctrl-C to a process that [`start`] started: its exit code and standard error.
pub(crate) fn interrupt(child: Child) -> (Option<i32>, String) {
    signal(child.id(), Signal::INT);
    let output = child.wait_with_output().unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

/// Whether the program is there.
pub(crate) fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).is_file())
}

/// Pastes a script into an interactive shell without anybody's settings; answers what it printed, and
/// nothing on standard error but prompts.
pub(crate) fn paste_into_shell(shell: &str, script: &str) -> String {
    let mut command = Command::new(shell);
    let home = tempfile::tempdir().unwrap();
    command.arg("-i");
    if shell == "zsh" {
        // Else it marks lines that did not end.
        command.args(["+o", "promptsp"]);
    }
    command.env("HOME", home.path()).envs([("PS1", ""), ("PS2", ""), ("PROMPT", "")]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(format!("{}\n", script.trim()).as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let stderr = utf8(&output.stderr);
    let error_markers = ["not found", "rror", "no matches"];
    assert!(!error_markers.iter().any(|word| stderr.contains(word)), "{shell}: {stderr}");
    utf8(&output.stdout)
}

/// Runs a script as if it was pasted, and answers what it printed.
pub(crate) fn run_bash(script: &str) -> String {
    let output = Command::new("bash").args(["-eu", "-c", script]).output().unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
    stdout
}

/// `kill -9`.
pub(crate) fn kill(pid: u32) {
    signal(pid, Signal::KILL);
}

/// Sends a signal.
pub(crate) fn signal(pid: u32, signal: Signal) {
    let pid = Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
    kill_process(pid, signal).unwrap();
}

/// A node as `cluster.json` names it.
pub(crate) struct DevNode {
    pub(crate) pid: u32,
    pub(crate) url: String,
    pub(crate) admin_url: String,
    pub(crate) data_dir: String,
    pub(crate) config: String,
}

/// A running `heliograph dev`. Dropping it kills it, and with it its nodes.
pub(crate) struct DevCluster {
    child: Child,
    dir: std::path::PathBuf,
    output: Arc<Mutex<String>>,
    readers: Vec<thread::JoinHandle<()>>,
    /// The first node's HTTP port.
    pub(crate) port: u16,
}

impl DevCluster {
    pub(crate) fn start(dir: &Path, nodes: u16) -> Self {
        Self::start_with_env(dir, nodes, &[])
    }

    /// With settings of all nodes, as the environment names them.
    pub(crate) fn start_with_env(dir: &Path, nodes: u16, settings: &[(&str, &str)]) -> Self {
        let port = free_ports(nodes);
        let mut child = Command::new(env!("CARGO_BIN_EXE_heliograph"))
            .args(["dev", "--nodes", &nodes.to_string(), "--http-port", &port.to_string()])
            .arg("--data-dir")
            .arg(dir)
            // Which the page shows.
            .env("HELIOGRAPH_OPERATOR__NAME", "Sun & Sons")
            .envs(settings.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let output = Arc::new(Mutex::new(String::new()));
        let readers = vec![
            spawn_output_reader(child.stdout.take().unwrap(), &output),
            spawn_output_reader(child.stderr.take().unwrap(), &output),
        ];
        Self { child, dir: dir.to_owned(), output, readers, port }
    }

    /// Waits for `cluster.json`.
    pub(crate) fn wait_until_ready(&mut self) -> Vec<DevNode> {
        let path = self.dir.join("cluster.json");
        eventually(READY_TIMEOUT_SECONDS, || {
            if let Some(status) = self.child.try_wait().unwrap() {
                panic!("dev ended with {status}: {}", self.output());
            }
            if path.exists() { Ok(()) } else { Err(self.output()) }
        });
        self.nodes()
    }

    /// The nodes as `cluster.json` names them now.
    pub(crate) fn nodes(&self) -> Vec<DevNode> {
        let file = std::fs::read(self.dir.join("cluster.json")).unwrap();
        let cluster: Value = serde_json::from_slice(&file).unwrap();
        let string = |value: &Value| value.as_str().unwrap().to_owned();
        let nodes = cluster["nodes"].as_array().unwrap().iter().map(|node| DevNode {
            pid: u32::try_from(node["pid"].as_u64().unwrap()).unwrap(),
            url: string(&node["http_url"]),
            admin_url: string(&node["admin_url"]),
            data_dir: string(&node["data_dir"]),
            config: string(&node["config"]),
        });
        nodes.collect()
    }

    /// All it has printed.
    pub(crate) fn output(&self) -> String {
        self.output.lock().unwrap().clone()
    }

    pub(crate) fn wait_for_line(&self, expected: &str) {
        eventually(
            30,
            || if self.output().contains(expected) { Ok(()) } else { Err(self.output()) },
        );
    }

    /// Ctrl-C.
    pub(crate) fn interrupt(&self) {
        signal(self.child.id(), Signal::INT);
    }

    /// Starts the nodes that have ended.
    pub(crate) fn restart_exited_nodes(&self) {
        signal(self.child.id(), Signal::USR1);
    }

    /// `kill -9` of the supervisor alone.
    pub(crate) fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Waits for its end; its exit code.
    pub(crate) fn wait_for_exit(&mut self) -> Option<i32> {
        let status =
            eventually(60, || self.child.try_wait().unwrap().ok_or_else(|| self.output.clone()));
        for reader in self.readers.drain(..) {
            reader.join().unwrap();
        }
        status.code()
    }

    /// For a start that fails: exit code and output.
    pub(crate) fn wait_for_failure(mut self) -> (Option<i32>, String) {
        let code = self.wait_for_exit();
        (code, self.output())
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("{}", self.output());
            for node in 1..=9 {
                let log = self.dir.join(format!("node-{node}/log"));
                if let Ok(log) = std::fs::read(log) {
                    // Its end, where it is a long one.
                    let tail = &log[log.len().saturating_sub(MAX_PRINTED_LOG_BYTES)..];
                    eprintln!("--- the log of node {node}\n{}", String::from_utf8_lossy(tail));
                }
            }
        }
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn spawn_output_reader(
    from: impl Read + Send + 'static,
    to: &Arc<Mutex<String>>,
) -> thread::JoinHandle<()> {
    let to = Arc::clone(to);
    thread::spawn(move || {
        for line in BufReader::new(from).lines() {
            let mut to = to.lock().unwrap();
            to.push_str(&line.unwrap());
            to.push('\n');
        }
    })
}

/// A free port.
pub(crate) fn free_port() -> u16 {
    free_ports(1)
}

/// The first of `count` free ports in a row, which nobody else gets: what systems hand out to outgoing
/// connections begins at 32768, and what `heliograph dev` and chaos take lies between.
fn free_ports(count: u16) -> u16 {
    static NEXT_OFFSET: AtomicU16 = AtomicU16::new(0);
    // Another run of these tests begins elsewhere.
    let base = 10_000 + 240 * u16::try_from(std::process::id() % 8).unwrap();
    eventually(10, || {
        let first = base + NEXT_OFFSET.fetch_add(count, Ordering::Relaxed);
        let mut addresses = (first..first + count).map(|port| (Ipv4Addr::LOCALHOST, port));
        let is_free =
            |address| TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok();
        if addresses.all(is_free) { Ok(first) } else { Err(first) }
    })
}

/// What a process printed.
pub(crate) fn utf8(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Makes the certificates of node 1, a cluster of its own on loopback, in `DIR/tls`.
pub(crate) fn init_tls(dir: &Path) {
    let tls = dir.join("tls");
    let output = heliograph(&["init-tls", "--dir", tls.to_str().unwrap(), "--node", "1=127.0.0.1"]);
    assert!(output.status.success(), "{output:?}");
}

/// All devices of tests are new, and come from here; the disk is as full as a developer's.
pub(crate) const LIMITS_CONFIG: &str = "[limits]\nnew-device-disk-share = 100\nregistrations-per-hour = 0\nconnections-per-address = 0\n";

/// Writes that node's configuration, with its data in `DIR/data`: `cluster` are keys of its section, `more`
/// all sections that say something.
pub(crate) fn configure_single_node(dir: &Path, cluster: &str, sections: &str) -> String {
    let tls = dir.join("tls");
    let cluster_toml = std::fs::read_to_string(tls.join("cluster.toml")).unwrap();
    let config = format!(
        "{}\n[node]\nid = 1\ndata-dir = \"../data\"\n\n\
         [peer]\nlisten = \"127.0.0.1:{}\"\ncertificate-file = \"node-1.crt\"\n\
         private-key-file = \"node-1.key\"\nca-file = \"cluster-ca.crt\"\n\n{LIMITS_CONFIG}\n{sections}",
        cluster_toml.replace("[cluster]", &format!("[cluster]\n{cluster}")),
        free_port()
    );
    let path = tls.join("heliograph.toml");
    std::fs::write(&path, config).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Configures that node and starts it, logging to `DIR/log`.
pub(crate) fn spawn_single_node(dir: &Path, cluster: &str, sections: &str) -> Child {
    let config = configure_single_node(dir, cluster, sections);
    let log = std::fs::File::create(dir.join("log")).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_heliograph"));
    command.args(["serve", "--config", &config]).stderr(log).spawn().unwrap()
}

/// A node's client port.
pub(crate) struct HttpClient {
    address: String,
}

impl HttpClient {
    pub(crate) fn new(url: &str) -> Self {
        Self { address: url.strip_prefix("http://").unwrap().to_owned() }
    }

    /// Its host and port.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Registers a device; its API key.
    pub(crate) fn register(&self, device: &str) -> String {
        let body = format!(r#"{{"device_id":"{device}","public_key":"{PUBLIC_KEY}"}}"#);
        let (_, response) =
            eventually(30, || match self.post("/api/v1/auth/register", "", &body) {
                Some(response @ (200..=201, _)) => Ok(response),
                other => Err(other),
            });
        response["api_key"].as_str().unwrap().to_owned()
    }

    /// Status and body; none when nobody answers.
    pub(crate) fn get(&self, path: &str, key: &str) -> Option<(u16, Value)> {
        self.request("GET", path, key, "")
    }

    /// Status and body; none when nobody answers.
    pub(crate) fn post(&self, path: &str, key: &str, body: &str) -> Option<(u16, Value)> {
        self.request("POST", path, key, body)
    }

    /// The body of a file, yet to be read: all of it, or from a byte on.
    pub(crate) fn download(&self, path: &str, key: &str, offset: Option<usize>) -> TcpStream {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let range = offset.map(|offset| format!("range: bytes={offset}-\r\n")).unwrap_or_default();
        let headers = format!("host: {}\r\nauthorization: Bearer {key}\r\n{range}", self.address);
        stream.write_all(format!("GET {path} HTTP/1.1\r\n{headers}\r\n").as_bytes()).unwrap();
        let (mut head, mut byte) = (Vec::new(), [0]);
        while !head.ends_with(b"\r\n\r\n") {
            stream.read_exact(&mut byte).unwrap();
            head.extend(byte);
        }
        let status = if offset.is_some() { b"HTTP/1.1 206" } else { b"HTTP/1.1 200" };
        assert!(head.starts_with(status), "{}", utf8(&head));
        stream
    }

    /// Status and body; none when nobody answers.
    pub(crate) fn request(
        &self,
        method: &str,
        path: &str,
        key: &str,
        body: &str,
    ) -> Option<(u16, Value)> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", &self.address)
            .header("content-type", "application/json")
            .header("x-mosa-timestamp", unix_seconds().to_string())
            .header("authorization", format!("Bearer {key}"))
            .body(Full::new(Bytes::from(body.to_owned())))
            .unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            tokio::time::timeout(Duration::from_secs(15), self.exchange(request)).await.ok()?
        })
    }

    async fn exchange(&self, request: Request<Full<Bytes>>) -> Option<(u16, Value)> {
        let stream = tokio::net::TcpStream::connect(&self.address).await.ok()?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.ok()?;
        let exchange = async move {
            let response = sender.send_request(request).await.ok()?;
            let status = response.status().as_u16();
            let body = response.into_body().collect().await.ok()?.to_bytes();
            let as_text = || Value::String(String::from_utf8_lossy(&body).into_owned());
            Some((status, serde_json::from_slice(&body).unwrap_or_else(|_| as_text())))
        };
        tokio::join!(exchange, connection).0
    }
}

/// Parses the JSON of a `cluster` command. The exit code must be 0, except that `cluster status`
/// must exit with the code that belongs to the health it prints.
pub(crate) fn cluster_json(output: &Output) -> serde_json::Value {
    let json: serde_json::Value = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}", utf8(&output.stderr)));
    let expected = match json["health"].as_str() {
        Some("degraded") => 10,
        Some("unavailable") => 11,
        _ => 0,
    };
    assert_eq!(output.status.code(), Some(expected), "{json} {}", utf8(&output.stderr));
    json
}
