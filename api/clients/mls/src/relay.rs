//! Requests to the relay's Delivery Service. `docs/reference/groups.md` specifies them.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::{
    bytes::Bytes,
    error::Error,
    host::{Host, Request},
};

pub(crate) const STALE_EPOCH: &str = "stale_epoch";
pub(crate) const NOT_A_MEMBER: &str = "not_a_member";
pub(crate) const GROUP_NOT_FOUND: &str = "group_not_found";
/// The relay's limit for the devices in one claim.
const MAX_CLAIMED_DEVICES: usize = 256;

/// A commit, with the membership change that the relay applies together with it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CommitRequest {
    pub(crate) id: String,
    pub(crate) epoch: u64,
    pub(crate) commit: Bytes,
    pub(crate) add: Vec<String>,
    pub(crate) remove: Vec<String>,
    pub(crate) revoke: bool,
    pub(crate) welcome: Option<Bytes>,
    pub(crate) group_info: Option<Bytes>,
}

/// An encrypted application message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SealedMessage {
    pub(crate) id: String,
    pub(crate) content: Bytes,
}

/// An entry of a group's log. Nothing in it is authenticated except through `content`.
#[derive(Debug, Deserialize)]
pub(crate) struct Entry {
    pub(crate) position: u64,
    pub(crate) previous: u64,
    pub(crate) epoch: u64,
    #[serde(rename = "type")]
    kind: String,
    pub(crate) sender: String,
    pub(crate) id: String,
    pub(crate) content: Bytes,
    #[serde(default)]
    pub(crate) add: Vec<String>,
    #[serde(default)]
    pub(crate) remove: Vec<String>,
    pub(crate) welcome: Option<Bytes>,
}

impl Entry {
    pub(crate) fn is_commit(&self) -> bool {
        self.kind == "commit"
    }
}

