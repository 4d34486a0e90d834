//! Linked devices of the relay in memory.

use super::{Arc, DeviceId, FakeSession, InMemoryRelay, Message, RelayError, State};
use crate::DeviceLink;

/// Links of a device.
const MAX_LINKS: usize = 8;

impl InMemoryRelay {
    pub(super) fn add_link(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        link: DeviceLink,
    ) -> Result<(), RelayError> {
        let mut state = self.state.lock();
        if state.devices.get(device) != Some(&public_key) {
            return Err(RelayError::DeviceTaken);
        }
        let links = state.links.entry(device.clone()).or_default();
        links.retain(|existing| existing.device != link.device);
        if links.len() >= MAX_LINKS {
            return Err(RelayError::TooManyLinks);
        }
        links.push(link);
        Ok(())
    }
}

impl State {
    /// Stores copies of a message for the devices that are linked with its recipient; answers who is to be offered them.
    pub(super) fn store_linked_copies(
        &mut self,
        recipient: &DeviceId,
        message: &Message,
    ) -> Vec<(Arc<FakeSession>, Arc<Message>)> {
        let mut offers = Vec::new();
        for link in self.links.get(recipient).cloned().unwrap_or_default() {
            let peer_links = self.links.get(&link.device);
            let is_mutual =
                peer_links.is_some_and(|links| links.iter().any(|other| other.id == link.id));
            if !is_mutual || link.device == message.sender {
                continue;
            }
            let mailbox = self.mailboxes.entry(link.device.clone()).or_default();
            let next = &mut mailbox.next[usize::from(message.priority.level())];
            *next += 1;
            let copy = Message {
                seq: *next,
                message_id: message.message_id.with_suffix(link.id),
                content: [&link.content_prefix[..], &message.content].concat().into(),
                ..message.clone()
            };
            mailbox.pending.push(copy.clone());
            let copy = Arc::new(copy);
            let sessions = self.active_sessions(link.device.as_str()).into_iter();
            offers.extend(sessions.map(|session| (session, Arc::clone(&copy))));
        }
        offers
    }
}
