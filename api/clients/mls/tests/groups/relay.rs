//! A model of the Delivery Service, whose state is open to the tests.

use std::collections::{BTreeMap, BTreeSet};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mls::{HostError, Request};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

#[derive(Clone, Default)]
pub(crate) struct Log {
    pub(crate) entries: Vec<Value>,
    pub(crate) epoch: u64,
    pub(crate) head: u64,
    /// The first and last position that each device may read.
    pub(crate) access: BTreeMap<String, (u64, u64)>,
    pub(crate) group_info: Value,
}

/// The data that a backup contains.
#[derive(Clone, Default)]
pub(crate) struct Data {
    pub(crate) groups: BTreeMap<String, Log>,
    /// The single-use packages and the last-resort package of each device.
    pub(crate) packages: BTreeMap<String, (Vec<Value>, Value)>,
    pub(crate) devices: BTreeMap<String, BTreeMap<String, Value>>,
    pub(crate) files: BTreeMap<String, Vec<u8>>,
    pub(crate) blocked: BTreeSet<(String, String)>,
}

#[derive(Clone, Default)]
pub(crate) struct Relay {
    /// The size of a page of the log, if it is not the default.
    pub(crate) page_entries: Option<usize>,
    pub(crate) data: Data,
    /// The source of positions, which never goes back.
    counter: u64,
    pub(crate) notices: BTreeSet<(String, String)>,
    pub(crate) elapsed_ms: u64,
    /// Whether commits that add a device exceed a rate limit.
    pub(crate) is_limiting_invitations: bool,
}