/// A part of a group's log, and the state at the end of the log.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct Page {
    pub(crate) entries: Vec<Entry>,
    pub(crate) more: bool,
    pub(crate) epoch: u64,
    pub(crate) position: u64,
    pub(crate) members: Option<Vec<String>>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct PublishedInfo {
    pub(crate) epoch: u64,
    pub(crate) group_info: Option<Bytes>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Stock {
    pub(crate) single_use: usize,
    pub(crate) has_last_resort: bool,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Claimed {
    pub(crate) device: String,
    pub(crate) key_package: Option<Bytes>,
    pub(crate) error: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct ListedDevice {
    pub(crate) device: String,
    pub(crate) credential: Option<Bytes>,
}

/// The relay, reached through a host.
pub(crate) struct Relay<'a, H>(pub(crate) &'a mut H);

impl<H: Host> Relay<'_, H> {
    pub(crate) async fn commit(self, group: &str, request: &CommitRequest) -> Result<(), Error> {
        self.call("POST", group_path(group, "commits"), Some(json!(request))).await.map(drop)
    }

    pub(crate) async fn send(
        self,
        group: &str,
        epoch: u64,
        messages: &[SealedMessage],
    ) -> Result<(), Error> {
        let body = json!({"epoch": epoch, "messages": messages});
        self.call("POST", group_path(group, "messages"), Some(body)).await.map(drop)
    }

    pub(crate) async fn read(self, group: &str, after: u64, members: bool) -> Result<Page, Error> {
        let members = if members { "&members=true" } else { "" };
        self.get(group_path(group, &format!("log?after={after}{members}"))).await
    }

    pub(crate) async fn info(self, group: &str) -> Result<PublishedInfo, Error> {
        self.get(group_path(group, "info")).await
    }

    pub(crate) async fn leave(self, group: &str) -> Result<(), Error> {
        self.call("DELETE", group_path(group, "membership"), None).await.map(drop)
    }

    pub(crate) async fn stock(self) -> Result<Stock, Error> {
        self.get("key-packages".into()).await
    }

    /// Publishes key packages. With a last-resort package, they replace all earlier packages.
    pub(crate) async fn publish(
        self,
        single_use: Vec<Bytes>,
        last_resort: Option<Bytes>,
    ) -> Result<(), Error> {
        let replace = last_resort.is_some();
        let body =
            json!({"single_use": single_use, "last_resort": last_resort, "replace": replace});
        self.call("PUT", "key-packages".into(), Some(body)).await.map(drop)
    }

    pub(crate) async fn claim(
        self,
        group: &str,
        devices: &[String],
    ) -> Result<Vec<Claimed>, Error> {
        #[derive(Deserialize)]
        struct Response {
            key_packages: Vec<Claimed>,
        }
        let mut claimed = Vec::new();
        for devices in devices.chunks(MAX_CLAIMED_DEVICES) {
            let body = json!({"devices": devices, "group_id": group});
            let response =
                Relay(&mut *self.0).call("POST", "key-packages/claim".into(), Some(body));
            claimed.extend(parse::<Response>(&response.await?)?.key_packages);
        }
        Ok(claimed)
    }

    pub(crate) async fn devices(self, user: &str) -> Result<Vec<ListedDevice>, Error> {
        #[derive(Deserialize)]
        struct Response {
            devices: Vec<ListedDevice>,
        }
        Ok(self.get::<Response>(format!("users/{}/devices", escape(user))).await?.devices)
    }

    /// Lists a device with this credential, or removes the device from the list.
    pub(crate) async fn set_device(
        self,
        user: &str,
        device: &str,
        credential: Option<Bytes>,
    ) -> Result<(), Error> {
        let path = format!("users/{}/devices/{}", escape(user), escape(device));
        let body = credential.map(|credential| json!({"credential": credential}));
        self.call(if body.is_some() { "PUT" } else { "DELETE" }, path, body).await.map(drop)
    }

    pub(crate) async fn block(self, device: &str) -> Result<(), Error> {
        let body = json!({"state": "blocked"});
        self.call("PUT", format!("contacts/{}", escape(device)), Some(body)).await.map(drop)
    }

    pub(crate) async fn upload_chunk(
        self,
        upload: &str,
        [index, total]: [u64; 2],
        chunk: Bytes,
    ) -> Result<(), Error> {
        let body = json!({
            "message_id": upload, "chunk_index": index, "total_chunks": total, "chunk_data": chunk,
        });
        self.call("POST", "files/chunk".into(), Some(body)).await.map(drop)
    }

    /// Gives the group's members access to a complete upload, and returns its file id.
    pub(crate) async fn share_file(self, group: &str, upload: &str) -> Result<String, Error> {
        #[derive(Deserialize)]
        struct Response {
            file_id: String,
        }
        let body = json!({"upload_id": upload});
        let response = self.call("POST", group_path(group, "files"), Some(body)).await?;
        Ok(parse::<Response>(&response)?.file_id)
    }

    pub(crate) async fn download(
        self,
        group: &str,
        file: &str,
        range: [u64; 2],
    ) -> Result<Vec<u8>, Error> {
        let path = format!("/api/v1/{}", group_path(group, &format!("files/{file}")));
        Ok(self.0.request(Request { method: "GET", path, body: None, range: Some(range) }).await?)
    }

    async fn get<T: DeserializeOwned>(self, path: String) -> Result<T, Error> {
        parse(&self.call("GET", path, None).await?)
    }

    async fn call(
        self,
        method: &'static str,
        path: String,
        body: Option<Value>,
    ) -> Result<Vec<u8>, Error> {
        let path = format!("/api/v1/{path}");
        Ok(self.0.request(Request { method, path, body, range: None }).await?)
    }
}

/// Returns `true` if the text is valid as the id of a group or a file. Such an id needs no escaping
/// in a path.
pub(crate) fn is_valid_name(id: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    (1..=128).contains(&id.len()) && id.bytes().all(is_allowed)
}

fn group_path(group: &str, rest: &str) -> String {
    format!("groups/{group}/{rest}")
}

fn escape(segment: &str) -> String {
    utf8_percent_encode(segment, NON_ALPHANUMERIC).to_string()
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(body).map_err(|_| Error::InvalidResponse)
}
