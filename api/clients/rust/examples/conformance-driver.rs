//! The driver with which the SDK conformance suite controls the Rust client.
//!
//! `api/clients/conformance/README.md` describes the protocol. The Rust client leaves storage to
//! the application, so this program also shows how to add it.

use std::{
    cell::RefCell,
    collections::HashMap,
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_client::{
    AckMode, ApiKey, Client, ClientConfig, ClientError, ClientEvent, Contact, DeviceEncryptionKey,
    DeviceKey, FileUpload, Nodes, OutgoingMessage, ReceivedMessage, retry_with_failover,
};
use heliograph_cluster_api::model::{DeviceId, MessageId, Priority};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{
    sync::{Notify, mpsc},
    time::{Instant, sleep},
};

/// Maximum time for one call with all its retries. A leader election takes up to 4 s.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before a WebSocket is reopened.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// Number of file bytes per request, as `api/clients/README.md` requires.
const CHUNK_BYTES: usize = 512 * 1024;

#[derive(Deserialize)]
struct ConnectRequest {
    urls: Vec<String>,
    device_id: DeviceId,
    store: PathBuf,
    heartbeat_seconds: Option<u64>,
}

#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum Request {
    AddContact { link: String },
    Send { to: DeviceId, data: String },
    Listen,
    Ack { message_id: MessageId },
    SendFile { to: DeviceId, path: PathBuf, upload_id: MessageId },
    DownloadFile { message_id: MessageId, path: PathBuf },
    Close,
}

struct Device {
    id: DeviceId,
    store: PathBuf,
    key: DeviceKey,
    encryption_key: DeviceEncryptionKey,
    config: ClientConfig,
    nodes: RefCell<Nodes>,
    received: RefCell<HashMap<MessageId, ReceivedMessage>>,
    start_listening: Notify,
}

impl Device {
    async fn connect(request: ConnectRequest) -> Result<Self> {
        let ConnectRequest { urls, device_id: id, store, heartbeat_seconds } = request;
        let mut config = ClientConfig::default();
        if let Some(seconds) = heartbeat_seconds {
            config.heartbeat_interval = Duration::from_secs(seconds);
        }
        let clients = urls.iter().map(|url| Client::new(url, &config));
        let nodes = RefCell::new(Nodes::new(clients.collect::<Result<_, _>>()?));
        let key = DeviceKey::load_or_generate(&store.join("device.key"))?;
        let encryption_key = DeviceEncryptionKey::new(id.clone(), &key);
        let (received, start_listening) = Default::default();
        let device =
            Self { id, store, key, encryption_key, config, nodes, received, start_listening };
        match fs::read_to_string(device.store.join("api-key")) {
            Ok(api_key) => device.use_api_key(&ApiKey::from_text(&api_key)),
            Err(_) => device.register().await?,
        }
        Ok(device)
    }

    fn use_api_key(&self, api_key: &ApiKey) {
        self.nodes.replace_with(|nodes| nodes.with_key(api_key));
    }

    async fn register(&self) -> Result<()> {
        let api_key =
            self.retry(&async |client| client.register(&self.id, &self.key).await).await?;
        write_atomically(&self.store.join("api-key"), api_key.expose().as_bytes())?;
        self.use_api_key(&api_key);
        Ok(())
    }

    async fn retry<T>(
        &self,
        request: &impl AsyncFn(&Client) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let nodes = self.nodes.borrow().clone();
        retry_with_failover(&nodes, Instant::now() + CALL_TIMEOUT, |client| request(client)).await
    }

    /// Sends `request` to any node, and renews the API key if the cluster rejects it.
    async fn call<T>(&self, request: impl AsyncFn(&Client) -> Result<T, ClientError>) -> Result<T> {
        match self.retry(&request).await {
            Err(error) if error.is_unauthenticated() => {
                self.register().await?;
                Ok(self.retry(&request).await?)
            }
            result => Ok(result?),
        }
    }

    /// Returns the path of a file in the store. The name is hashed, because ids may contain `/`.
    fn store_path(&self, id: &str, extension: &str) -> PathBuf {
        self.store.join(format!("{}.{extension}", blake3::hash(id.as_bytes())))
    }

