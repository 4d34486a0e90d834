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
use heliograph_client::{MailboxCursor, ReceivedMessage, RelayDevice};
use heliograph_cluster_api::model::MessageId;
use heliograph_mls::{
    Backup, Bytes, DeviceInfo, Digest, Download, Error, Event, GroupInfo, Groups, Key, Notice,
    OpenOptions, SharedFile, Upload,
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
    store::{DirectoryStore, INVALID_STORE, file_error, run_blocking, sync_directory},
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

/// The store with which a [`GroupClient`] starts.
#[derive(Clone, Debug)]
pub struct GroupOptions {
    /// The directory of the store. By convention, it is the key file's path followed by `.groups`.
    pub store: PathBuf,
    /// A key of 32 bytes that encrypts the store. A store always needs its original key.
    pub store_key: Option<Bytes>,
}

impl GroupOptions {
    /// Returns the options for an unencrypted store in the directory `store`.
    pub fn new(store: impl Into<PathBuf>) -> Self {
        Self { store: store.into(), store_key: None }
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
#[derive(derive_more::Debug)]
#[debug("GroupClient")]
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
    has_sync_failed: bool,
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

impl GroupClient {
    /// Locks and loads the store, and syncs. A retryable failure of the sync is ignored, so an
    /// application can start offline. A new device must call [`link`](Self::link) next.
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
    /// Fails with the code `store_locked`, `invalid_store`, `wrong_store_key`, `store_too_new` or
    /// `store_corrupt`.
    pub async fn load(device: RelayDevice, options: GroupOptions) -> Result<Self, Error> {
        let GroupOptions { store, store_key } = options;
        let device_id = device.id().as_str().to_owned();
        let (store, records) = DirectoryStore::open(&store).await?;
        let secret = device.key().encryption_secret()[..].into();
        let options = OpenOptions { secret, device_id, records, store_key };
        let groups = Mutex::new(Groups::open(RelayHost::new(device.clone(), store), options)?);
        let stream = Mutex::new(Stream {
            events: VecDeque::new(),
            cursor: MailboxCursor::default(),
            sync_at: Instant::now(),
            has_sync_failed: false,
            backoff: BACKOFF.build(),
        });
        Ok(Self { device, groups, stream, changed: Notify::new(), is_interrupted: false.into() })
    }

    /// Returns the id of this device's user, with which others add the user to groups.
    pub async fn user(&self) -> Option<Key> {
        self.groups.lock().await.user()
    }

    /// Makes this device a device of the user with this recovery phrase, and joins the user's
    /// groups. Returns the backups of the user's other devices.
    pub async fn link(&self, phrase: &str) -> Result<Vec<Backup>, Error> {
        self.finish(self.groups.lock().await.link(phrase).await)
    }

    /// Replaces the app's data that [`link`](Self::link) returns on the user's new devices.
    pub async fn set_backup(&self, data: &[u8]) -> Result<(), Error> {
        self.finish(self.groups.lock().await.set_backup(data).await)
    }

    /// Returns the groups and invitations, as this device last saw them.
    pub async fn list(&self) -> Vec<GroupInfo> {
        self.groups.lock().await.list()
    }

    /// Returns one group, as this device last saw it.
    pub async fn info(&self, group_id: &Digest) -> Result<GroupInfo, Error> {
        self.groups.lock().await.info(group_id)
    }

    /// Publishes key packages, reads all known groups, sends unsent messages and replaces old keys.
    pub async fn sync(&self) -> Result<(), Error> {
        self.finish(self.groups.lock().await.sync().await)
    }

    /// Creates a group whose admin is this device's user, and invites these users.
    pub async fn create(&self, name: Option<&str>, users: &[Key]) -> Result<GroupInfo, Error> {
        self.finish(self.groups.lock().await.create(name, users).await)
    }

    /// Creates a one-to-one chat, which has no admins and can never get a third user.
    pub async fn create_direct(&self, user: Key) -> Result<GroupInfo, Error> {
        self.finish(self.groups.lock().await.create_direct(user).await)
    }

    /// Invites users, who can read the messages from now on. Only an admin can do this.
    pub async fn add(&self, group_id: &Digest, users: &[Key]) -> Result<GroupInfo, Error> {
        self.finish(self.groups.lock().await.add(group_id, users).await)
    }

    /// Removes users, and ends all invitation links. Only an admin can do this.
    pub async fn remove(&self, group_id: &Digest, users: &[Key]) -> Result<GroupInfo, Error> {
        self.finish(self.groups.lock().await.remove(group_id, users).await)
    }

    /// Grants or withdraws a member's admin rights. Only an admin can do this.
    pub async fn set_admin(
        &self,
        group_id: &Digest,
        user: Key,
        is_admin: bool,
    ) -> Result<GroupInfo, Error> {
        self.finish(self.groups.lock().await.set_admin(group_id, user, is_admin).await)
    }

    /// Returns a new, secret invitation link for this many users. Only an admin can do this.
    pub async fn create_link(&self, group_id: &Digest, uses: u16) -> Result<String, Error> {
        self.finish(self.groups.lock().await.create_link(group_id, uses).await)
    }

    /// Ends the invitation link with this key. Only an admin can do this.
    pub async fn cancel_link(&self, group_id: &Digest, link: Key) -> Result<GroupInfo, Error> {
        self.finish(self.groups.lock().await.cancel_link(group_id, link).await)
    }

    /// Joins a group with an invitation link.
    pub async fn join(&self, link: &str) -> Result<GroupInfo, Error> {
        self.finish(self.groups.lock().await.join(link).await)
    }

    /// Replaces this device's keys in a group now.
    pub async fn update_keys(&self, group_id: &Digest) -> Result<GroupInfo, Error> {
        self.finish(self.groups.lock().await.update_keys(group_id).await)
    }

    /// Accepts an invitation for all devices of this device's user.
    pub async fn accept(&self, group_id: &Digest) -> Result<GroupInfo, Error> {
        self.finish(self.groups.lock().await.accept(group_id).await)
    }

    /// Resumes sending in a group that needs a review. `roster` is the [`GroupInfo::roster`] whose
    /// members the app has shown to the user.
    pub async fn confirm(&self, group_id: &Digest, roster: Digest) -> Result<GroupInfo, Error> {
        self.finish(self.groups.lock().await.confirm(group_id, roster).await)
    }

    /// Leaves a group with all devices of this device's user, or declines an invitation.
    pub async fn leave(&self, group_id: &Digest) -> Result<(), Error> {
        self.finish(self.groups.lock().await.leave(group_id).await)
    }

    /// Declines an invitation, and makes the relay refuse everything from the inviting device.
    pub async fn block(&self, group_id: &Digest) -> Result<(), Error> {
        self.finish(self.groups.lock().await.block(group_id).await)
    }

    /// Sends a message, and returns when the relay has accepted it. A retry with the same `id` and
    /// content is safe, and other content under a recent `id` fails with `message_conflict`.
    pub async fn send(&self, group_id: &Digest, id: &str, data: &[u8]) -> Result<(), Error> {
        self.finish(self.groups.lock().await.send(group_id, id, data).await)
    }

    /// Encrypts and uploads the next chunk, which must have [`Upload::next_length`] bytes.
    pub async fn upload_chunk(&self, upload: &mut Upload, chunk: &[u8]) -> Result<(), Error> {
        self.groups.lock().await.upload_chunk(upload, chunk).await
    }

    /// Sends a complete upload to the group, like [`send`](Self::send).
    pub async fn send_file(
        &self,
        group_id: &Digest,
        id: &str,
        upload: &Upload,
    ) -> Result<(), Error> {
        self.finish(self.groups.lock().await.send_file(group_id, id, upload).await)
    }

    /// Downloads and decrypts the next chunk. The chunks are authentic only once
    /// [`Download::is_complete`] returns `true`.
    pub async fn download_chunk(&self, download: &mut Download) -> Result<Bytes, Error> {
        self.groups.lock().await.download_chunk(download).await
    }

    /// Uploads the file at `path`, and sends it like a message. Calls `on_progress` with the number
    /// of uploaded bytes. Other operations can run between the chunks.
    pub async fn upload_file(
        &self,
        group_id: &Digest,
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
            self.upload_chunk(&mut upload, &chunk).await?;
            done += length as u64;
            on_progress(done);
        }
        if file.read(&mut [0]).await.map_err(failed)? > 0 {
            return Err(Error::InvalidArgument("the file's size changed during the upload"));
        }
        self.send_file(group_id, id, &upload).await
    }

    /// Downloads a file, and moves it to `path` once it is authenticated. Calls `on_progress` with
    /// the number of downloaded bytes. Other operations can run between the chunks.
    pub async fn download_file(
        &self,
        group_id: &Digest,
        file: &SharedFile,
        path: &Path,
        mut on_progress: impl FnMut(u64),
    ) -> Result<(), Error> {
        let failed = |error: io::Error| file_error(path, &error);
        let mut partial_path = path.as_os_str().to_owned();
        partial_path.push(format!(".{}.part", MessageId::random().as_str()));
        let partial = PartialFile(partial_path.into());
        let mut output = File::create_new(&partial.0).await.map_err(failed)?;
        let (mut download, mut done) = (Download::new(*group_id, file.clone()), 0);
        while !download.is_complete() {
            let chunk = self.download_chunk(&mut download).await?;
            output.write_all(&chunk).await.map_err(failed)?;
            done += chunk.len() as u64;
            on_progress(done);
        }
        output.flush().await.map_err(failed)?;
        output.sync_all().await.map_err(failed)?;
        tokio::fs::rename(&partial.0, path).await.map_err(failed)?;
        // The caller acknowledges the file next, which deletes the file's key.
        let parent = path.with_file_name(".");
        let sync = move || sync_directory(&parent).map_err(|error| file_error(&parent, &error));
        Ok(run_blocking(sync).await?)
    }

    /// Returns the devices of this device's user, starting with this device.
    pub async fn devices(&self) -> Result<Vec<DeviceInfo>, Error> {
        self.finish(self.groups.lock().await.devices().await)
    }

    /// Removes another device of this device's user from all groups, permanently.
    pub async fn remove_device(&self, phrase: &str, device_id: &str) -> Result<(), Error> {
        self.finish(self.groups.lock().await.remove_device(phrase, device_id).await)
    }

    /// Deletes the events with these numbers from the store. Until then, a restart delivers them
    /// again.
    pub async fn acknowledge(&self, group_id: &Digest, seqs: &[u64]) -> Result<(), Error> {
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

    /// Handles a notice. Acknowledge the notice unless this fails with a retryable error.
    pub async fn handle_notice(&self, notice: &Notice) -> Result<(), Error> {
        self.finish(self.groups.lock().await.handle_notice(notice).await)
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
            let handled = match convert(notice) {
                Some(notice) => self.groups.lock().await.handle_notice(&notice).await,
                None => Err(Error::InvalidResponse),
            };
            match handled {
                // The relay or the store is unavailable, so the other notices would fail too.
                // A rate limit or a quota may apply to only one group.
                Err(error) if error.class().is_outage() => {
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
            self.device.acknowledge(&acks).await.map_err(host_error)?;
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
                stream.cursor.advance(&entries).map_err(host_error)?;
                if handled.is_ok() && !stream.has_sync_failed {
                    stream.backoff = BACKOFF.build();
                }
                stream.retry_later(handled)
            }
            Err(error) if error.is_retryable() && error.code() != CERTIFICATE_INVALID => {
                stream.sync_soon();
                sleep_until(stream.sync_at).await;
                Ok(())
            }
            Err(error) => Err(host_error(error).into()),
        }
    }

    async fn sync_stream(&self, stream: &mut Stream) -> Result<(), Error> {
        let result = self.groups.lock().await.sync().await;
        // Reading the mailbox from its start repeats the notices that have failed.
        stream.cursor = MailboxCursor::default();
        stream.sync_at = Instant::now() + SYNC_INTERVAL;
        stream.has_sync_failed = result.as_ref().is_err_and(is_temporary);
        stream.retry_later(result)
    }
}

/// Returns `true` if the error is retryable, and is not caused by a local file or a certificate.
pub fn is_temporary(error: &Error) -> bool {
    error.is_retryable()
        && ![INVALID_STORE, CERTIFICATE_INVALID, "gateway_mismatch"].contains(&error.code())
}

/// Returns `None` if the relay has sent an invalid group id.
fn convert(notice: &WireNotice) -> Option<Notice> {
    Some(match notice {
        WireNotice::Group { group_id } => Notice::Group { group_id: group_id.parse().ok()? },
        WireNotice::KeyPackages => Notice::KeyPackages,
        WireNotice::Devices => Notice::Devices,
    })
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
    use crate::{STORE_LOCKED, generate_phrase};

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
            assert!(is_temporary(&groups.link(&generate_phrase()).await.unwrap_err()));
            tokio::select! {
                biased; // The stream must neither fail nor block other operations while offline.
                result = groups.next_event() => panic!("{result:?}"),
                result = groups.create(None, &[]) => assert!(is_temporary(&result.unwrap_err())),
            }
        });
        test.await.unwrap();
    }
}
