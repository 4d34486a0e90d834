//! A device's keys, kept in two files: the key that proves the device (`--key-file`), and beside it
//! the API key that a gateway gave for it. Both are readable by their owner alone.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use heliograph_client::{
    ApiKey, Client, ClientError, Contact, DeviceEncryptionKey, DeviceKey, RecoveryCode,
    retry_with_failover,
};
use heliograph_cluster_api::model::DeviceId;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    args::GatewayArgs,
    contact::{self, ContactStore},
    remote_error,
};
use crate::{
    exit::{ExitError, ExitReason, OrExit as _},
    fs_util::{self, FileMode},
};

/// What a gateway says to a key that it does not know (any more).
const UNAUTHENTICATED: u16 = 401;

/// The file beside the key file.
#[derive(Serialize, Deserialize)]
struct ApiKeyFile {
    device: DeviceId,
    api_key: String,
}

/// A device at its gateways.
pub(super) struct DeviceSession {
    /// One client for each address, with the API key.
    pub(super) clients: Vec<Client>,
    /// The device.
    pub(super) device: DeviceId,
    /// Seals and opens for it.
    pub(super) encryption_key: DeviceEncryptionKey,
    /// Whom it knows.
    pub(super) contacts: ContactStore,
    pub(super) key: DeviceKey,
    api_key_path: PathBuf,
}

impl DeviceSession {
    /// Reads the device's keys; makes the key and registers the device where that was not done.
    pub(super) async fn open(args: &GatewayArgs) -> Result<Self, ExitError> {
        let mut session = Self::new(args)?;
        match session.load_api_key()? {
            Some(api_key) => session.set_api_key(&api_key),
            None => session.register().await?,
        }
        session.contacts.save_own(&session.encryption_key.contact());
        Ok(session)
    }

    /// The same for a phone that takes the device over by its recovery code.
    pub(super) async fn recover(
        args: &GatewayArgs,
        code: &RecoveryCode,
        timeout: Duration,
    ) -> Result<Self, ExitError> {
        let mut session = Self::new(args)?;
        let Self { clients, device, key, .. } = &session;
        let request = |client| Client::recover(client, device, key, code);
        let api_key = retry_with_failover(clients, Instant::now() + timeout, request).await;
        let api_key = api_key.map_err(|error| remote_error(clients, error))?;
        session.save_api_key(&api_key)?;
        session.set_api_key(&api_key);
        session.contacts.save_own(&session.encryption_key.contact());
        Ok(session)
    }

    fn new(args: &GatewayArgs) -> Result<Self, ExitError> {
        let (device, key, key_file) =
            (args.device.id()?, args.device.load_key()?, &args.device.key_file);
        let (encryption_key, contacts) = contact::open(&device, &key, key_file)?;
        let (clients, api_key_path) = (super::build_clients(args)?, api_key_path_for(key_file));
        Ok(Self { clients, device, encryption_key, contacts, key, api_key_path })
    }

    /// Whom a message for `recipient` is sealed for.
    pub(super) fn find_contact(&self, recipient: &DeviceId) -> Result<Contact, ExitError> {
        let contact = self.contacts.find(recipient).or_exit(ExitReason::Configuration)?;
        let name = recipient.as_str();
        let not_found = || {
            anyhow::anyhow!(
                "no key of {name:?} is known, so nothing can be sealed for them: have them run `heliograph contact \
                 show`, and add what it prints with `heliograph contact add`. --unsealed sends it as it is"
            )
        };
        contact.ok_or_else(not_found).or_exit(ExitReason::Configuration)
    }

    /// Registers (again): a known device that proves its key gets a fresh API key.
    pub(super) async fn register(&mut self) -> Result<(), ExitError> {
        let mut last_error = None;
        for client in &self.clients {
            match client.register(&self.device, &self.key).await {
                Ok(api_key) => {
                    self.save_api_key(&api_key)?;
                    self.set_api_key(&api_key);
                    return Ok(());
                }
                Err(error) if !error.is_retryable() => {
                    return Err(remote_error(&self.clients, error));
                }
                Err(error) => last_error = Some(error),
            }
        }
        Err(remote_error(&self.clients, last_error.unwrap_or(ClientError::MissingApiKey)))
    }

    fn set_api_key(&mut self, api_key: &ApiKey) {
        self.clients = self.clients.iter().map(|client| client.with_key(api_key.clone())).collect();
    }

    fn load_api_key(&self) -> Result<Option<ApiKey>, ExitError> {
        let bytes = match fs::read(&self.api_key_path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => {
                return Err(error)
                    .with_context(|| format!("cannot read {}", self.api_key_path.display()))
                    .or_exit(ExitReason::Configuration);
            }
        };
        // Of another device, or no such file: registering makes it anew.
        let stored = serde_json::from_slice::<ApiKeyFile>(&bytes).ok();
        let stored = stored.filter(|stored| stored.device == self.device);
        Ok(stored.map(|stored| ApiKey::from_text(&stored.api_key)))
    }

    fn save_api_key(&self, api_key: &ApiKey) -> Result<(), ExitError> {
        let stored =
            ApiKeyFile { device: self.device.clone(), api_key: api_key.expose().to_owned() };
        let json = serde_json::to_vec(&stored).context("cannot write JSON")?;
        fs_util::write_atomic(&self.api_key_path, &json, FileMode::Private)
            .with_context(|| format!("cannot write {}", self.api_key_path.display()))
            .or_exit(ExitReason::Configuration)
    }
}

/// Asks one node after the other; registers again when the API key is not known any more.
pub(super) async fn call_with_retry<T>(
    session: &mut DeviceSession,
    timeout: Duration,
    request: impl AsyncFn(&Client) -> Result<T, ClientError>,
) -> Result<T, ExitError> {
    let deadline = Instant::now() + timeout;
    let result =
        match retry_with_failover(&session.clients, deadline, |client| request(client)).await {
            Err(error) if is_unauthenticated(&error) => {
                session.register().await?;
                retry_with_failover(&session.clients, deadline, |client| request(client)).await
            }
            result => result,
        };
    result.map_err(|error| remote_error(&session.clients, error))
}

/// Whether the API key is to blame: it was revoked, or is of another cluster.
pub(super) fn is_unauthenticated(error: &ClientError) -> bool {
    match error {
        ClientError::Rejected(rejection) => {
            rejection.status == UNAUTHENTICATED && rejection.server_time.is_none()
        }
        ClientError::Closed(code) => [3000, 4401].contains(code),
        _ => false,
    }
}

fn api_key_path_for(key_file: &Path) -> PathBuf {
    let mut path = key_file.as_os_str().to_owned();
    path.push(".api-key");
    PathBuf::from(path)
}