    fn contact(&self, device: &DeviceId) -> Result<Contact> {
        let link = fs::read_to_string(self.store_path(device.as_str(), "contact"));
        Ok(link.context("the device is not a contact")?.parse()?)
    }

    fn message(&self, id: &MessageId) -> Result<ReceivedMessage> {
        self.received.borrow().get(id).cloned().context("no such message was received")
    }

    async fn handle(&self, request: Request) -> Result<Value> {
        match request {
            Request::AddContact { link } => {
                let contact: Contact = link.parse()?;
                if self.contact(&contact.device).is_ok_and(|known| known != contact) {
                    bail!("the contact already has a different key");
                }
                let path = self.store_path(contact.device.as_str(), "contact");
                write_atomically(&path, link.as_bytes())?;
            }
            Request::Send { to, data } => {
                let contact = self.contact(&to)?;
                let mut message = OutgoingMessage::new(to, STANDARD.decode(data)?);
                let id = message.message_id.clone();
                message.content =
                    self.encryption_key.encrypt(&contact, id.as_str(), &message.content)?.into();
                self.call(async |client| client.send(&message).await).await?;
                return Ok(json!({ "message_id": id }));
            }
            Request::Listen => self.start_listening.notify_one(),
            Request::Ack { message_id } => {
                let items = [self.message(&message_id)?.ack()];
                self.call(async |client| client.acknowledge(&items).await).await?;
            }
            Request::SendFile { to, path, upload_id } => {
                return Ok(json!({ "file_id": self.send_file(to, &path, upload_id).await? }));
            }
            Request::DownloadFile { message_id, path } => {
                let name = self.download_file(&self.message(&message_id)?, &path).await?;
                return Ok(json!({ "name": name }));
            }
            Request::Close => {}
        }
        Ok(json!({}))
    }

    /// Uploads a file and returns its id. The encrypted file stays in the store until the upload is
    /// complete, because a resumed upload must send the same bytes.
    async fn send_file(&self, recipient: DeviceId, path: &Path, id: MessageId) -> Result<String> {
        let saved_path = self.store_path(id.as_str(), "upload");
        if !saved_path.exists() {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let metadata = (&*name, self.config.clock.wall_ms() / 1000);
            let (contact, file) = (self.contact(&recipient)?, File::open(path)?);
            let mut encrypted = Vec::new();
            let mut reader = self.encryption_key.encrypt_file(&contact, metadata, file)?;
            io::copy(&mut reader, &mut encrypted)?;
            write_atomically(&saved_path, &encrypted)?;
        }
        let encrypted = fs::read(&saved_path)?;
        let total_chunks = u32::try_from(encrypted.len().div_ceil(CHUNK_BYTES))?;
        let (name, priority) = (String::new(), Priority::default());
        let upload = FileUpload { id, recipient, name, priority, total_chunks };
        let mut index = 0;
        while let Some(chunk) = encrypted.chunks(CHUNK_BYTES).nth(index as usize) {
            let status =
                self.call(async |client| client.upload_chunk(&upload, index, chunk).await).await?;
            index = status.received_chunks.max(index + 1);
            let done = encrypted.len().min(index as usize * CHUNK_BYTES);
            emit(&json!({ "event": "progress", "done": done, "total": encrypted.len() }));
            if status.complete {
                fs::remove_file(saved_path)?;
                return Ok(status.file_id);
            }
        }
        bail!("the cluster did not receive every chunk")
    }

    /// Downloads the file that `message` announces, and returns the file's name.
    async fn download_file(&self, message: &ReceivedMessage, path: &Path) -> Result<String> {
        let file = message.file.as_ref().context("the message does not announce a file")?;
        let partial_path = self.store_path(&file.file_id, "part");
        let mut partial = OpenOptions::new().create(true).append(true).open(&partial_path)?;
        let mut done = partial.metadata()?.len();
        while done < file.size {
            let range = done..done + CHUNK_BYTES as u64;
            let download =
                async |client: &Client| client.download_range(&file.file_id, range.clone()).await;
            let chunk = self.call(download).await?;
            ensure!(!chunk.is_empty(), "the file is shorter than announced");
            partial.write_all(&chunk)?;
            done += chunk.len() as u64;
            emit(&json!({ "event": "progress", "done": done, "total": file.size }));
        }
        let (contact, mut plaintext) = (self.contact(&message.sender)?, Vec::new());
        let find_contact = |sender: &DeviceId| (*sender == contact.device).then_some(contact);
        let encrypted = File::open(&partial_path)?;
        let metadata = self.encryption_key.decrypt_file(encrypted, &mut plaintext, find_contact)?;
        write_atomically(path, &plaintext)?;
        fs::remove_file(partial_path)?;
        Ok(metadata.name)
    }

