//! The group operations of one device, and its stream of events.

use std::{
    collections::VecDeque,
    io,
    path::{Path, PathBuf},
    pin::pin,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use heliograph_client::{ClientError, MailboxCursor, ReceivedMessage, RelayDevice};
use heliograph_cluster_api::model::MessageId;
use heliograph_mls::{
    Bytes, DeviceInfo, Download, Error, Event, GroupInfo, Groups, HostError, Notice, OpenOptions,
    SharedFile, Upload,
};
use heliograph_mosa_wire::messages::Notice as WireNotice;
use tokio::{
    fs::File,
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::{Mutex, Notify},
    time::{Instant, sleep_until},
};

use super::{
    host::{RelayHost, host_error},
    store::{DirectoryStore, INVALID_STORE, file_error},
};

const CERTIFICATE_INVALID: &str = "certificate_invalid";
/// The interval between syncs, which replace old keys and key packages.
const SYNC_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// The duration of a long poll. Proxies commonly close a request that is idle for 60 s.
const POLL_TIME: Duration = Duration::from_secs(25);
/// Delays before a sync that follows a failure. Jitter adds up to 100%.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(100))
    .with_max_delay(Duration::from_secs(5))
    .with_jitter()
    .without_max_times();

/// The store and the contacts with which a [`GroupClient`] starts.
#[derive(Clone, Debug)]
pub struct GroupOptions {
    /// The directory of the store. By convention, it is the key file's path followed by `.groups`.
    pub store: PathBuf,
    /// A key of 32 bytes that encrypts the store. A store always needs its original key.
    pub store_key: Option<Bytes>,
    /// The contact links of the users that this device knows.
    pub contacts: Vec<String>,
}

impl GroupOptions {
    /// Returns the options for an unencrypted store in the directory `store`, without contacts.
    pub fn new(store: impl Into<PathBuf>) -> Self {
        Self { store: store.into(), store_key: None, contacts: Vec::new() }
    }
}

/// All groups of one device. The store stays locked until the client is dropped.
///
/// Concurrent operations are queued, and all operations are cancel safe.
///
/// # Errors
/// The methods of [`Groups`] document the errors of each operation. After a
/// [retryable](Error::is_retryable) error, [`next_event`](Self::next_event) or
/// [`sync`](Self::sync) completes an interrupted send or commit.
pub struct GroupClient {
    device: RelayDevice,
    groups: Mutex<Groups<RelayHost>>,
    stream: Mutex<Stream>,
    /// Wakes the stream after an operation, which may have produced events.
    changed: Notify,
    /// Whether an operation was interrupted by a retryable error.
    is_interrupted: AtomicBool,
}

/// The state of [`GroupClient::next_event`].
struct Stream {
    events: VecDeque<Event>,
    cursor: MailboxCursor,
    sync_at: Instant,
    backoff: ExponentialBackoff,
}

impl Stream {
    fn sync_soon(&mut self) {
        let delay = self.backoff.next().expect("the backoff has no attempt limit");
        self.sync_at = self.sync_at.min(Instant::now() + delay);
    }

    /// Schedules a sync after a temporary failure. A fault of one group does not end the stream.
    fn retry_later(&mut self, result: Result<(), Error>) -> Result<(), Error> {
        match result {
            Err(error) if is_temporary(&error) => self.sync_soon(),
            Err(error) if error.is_retryable() => return Err(error),
            _ => {}
        }
        Ok(())
    }
}

impl std::fmt::Debug for GroupClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("GroupClient")
    }
}

impl GroupClient {
    /// Locks and loads the store, and syncs, so that other users can invite this device. A
    /// retryable failure of the sync is ignored, so an application can start offline.
    ///
    /// # Errors
    /// Fails like [`load`](Self::load), or if the relay rejects a request of the sync.
    pub async fn open(device: RelayDevice, options: GroupOptions) -> Result<Self, Error> {
        let client = Self::load(device, options).await?;
        match client.sync().await {
            Err(error @ Error::Host(_)) if !is_temporary(&error) => Err(error),
            _ => Ok(client),
        }
    }

    /// Locks and loads the store, without contacting the relay.
    ///
    /// # Errors
    /// Fails with the code `store_locked`, `invalid_store`, `wrong_store_key` or `store_corrupt`.
    pub async fn load(device: RelayDevice, options: GroupOptions) -> Result<Self, Error> {
        let GroupOptions { store, store_key, contacts } = options;
        let link = device.link().map_err(relay_error)?.to_string();
        let (store, records) = DirectoryStore::open(&store).await?;
        let secret = device.key().encryption_secret()[..].into();
        let options = OpenOptions { secret, link, contacts, records, store_key };
        let groups = Mutex::new(Groups::open(RelayHost::new(device.clone(), store), options)?);
        let stream = Mutex::new(Stream {
            events: VecDeque::new(),
            cursor: MailboxCursor::default(),
            sync_at: Instant::now(),
            backoff: BACKOFF.build(),
        });
        Ok(Self { device, groups, stream, changed: Notify::new(), is_interrupted: false.into() })
    }

