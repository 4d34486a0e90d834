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
const READY_SECONDS: u64 = 150;

/// What is shown of each node's log where a test fails.
const LOG_BYTES_SHOWN: usize = 256 << 10;

/// The shards that `dev` makes for up to three nodes.
pub(crate) const SHARDS: usize = 3;
/// The same, and the registry.
pub(crate) const GROUPS: usize = SHARDS + 1;

/// The public key of RFC 8032, test 1: not any 32 bytes are one.
pub(crate) const PUBLIC_KEY: &str =
    "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a";

/// Repeats `attempt` until it succeeds; panics with its last answer after `seconds`.
pub(crate) fn within<T, E: Debug>(seconds: u64, mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let mut left = seconds * 10;
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) if left == 0 => panic!("not within {seconds} s: {error:?}"),
            Err(_) => left -= 1,
        }
        pause();
    }
}

/// A tenth of a second between two looks at something outside of this process, which tells nothing
/// by itself.
#[expect(clippy::disallowed_methods, reason = "polls another process, with a deadline")]
fn pause() {
    thread::sleep(Duration::from_millis(100));
}

/// Leaves a cluster alone: for what only time does.
#[expect(clippy::disallowed_methods, reason = "nothing happens that could be waited for")]
pub(crate) fn idle(time: Duration) {
    thread::sleep(time);
}

/// Seconds since the Unix epoch, for `X-MOSA-Timestamp`.
#[expect(clippy::disallowed_methods, reason = "the front door compares with the wall clock")]
pub(crate) fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

/// Runs the binary to its end.
pub(crate) fn heliograph(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_heliograph")).args(args).output().unwrap()
}

/// One process, started by hand. Dropping it kills it.
pub(crate) struct Serve(pub(crate) Child);

impl Serve {
    pub(crate) fn start(config: &str) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_heliograph"));
        command.args(["serve", "--config", config]).stdin(Stdio::null()).stdout(Stdio::null());
        Self(command.stderr(Stdio::null()).spawn().unwrap())
    }

    /// As [`start`].
    pub(crate) fn beside(args: &[&str], dir: &Path) -> Self {
        Self(start(args, dir))
    }
}

impl Drop for Serve {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts the binary with `--data-dir DIR`.
pub(crate) fn start(args: &[&str], dir: &Path) -> Child {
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
pub(crate) fn has(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).is_file())
}

/// Pastes a script into an interactive shell without anybody's settings; answers what it printed, and
/// nothing on standard error but prompts.
pub(crate) fn paste(shell: &str, script: &str) -> String {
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
    let stderr = text(&output.stderr);
    let complaints = ["not found", "rror", "no matches"];
    assert!(!complaints.iter().any(|word| stderr.contains(word)), "{shell}: {stderr}");
    text(&output.stdout)
}