    /// Reports received messages, on one WebSocket after another, until an error is permanent.
    async fn listen(&self) -> Result<()> {
        self.start_listening.notified().await;
        loop {
            let nodes = self.nodes.borrow().clone();
            let (_sender, mut events) = match nodes.connect(AckMode::Explicit).await {
                Ok(connection) => connection,
                Err(error) if error.is_unauthenticated() => {
                    self.register().await?;
                    continue;
                }
                Err(error) => {
                    ensure!(error.is_retryable(), error);
                    sleep(error.retry_after().unwrap_or(RECONNECT_DELAY)).await;
                    continue;
                }
            };
            while let Some(event) = events.next().await {
                match event {
                    ClientEvent::Message(message) => self.report(&message),
                    ClientEvent::Closed(Some(code)) => {
                        let error = ClientError::Closed(code);
                        ensure!(error.is_retryable() || error.is_unauthenticated(), error);
                    }
                    _ => {}
                }
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    fn report(&self, message: &ReceivedMessage) {
        let id = &message.message_id;
        let earlier = self.received.borrow_mut().insert(id.clone(), message.clone());
        if earlier.is_some_and(|earlier| earlier.ack() == message.ack()) {
            return;
        }
        let decrypted = self.contact(&message.sender).and_then(|sender| {
            let id = message.original_id().as_str();
            Ok(self.encryption_key.decrypt(&sender, id, &message.content)?)
        });
        let mut event = match decrypted {
            _ if message.file.is_some() => json!({ "event": "file" }),
            Ok(data) => json!({ "event": "message", "data": STANDARD.encode(data) }),
            Err(error) => json!({ "event": "unreadable", "reason": error.to_string() }),
        };
        event["message_id"] = json!(id);
        event["sender"] = json!(message.sender);
        emit(&event);
    }
}

fn write_atomically(path: &Path, data: &[u8]) -> io::Result<()> {
    let temporary_path = path.with_extension("tmp");
    fs::write(&temporary_path, data)?;
    fs::rename(temporary_path, path)
}

fn emit(line: &Value) {
    println!("{line}");
}

fn error_response(error: &anyhow::Error) -> Value {
    let code = match error.downcast_ref() {
        Some(ClientError::Rejected(rejection)) => rejection.code.as_str(),
        _ => "",
    };
    json!({ "error": { "code": code, "message": format!("{error:#}") } })
}

async fn serve(device: &Device, lines: &mut mpsc::Receiver<String>) -> Result<()> {
    while let Some(line) = lines.recv().await {
        let request = serde_json::from_str(&line)?;
        let is_last = matches!(request, Request::Close);
        match device.handle(request).await {
            Ok(result) => emit(&json!({ "result": result })),
            Err(error) => emit(&error_response(&error)),
        }
        if is_last {
            break;
        }
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let (sender, mut lines) = mpsc::channel(1);
    std::thread::spawn(move || {
        io::stdin().lines().map_while(Result::ok).all(|line| sender.blocking_send(line).is_ok())
    });
    let device = loop {
        let Some(line) = lines.recv().await else { return Ok(()) };
        match Device::connect(serde_json::from_str(&line)?).await {
            Ok(device) => break device,
            Err(error) => emit(&error_response(&error)),
        }
    };
    emit(&json!({ "result": { "contact": device.encryption_key.contact().to_string() } }));
    let listen = async {
        if let Err(error) = device.listen().await {
            emit(&json!({ "event": "stream_error", "message": format!("{error:#}") }));
        }
        std::future::pending().await
    };
    tokio::select! {
        biased; // A flood of messages must not delay the responses.
        result = serve(&device, &mut lines) => result,
        result = listen => result,
    }
}