    /// Returns the id of this device's user.
    pub async fn user(&self) -> String {
        self.groups.lock().await.user().to_owned()
    }

    /// Returns the contact link of this device's user, with which others add the user to groups.
    pub async fn user_link(&self) -> String {
        self.groups.lock().await.user_link().to_owned()
    }

    /// Replaces the links of the device's contacts. Call this whenever the contacts change.
    pub async fn set_contacts(&self, links: &[String]) {
        self.groups.lock().await.set_contacts(links);
    }

    /// Returns the groups and invitations, as this device last saw them.
    pub async fn list(&self) -> Vec<GroupInfo> {
        self.groups.lock().await.list()
    }

    /// Returns one group, as this device last saw it.
    pub async fn info(&self, group_id: &str) -> Result<GroupInfo, Error> {
        self.groups.lock().await.info(group_id)
    }

    /// Publishes key packages, reads all known groups, sends unsent messages and replaces old keys.
    pub async fn sync(&self) -> Result<(), Error> {
        self.finish(self.groups.lock().await.sync().await)
    }

    /// Creates a group with these contacts, and with all devices of this device's user.
    pub async fn create(&self, name: Option<&str>, users: &[String]) -> Result<GroupInfo, Error> {
        self.finish(self.groups.lock().await.create(name, users).await)
    }

    /// Adds contacts to a group, with all their devices.
    pub async fn add(&self, group_id: &str, users: &[String]) -> Result<GroupInfo, Error> {
        self.finish(self.groups.lock().await.add(group_id, users).await)
    }

    /// Removes users from a group. Their devices cannot read anything that is sent afterward.
    pub async fn remove(&self, group_id: &str, users: &[String]) -> Result<GroupInfo, Error> {
        self.finish(self.groups.lock().await.remove(group_id, users).await)
    }

    /// Replaces this device's keys in a group now.
    pub async fn update_keys(&self, group_id: &str) -> Result<GroupInfo, Error> {
        self.finish(self.groups.lock().await.update_keys(group_id).await)
    }

    /// Accepts an invitation. Returns the inviting user's link, which the application saves as a
    /// contact, or `None` if the device is a member already.
    pub async fn accept(&self, group_id: &str) -> Result<Option<String>, Error> {
        self.finish(self.groups.lock().await.accept(group_id).await)
    }

    /// Leaves a group with all devices of this device's user, or declines an invitation.
    pub async fn leave(&self, group_id: &str) -> Result<(), Error> {
        self.finish(self.groups.lock().await.leave(group_id).await)
    }

    /// Declines an invitation, and makes the relay refuse everything from the inviting device.
    pub async fn block(&self, group_id: &str) -> Result<(), Error> {
        self.finish(self.groups.lock().await.block(group_id).await)
    }

    /// Sends a message, and returns when the relay has accepted it. A retry with the same `id`
    /// never sends a second message.
    pub async fn send(&self, group_id: &str, id: &str, data: &[u8]) -> Result<(), Error> {
        self.finish(self.groups.lock().await.send(group_id, id, data).await)
    }

    /// Uploads the file at `path`, and sends it like a message. Calls `on_progress` with the number
    /// of uploaded bytes. Other operations can run between the chunks.
    pub async fn send_file(
        &self,
        group_id: &str,
        id: &str,
        path: &Path,
        mut on_progress: impl FnMut(u64),
    ) -> Result<(), Error> {
        let failed = |error: io::Error| file_error(path, &error);
        let mut file = File::open(path).await.map_err(failed)?;
        let metadata = file.metadata().await.map_err(failed)?;
        if !metadata.is_file() {
            return Err(Error::InvalidArgument("only a regular file can be sent"));
        }
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let (mut upload, mut done) = (Upload::new(&name, metadata.len())?, 0);
        while let Some(length) = upload.next_length() {
            let mut chunk = vec![0; length];
            file.read_exact(&mut chunk).await.map_err(failed)?;
            self.groups.lock().await.upload_chunk(&mut upload, &chunk).await?;
            done += length as u64;
            on_progress(done);
        }
        if file.read(&mut [0]).await.map_err(failed)? > 0 {
            return Err(Error::InvalidArgument("the file's size changed during the upload"));
        }
        self.finish(self.groups.lock().await.send_file(group_id, id, &upload).await)
    }

