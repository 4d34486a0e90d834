//! The networking and storage with which the group logic runs.

use heliograph_client::{ClientError, RelayDevice};
use heliograph_mls::{Bytes, Host, HostError, Request};
use http::Method;

use crate::store::DirectoryStore;

/// The [`Host`] that sends requests as a [`RelayDevice`] and writes to a [`DirectoryStore`].
#[derive(Debug)]
pub struct RelayHost {
    device: RelayDevice,
    store: DirectoryStore,
}

impl RelayHost {
    /// Combines a device with its store.
    pub fn new(device: RelayDevice, store: DirectoryStore) -> Self {
        Self { device, store }
    }
}

impl Host for RelayHost {
    async fn request(&mut self, request: Request) -> Result<Vec<u8>, HostError> {
        let Request { method, path, body, range } = request;
        let method = Method::from_bytes(method.as_bytes());
        let method = method.expect("the group logic uses valid methods");
        let response = self.device.request(&method, &path, body.as_ref(), range).await;
        Ok(response.map_err(host_error)?.into())
    }

    async fn write(&mut self, name: String, record: Option<Bytes>) -> Result<(), HostError> {
        self.store.write(name, record).await
    }

    fn now_ms(&self) -> u64 {
        self.device.now_ms()
    }
}

/// Converts the error of a request into the form that the group logic uses.
pub fn host_error(error: ClientError) -> HostError {
    let status = match &error {
        ClientError::Rejected(rejection) => Some(rejection.status),
        _ => None,
    };
    HostError { code: error.code().to_owned(), message: error.to_string(), status }
}