/// Runs a script as if it was pasted, and answers what it printed.
pub(crate) fn shell(script: &str) -> String {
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
pub(crate) struct Node {
    pub(crate) pid: u32,
    pub(crate) url: String,
    pub(crate) admin_url: String,
    pub(crate) data_dir: String,
    pub(crate) config: String,
}

/// A running `heliograph dev`. Dropping it kills it, and with it its nodes.
pub(crate) struct Dev {
    child: Child,
    dir: std::path::PathBuf,
    output: Arc<Mutex<String>>,
    readers: Vec<thread::JoinHandle<()>>,
    /// The first node's HTTP port.
    pub(crate) port: u16,
}

impl Dev {
    pub(crate) fn start(dir: &Path, nodes: u16) -> Self {
        Self::start_with(dir, nodes, &[])
    }

    /// With settings of all nodes, as the environment names them.
    pub(crate) fn start_with(dir: &Path, nodes: u16, settings: &[(&str, &str)]) -> Self {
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
            read_into(child.stdout.take().unwrap(), &output),
            read_into(child.stderr.take().unwrap(), &output),
        ];
        Self { child, dir: dir.to_owned(), output, readers, port }
    }

    /// Waits for `cluster.json`.
    pub(crate) fn wait_until_ready(&mut self) -> Vec<Node> {
        let path = self.dir.join("cluster.json");
        within(READY_SECONDS, || {
            if let Some(status) = self.child.try_wait().unwrap() {
                panic!("dev ended with {status}: {}", self.output());
            }
            if path.exists() { Ok(()) } else { Err(self.output()) }
        });
        self.nodes()
    }

    /// The nodes as `cluster.json` names them now.
    pub(crate) fn nodes(&self) -> Vec<Node> {
        let file = std::fs::read(self.dir.join("cluster.json")).unwrap();
        let cluster: Value = serde_json::from_slice(&file).unwrap();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let nodes = cluster["nodes"].as_array().unwrap().iter().map(|node| Node {
            pid: u32::try_from(node["pid"].as_u64().unwrap()).unwrap(),
            url: text(&node["http_url"]),
            admin_url: text(&node["admin_url"]),
            data_dir: text(&node["data_dir"]),
            config: text(&node["config"]),
        });
        nodes.collect()
    }

    /// All it has printed.
    pub(crate) fn output(&self) -> String {
        self.output.lock().unwrap().clone()
    }

    pub(crate) fn wait_for_line(&self, part: &str) {
        within(30, || if self.output().contains(part) { Ok(()) } else { Err(self.output()) });
    }

    /// Ctrl-C.
    pub(crate) fn interrupt(&self) {
        signal(self.child.id(), Signal::INT);
    }

    /// Starts the nodes that have ended.
    pub(crate) fn bring_back(&self) {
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
            within(60, || self.child.try_wait().unwrap().ok_or_else(|| self.output.clone()));
        for reader in self.readers.drain(..) {
            reader.join().unwrap();
        }
        status.code()
    }

    /// For a start that fails: exit code and output.
    pub(crate) fn into_refusal(mut self) -> (Option<i32>, String) {
        let code = self.wait_for_exit();
        (code, self.output())
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("{}", self.output());
            for node in 1..=9 {
                let log = self.dir.join(format!("node-{node}/log"));
                if let Ok(log) = std::fs::read(log) {
                    // Its end, where it is a long one.
                    let end = &log[log.len().saturating_sub(LOG_BYTES_SHOWN)..];
                    eprintln!("--- the log of node {node}\n{}", String::from_utf8_lossy(end));
                }
            }
        }
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn read_into(from: impl Read + Send + 'static, to: &Arc<Mutex<String>>) -> thread::JoinHandle<()> {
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
    static TAKEN: AtomicU16 = AtomicU16::new(0);
    // Another run of these tests begins elsewhere.
    let begin = 10_000 + 240 * u16::try_from(std::process::id() % 8).unwrap();
    within(10, || {
        let first = begin + TAKEN.fetch_add(count, Ordering::Relaxed);
        let mut addresses = (first..first + count).map(|port| (Ipv4Addr::LOCALHOST, port));
        let is_free =
            |address| TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok();
        if addresses.all(is_free) { Ok(first) } else { Err(first) }
    })
}

/// What a process printed.
pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Makes the certificates of node 1, a cluster of its own on loopback, in `DIR/tls`.
pub(crate) fn init_tls(dir: &Path) {
    let tls = dir.join("tls");
    let made = heliograph(&["init-tls", "--dir", tls.to_str().unwrap(), "--node", "1=127.0.0.1"]);
    assert!(made.status.success(), "{made:?}");
}

/// All devices of tests are new, and come from here; the disk is as full as a developer's.
pub(crate) const LIMITS: &str =
    "[limits]\nnewcomers-room = 100\nregistrations-per-hour = 0\nconnections-by-address = 0\n";

/// Writes that node's configuration, with its data in `DIR/data`: `cluster` are keys of its section, `more`
/// all sections that say something.
pub(crate) fn configure_alone(dir: &Path, cluster: &str, more: &str) -> String {
    let tls = dir.join("tls");
    let roster = std::fs::read_to_string(tls.join("cluster.toml")).unwrap();
    let config = format!(
        "{}\n[node]\nid = 1\ndata-dir = \"../data\"\n\n\
         [peer]\nlisten = \"127.0.0.1:{}\"\ncertificate-file = \"node-1.crt\"\n\
         private-key-file = \"node-1.key\"\nca-file = \"cluster-ca.crt\"\n\n{LIMITS}\n{more}",
        roster.replace("[cluster]", &format!("[cluster]\n{cluster}")),
        free_port()
    );
    let path = tls.join("heliograph.toml");
    std::fs::write(&path, config).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Configures that node and starts it, logging to `DIR/log`.
pub(crate) fn serve_alone(dir: &Path, cluster: &str, more: &str) -> Child {
    let config = configure_alone(dir, cluster, more);
    let log = std::fs::File::create(dir.join("log")).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_heliograph"));
    command.args(["serve", "--config", &config]).stderr(log).spawn().unwrap()
}

/// A node's client port.
pub(crate) struct HttpNode {
    address: String,
}

impl HttpNode {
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
        let (_, answer) = within(30, || match self.post("/api/v1/auth/register", "", &body) {
            Some(answer @ (200..=201, _)) => Ok(answer),
            other => Err(other),
        });
        answer["api_key"].as_str().unwrap().to_owned()
    }

    /// Status and body; none when nobody answers.
    pub(crate) fn get(&self, path: &str, key: &str) -> Option<(u16, Value)> {
        self.ask("GET", path, key, "")
    }

    /// Status and body; none when nobody answers.
    pub(crate) fn post(&self, path: &str, key: &str, body: &str) -> Option<(u16, Value)> {
        self.ask("POST", path, key, body)
    }

    /// The body of a file, yet to be read: all of it, or from a byte on.
    pub(crate) fn download(&self, path: &str, key: &str, from: Option<usize>) -> TcpStream {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let range = from.map(|from| format!("range: bytes={from}-\r\n")).unwrap_or_default();
        let fields = format!("host: {}\r\nauthorization: Bearer {key}\r\n{range}", self.address);
        stream.write_all(format!("GET {path} HTTP/1.1\r\n{fields}\r\n").as_bytes()).unwrap();
        let (mut head, mut byte) = (Vec::new(), [0]);
        while !head.ends_with(b"\r\n\r\n") {
            stream.read_exact(&mut byte).unwrap();
            head.extend(byte);
        }
        let status = if from.is_some() { b"HTTP/1.1 206" } else { b"HTTP/1.1 200" };
        assert!(head.starts_with(status), "{}", text(&head));
        stream
    }

    /// Status and body; none when nobody answers.
    pub(crate) fn ask(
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
            .header("x-mosa-timestamp", now().to_string())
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
            let text = || Value::String(String::from_utf8_lossy(&body).into_owned());
            Some((status, serde_json::from_slice(&body).unwrap_or_else(|_| text())))
        };
        tokio::join!(exchange, connection).0
    }
}

/// Parses the JSON of a `cluster` command. The exit code must be 0, except that `cluster status`
/// must exit with the code that belongs to the health it prints.
pub(crate) fn cluster_json(output: &Output) -> serde_json::Value {
    let json: serde_json::Value = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}", text(&output.stderr)));
    let expected = match json["health"].as_str() {
        Some("degraded") => 10,
        Some("unavailable") => 11,
        _ => 0,
    };
    assert_eq!(output.status.code(), Some(expected), "{json} {}", text(&output.stderr));
    json
}