    /// Downloads a file, and moves it to `path` once it is authenticated. Calls `on_progress` with
    /// the number of downloaded bytes. Other operations can run between the chunks.
    pub async fn download_file(
        &self,
        group_id: &str,
        file: &SharedFile,
        path: &Path,
        mut on_progress: impl FnMut(u64),
    ) -> Result<(), Error> {
        let failed = |error: io::Error| file_error(path, &error);
        let mut partial_path = path.as_os_str().to_owned();
        partial_path.push(format!(".{}.part", MessageId::random().as_str()));
        let partial = PartialFile(partial_path.into());
        let mut output = File::create_new(&partial.0).await.map_err(failed)?;
        let (mut download, mut done) = (Download::new(group_id, file.clone()), 0);
        while !download.is_complete() {
            let chunk = self.groups.lock().await.download_chunk(&mut download).await?;
            output.write_all(&chunk).await.map_err(failed)?;
            done += chunk.len() as u64;
            on_progress(done);
        }
        output.flush().await.map_err(failed)?;
        output.sync_all().await.map_err(failed)?;
        Ok(tokio::fs::rename(&partial.0, path).await.map_err(failed)?)
    }

    /// Returns the devices of this device's user, starting with this device.
    pub async fn devices(&self) -> Result<Vec<DeviceInfo>, Error> {
        self.finish(self.groups.lock().await.devices().await)
    }

    /// Makes this device wait to become a device of the user with this contact link. One of the
    /// user's devices must call [`add_device`](Self::add_device).
    pub async fn join_user(&self, user_link: &str) -> Result<(), Error> {
        self.finish(self.groups.lock().await.join_user(user_link).await)
    }

    /// Certifies the device with this contact link as a device of this device's user.
    pub async fn add_device(&self, device_link: &str) -> Result<(), Error> {
        self.finish(self.groups.lock().await.add_device(device_link).await)
    }

    /// Removes another device of this device's user from all groups, permanently.
    pub async fn remove_device(&self, device_id: &str) -> Result<(), Error> {
        self.finish(self.groups.lock().await.remove_device(device_id).await)
    }

    /// Deletes an event from the store. Until then, a restart delivers the event again.
    pub async fn acknowledge(&self, event: &Event) -> Result<(), Error> {
        self.acknowledge_all(&event.group_id, &[event.seq]).await
    }

    /// Deletes the events with these numbers from the store, with one write.
    pub async fn acknowledge_all(&self, group_id: &str, seqs: &[u64]) -> Result<(), Error> {
        self.finish(self.groups.lock().await.acknowledge(group_id, seqs).await)
    }

    /// Waits for the next event of any group. Meanwhile, handles the notices in the mailbox, syncs
    /// once an hour, and retries after temporary failures. Other mailbox entries are left alone.
    ///
    /// # Errors
    /// Fails if the store cannot be written, or if the relay refuses the device permanently.
    pub async fn next_event(&self) -> Result<Event, Error> {
        let mut stream = self.stream.lock().await;
        loop {
            if let Some(event) = stream.events.pop_front() {
                return Ok(event);
            }
            self.advance(&mut stream).await?;
        }
    }

    /// Returns the stored events that were not returned yet. Call this until it returns no events.
    ///
    /// This method and [`handle_notices`](Self::handle_notices) replace
    /// [`next_event`](Self::next_event) in an application that reads the mailbox itself.
    pub async fn take_events(&self) -> Result<Vec<Event>, Error> {
        self.groups.lock().await.take_events().await
    }

    /// Makes [`take_events`](Self::take_events) return all unacknowledged events again.
    pub async fn rewind(&self) {
        self.groups.lock().await.rewind();
    }

    /// Handles and acknowledges the notices among `entries`, and ignores the other entries.
    ///
    /// # Errors
    /// A notice that fails with a retryable error stays in the mailbox, and the error is returned.
    pub async fn handle_notices(&self, entries: &[ReceivedMessage]) -> Result<(), Error> {
        let mut notices = Vec::new();
        for notice in entries.iter().filter_map(|entry| entry.notice.as_ref()) {
            if !notices.contains(&notice) {
                notices.push(notice);
            }
        }
        let (mut acks, mut result) = (Vec::new(), Ok(()));
        for notice in notices {
            match self.groups.lock().await.handle_notice(&convert(notice)).await {
                // The relay or the store is unavailable, so the other notices would fail too.
                // A rate limit may apply to only one group.
                Err(error @ Error::Host(HostError { status: None | Some(500..), .. })) => {
                    result = Err(error);
                    break;
                }
                Err(error) if error.is_retryable() => result = Err(error),
                _ => {
                    let same = entries.iter().filter(|entry| entry.notice.as_ref() == Some(notice));
                    acks.extend(same.map(ReceivedMessage::ack));
                }
            }
        }
        if !acks.is_empty() {
            self.device.acknowledge(&acks).await.map_err(relay_error)?;
        }
        result
    }