fn refuse<T>(status: u16, code: &str) -> Result<T, HostError> {
    Err(HostError { code: code.into(), message: code.into(), status: Some(status) })
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

fn texts(value: &Value) -> Vec<String> {
    value.as_array().into_iter().flatten().map(text).collect()
}

impl Log {
    fn members(&self) -> Vec<String> {
        self.access
            .iter()
            .filter(|(_, range)| range.1 == u64::MAX)
            .map(|(id, _)| id.clone())
            .collect()
    }
}

impl Relay {
    pub(crate) fn handle(&mut self, caller: &str, request: &Request) -> Result<Vec<u8>, HostError> {
        let (path, query) = request.path.split_once('?').unwrap_or((&request.path, ""));
        let path = percent_decode_str(path).decode_utf8().unwrap();
        let path: Vec<_> = path.split('/').skip(3).collect();
        let body = request.body.clone().unwrap_or_default();
        let response = match (request.method, &path[..]) {
            (_, ["key-packages"]) => self.publish(caller, &body),
            (_, ["key-packages", "claim"]) => self.claim(caller, &body),
            ("GET", ["users", user, "devices"]) => {
                let default = BTreeMap::from([(user.to_string(), Value::Null)]);
                let list = self.data.devices.get(*user).unwrap_or(&default).iter();
                let list = list.map(|(device, blob)| json!({"device": device, "credential": blob}));
                json!({"devices": list.collect::<Vec<_>>()})
            }
            (_, ["users", user, "devices", device]) => {
                self.set_device(caller, user, device, &body)?
            }
            (_, ["contacts", device]) => {
                json!(self.data.blocked.insert((caller.into(), device.to_string())))
            }
            (_, ["files", "chunk"]) => {
                let file = self.data.files.entry(text(&body["message_id"])).or_default();
                json!(file.extend(STANDARD.decode(text(&body["chunk_data"])).unwrap()))
            }
            (_, ["groups", _, "files"]) => json!({"file_id": body["upload_id"]}),
            (_, ["groups", _, "files", file]) => {
                let [first, last] = request.range.unwrap();
                return Ok(self.data.files[*file][first as usize..=last as usize].to_vec());
            }
            (_, ["groups", group, "membership"]) => {
                json!(self.data.groups.get_mut(*group).map(|log| log.access.remove(caller)))
            }
            (_, ["groups", group, "log"]) => self.read(caller, group, query)?,
            (_, ["groups", group, "info"]) => {
                let log = self.member_log(caller, group)?;
                json!({"epoch": log.epoch, "group_info": log.group_info})
            }
            (_, ["groups", group, "commits"]) => self.commit(caller, group, &body)?,
            (_, ["groups", group, "messages"]) => self.send(caller, group, &body)?,
            other => panic!("unexpected request {other:?}"),
        };
        Ok(response.to_string().into_bytes())
    }

    fn publish(&mut self, caller: &str, body: &Value) -> Value {
        let stock = self.data.packages.entry(caller.into()).or_default();
        if body["replace"] == true {
            *stock = (Vec::new(), body["last_resort"].clone());
        }
        stock.0.extend(body["single_use"].as_array().into_iter().flatten().cloned());
        json!({"single_use": stock.0.len(), "has_last_resort": !stock.1.is_null()})
    }

    fn claim(&mut self, caller: &str, body: &Value) -> Value {
        let claim = |device: String| match self.data.packages.get_mut(&device) {
            _ if self.data.blocked.contains(&(device.clone(), caller.into())) => {
                json!({"device": device, "error": "not_accepted"})
            }
            Some((single_use, last_resort)) => {
                json!({"device": device, "key_package": single_use.pop().unwrap_or(last_resort.clone())})
            }
            None => json!({"device": device, "error": "no_key_package"}),
        };
        json!({"key_packages": texts(&body["devices"]).into_iter().map(claim).collect::<Vec<_>>()})
    }

    fn set_device(
        &mut self,
        caller: &str,
        user: &str,
        device: &str,
        body: &Value,
    ) -> Result<Value, HostError> {
        let list =
            self.data.devices.entry(user.into()).or_insert([(user.into(), Value::Null)].into());
        if !list.contains_key(caller) {
            return refuse(403, "not_a_member");
        }
        match body.get("credential") {
            Some(credential) => list.insert(device.into(), credential.clone()),
            None => list.remove(device),
        };
        let others = list.keys().filter(|device| *device != caller);
        self.notices
            .extend(others.map(|device| (device.clone(), json!({"type": "devices"}).to_string())));
        Ok(Value::Null)
    }

    fn member_log(&mut self, caller: &str, group: &str) -> Result<&mut Log, HostError> {
        match self.data.groups.get_mut(group) {
            None => refuse(404, "group_not_found"),
            Some(log) if log.members().iter().any(|member| member == caller) => Ok(log),
            Some(_) => refuse(403, "not_a_member"),
        }
    }

    fn read(&self, caller: &str, group: &str, query: &str) -> Result<Value, HostError> {
        let after: u64 = query.split(['=', '&']).nth(1).unwrap().parse().unwrap();
        let Some(log) = self.data.groups.get(group) else { return refuse(404, "group_not_found") };
        let Some(&(first, last)) = log.access.get(caller).filter(|range| after < range.1) else {
            return refuse(403, "not_a_member");
        };
        let range = first.max(after + 1)..=last;
        let mut entries =
            log.entries.iter().filter(|entry| range.contains(&entry["position"].as_u64().unwrap()));
        // Small pages make every test read several of them.
        let page: Vec<_> = entries.by_ref().take(self.page_entries.unwrap_or(3)).collect();
        Ok(json!({
            "entries": page, "more": entries.next().is_some(), "epoch": log.epoch.min(last),
            "position": log.head.min(last), "members": log.members(),
        }))
    }

    /// Returns `true` if the entry is a retry. Fails if it is new and for another epoch.
    fn is_retry(
        &mut self,
        caller: &str,
        group: &str,
        epoch: &Value,
        id: &Value,
    ) -> Result<bool, HostError> {
        let log = self.member_log(caller, group)?;
        let is_retry = log.entries.iter().any(|entry| entry["id"] == *id);
        if is_retry || *epoch == log.epoch { Ok(is_retry) } else { refuse(409, "stale_epoch") }
    }

    pub(crate) fn commit(
        &mut self,
        caller: &str,
        group: &str,
        body: &Value,
    ) -> Result<Value, HostError> {
        if self.is_limiting_invitations && !texts(&body["add"]).is_empty() {
            return refuse(429, "rate_limited");
        }
        if body["epoch"] == 0 && !self.data.groups.contains_key(group) {
            let access = [(caller.into(), (0, u64::MAX))].into();
            self.data.groups.insert(group.into(), Log { access, ..Log::default() });
        }
        if !self.is_retry(caller, group, &body["epoch"], &body["id"])? {
            let log = self.data.groups.get_mut(group).unwrap();
            for device in texts(&body["add"]) {
                log.access.entry(device).or_insert((self.counter + 1, 0)).1 = u64::MAX;
            }
            let entry = json!({
                "type": "commit", "id": body["id"], "content": body["commit"], "add": texts(&body["add"]),
                "remove": texts(&body["remove"]), "welcome": body["welcome"],
            });
            let log = self.append(caller, group, entry);
            for device in texts(&body["remove"]) {
                let last = if body["revoke"] == true { 0 } else { log.head };
                log.access.entry(device).and_modify(|range| range.1 = last);
            }
            (log.epoch, log.group_info) = (log.head, body["group_info"].clone());
        }
        Ok(Value::Null)
    }

    fn send(&mut self, caller: &str, group: &str, body: &Value) -> Result<Value, HostError> {
        for message in body["messages"].as_array().unwrap() {
            if !self.is_retry(caller, group, &body["epoch"], &message["id"])? {
                self.append(
                    caller,
                    group,
                    json!({"type": "message", "id": message["id"], "content": message["content"]}),
                );
            }
        }
        Ok(Value::Null)
    }

    /// Appends an entry without any check.
    pub(crate) fn append(&mut self, sender: &str, group: &str, mut entry: Value) -> &mut Log {
        self.counter += 1;
        let log = self.data.groups.get_mut(group).unwrap();
        entry["position"] = self.counter.into();
        (entry["previous"], entry["epoch"]) = (log.head.into(), log.epoch.into());
        entry["sender"] = sender.into();
        log.entries.push(entry);
        log.head = self.counter;
        let notice = json!({"type": "group", "group_id": group}).to_string();
        let others = log.members().into_iter().filter(|member| member != sender);
        self.notices.extend(others.map(|member| (member, notice.clone())));
        log
    }
}