    /// Tells the stream that an operation has ended.
    fn finish<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        if result.as_ref().is_err_and(Error::is_retryable) {
            self.is_interrupted.store(true, Ordering::SeqCst);
        }
        self.changed.notify_one();
        result
    }

    /// Works until the stream has events, a poll has ended, or a sync was due.
    async fn advance(&self, stream: &mut Stream) -> Result<(), Error> {
        let cursor = stream.cursor.clone();
        let mut poll = pin!(self.device.receive_after(&cursor, POLL_TIME));
        let result = loop {
            let taken = self.take_events().await.map(|events| stream.events.extend(events));
            stream.retry_later(taken)?;
            if !stream.events.is_empty() {
                return Ok(());
            }
            if self.is_interrupted.swap(false, Ordering::SeqCst) {
                stream.sync_soon();
            }
            tokio::select! {
                biased; // Frequent operations must delay neither syncs nor notices.
                () = sleep_until(stream.sync_at) => return self.sync_stream(stream).await,
                result = &mut poll => break result,
                () = self.changed.notified() => {}
            }
        };
        match result {
            Ok(entries) => {
                let handled = self.handle_notices(&entries).await;
                stream.cursor.advance(&entries).map_err(relay_error)?;
                if handled.is_ok() {
                    stream.backoff = BACKOFF.build();
                }
                stream.retry_later(handled)
            }
            Err(error) if error.is_retryable() && error.code() != CERTIFICATE_INVALID => {
                stream.sync_soon();
                sleep_until(stream.sync_at).await;
                Ok(())
            }
            Err(error) => Err(relay_error(error)),
        }
    }

    async fn sync_stream(&self, stream: &mut Stream) -> Result<(), Error> {
        let result = self.groups.lock().await.sync().await;
        // Reading the mailbox from its start repeats the notices that have failed.
        stream.cursor = MailboxCursor::default();
        stream.sync_at = Instant::now() + SYNC_INTERVAL;
        stream.retry_later(result)
    }
}

/// Returns `true` if the error is retryable, and is not caused by a local file or a certificate.
pub fn is_temporary(error: &Error) -> bool {
    error.is_retryable()
        && ![INVALID_STORE, CERTIFICATE_INVALID, "gateway_mismatch"].contains(&error.code())
}

fn relay_error(error: ClientError) -> Error {
    Error::Host(host_error(error))
}

fn convert(notice: &WireNotice) -> Notice {
    match notice {
        WireNotice::Group { group_id } => Notice::Group { group_id: group_id.clone() },
        WireNotice::KeyPackages => Notice::KeyPackages,
        WireNotice::Devices => Notice::Devices,
    }
}

/// The path of a download that is not authenticated yet. The file is deleted on drop.
struct PartialFile(PathBuf);

impl Drop for PartialFile {
    fn drop(&mut self) {
        // A complete download has already been moved.
        let _ = std::fs::remove_file(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use heliograph_client::{Client, ClientConfig, DeviceKey, Nodes};
    use heliograph_cluster_api::model::DeviceId;

    use super::*;
    use crate::STORE_LOCKED;

    /// Spawning the task also checks that the operations can move between threads.
    #[tokio::test]
    async fn client_opens_offline_and_keeps_its_store_locked() {
        let dir = tempfile::tempdir().unwrap();
        let client = Client::new("http://127.0.0.1:1", &ClientConfig::default()).unwrap();
        let (id, key) = (DeviceId::new("alice").unwrap(), DeviceKey::generate());
        let device = RelayDevice::new(Nodes::new(vec![client]), id, key);
        let device = device.with_timeout(Duration::from_millis(10));
        let options = GroupOptions::new(dir.path());
        let test = tokio::spawn(async move {
            let groups = GroupClient::open(device.clone(), options.clone()).await.unwrap();
            let error = GroupClient::load(device, options).await.unwrap_err();
            assert_eq!(error.code(), STORE_LOCKED);
            tokio::select! {
                biased; // The stream must neither fail nor block other operations while offline.
                result = groups.next_event() => panic!("{result:?}"),
                result = groups.create(None, &[]) => assert!(is_temporary(&result.unwrap_err())),
            }
        });
        test.await.unwrap();
    }
}
