//! The devices behind an uplink: each has a mailbox in the cluster, and all share one connection.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use heliograph_cluster_api::{
    AckItem, DeliveryWindow, Principal, Push, PushSink, Relay, Session,
    model::{DeviceId, Priority},
};
use heliograph_server::{MemoryExhausted, MemoryReservation};
use tokio::time::Instant;

use super::send_queue::{SendQueue, StalledDevice};

/// Devices of one connection: a village.
pub(super) const MAX_ATTACHED_DEVICES: usize = 1_000;
/// How much may be ahead of the socket for each of them: they share the line, so that what comes for one must not
/// keep that for others waiting for long.
const ATTACHED_WINDOW: DeliveryWindow = DeliveryWindow { messages: 16, bytes: 64 * 1024 };
/// What an attachment takes in memory.
const ATTACHMENT_BYTES: usize = 2 * 1024;
/// What is remembered of a message until it is acknowledged.
const UNACKED_ENTRY_BYTES: usize = 192;
/// Devices whose mailboxes go on together once there is room, and how long after them the next.
const RESUME_BATCH: (usize, Duration) = (16, Duration::from_millis(250));
/// For how long at least a mailbox waits where clients hold too much memory.
const MEMORY_PRESSURE_BACKOFF: Duration = Duration::from_secs(2);

/// A device for as long as it is attached: what comes for it names this.
#[derive(Debug)]
pub(super) struct AttachedDevice {
    pub(super) principal: Principal,
}

impl AttachedDevice {
    pub(super) fn device(&self) -> &DeviceId {
        &self.principal.device
    }
}

/// Where the cluster pushes what is for a guest.
struct AttachedSink {
    attached: Arc<AttachedDevice>,
    send_queue: Arc<SendQueue>,
}

impl PushSink for AttachedSink {
    fn push(&self, push: Push) -> Result<(), Push> {
        self.send_queue.push_for(Some(&self.attached), push)
    }

    fn supports_backpressure(&self) -> bool {
        true
    }
}

/// What those messages of a device wait in line for that its rate holds back.
pub(super) type SendLock = Arc<tokio::sync::Mutex<()>>;

/// For how long a device counts as speaking.
const ACTIVITY_WINDOW: Duration = Duration::from_secs(1);

/// A guest and its side of its mailbox.
#[derive(Clone)]
pub(super) struct Attachment {
    pub(super) attached: Arc<AttachedDevice>,
    pub(super) session: Arc<dyn Session>,
}

struct AttachmentState {
    attachment: Attachment,
    /// Messages that it has not acknowledged.
    unacked: usize,
    send_lock: SendLock,
}

/// See the module.
pub(super) struct AttachedDevices {
    devices: HashMap<DeviceId, AttachmentState>,
    /// For what they hold.
    reservation: MemoryReservation,
    /// In the outbox, not yet taken by the socket.
    unwritten: Vec<(Arc<dyn Session>, (Priority, u64))>,
    /// How many are being attached.
    pub(super) pending_attaches: usize,
    /// What the client said while some were: it may be about them.
    deferred: Option<Box<str>>,
    /// Of the connection's own device.
    send_lock: SendLock,
    /// Who has spoken since when, and how many did in the time before.
    active_senders: HashSet<Option<DeviceId>>,
    window_start: Option<Instant>,
    previous_active_count: usize,
}

impl AttachedDevices {
    pub(super) fn new(reservation: MemoryReservation) -> Self {
        Self {
            devices: HashMap::new(),
            reservation,
            unwritten: Vec::new(),
            pending_attaches: 0,
            deferred: None,
            send_lock: SendLock::default(),
            active_senders: HashSet::new(),
            window_start: None,
            previous_active_count: 0,
        }
    }

    /// What messages of a device wait in line for; `None` is the connection's own.
    pub(super) fn send_lock(&self, device: Option<&DeviceId>) -> SendLock {
        let state = device.and_then(|device| self.devices.get(device));
        Arc::clone(state.map_or(&self.send_lock, |state| &state.send_lock))
    }

    /// How many devices speak at present, this one among them.
    pub(super) fn record_sender(&mut self, device: Option<&DeviceId>, now: Instant) -> u64 {
        if self.window_start.is_none_or(|start| now >= start + ACTIVITY_WINDOW) {
            (self.previous_active_count, self.window_start) =
                (self.active_senders.len(), Some(now));
            self.active_senders.clear();
        }
        self.active_senders.insert(device.cloned());
        self.active_senders.len().max(self.previous_active_count) as u64
    }

    /// Keeps a frame until nobody is being attached.
    pub(super) fn defer(&mut self, text: &str) -> Result<(), MemoryExhausted> {
        self.reservation.try_grow(text.len())?;
        self.deferred = Some(text.into());
        Ok(())
    }

    /// Whether a frame waits for that.
    pub(super) fn has_deferred(&self) -> bool {
        self.deferred.is_some()
    }

    /// The frame that waited.
    pub(super) fn take_deferred(&mut self) -> Option<Box<str>> {
        let text = if self.pending_attaches == 0 { self.deferred.take() } else { None };
        self.reservation.shrink(text.as_ref().map_or(0, |text| text.len()));
        text
    }

    /// Whether this device may be attached.
    pub(super) fn can_attach(&self, device: &DeviceId) -> bool {
        self.devices.len() < MAX_ATTACHED_DEVICES || self.devices.contains_key(device)
    }

    /// The device of this name.
    pub(super) fn find(&self, device: &str) -> Option<&Attachment> {
        self.devices.get(&DeviceId::new(device).ok()?).map(|state| &state.attachment)
    }

    /// The guest's side of its mailbox, unless it has left.
    pub(super) fn current_attachment(&self, attached: &Arc<AttachedDevice>) -> Option<&Attachment> {
        let attachment = &self.devices.get(attached.device())?.attachment;
        Arc::ptr_eq(&attachment.attached, attached).then_some(attachment)
    }

    /// Subscribes a device; an earlier attachment of it ends. `received` is what it got earlier.
    pub(super) fn attach(
        &mut self,
        relay: &dyn Relay,
        send_queue: &Arc<SendQueue>,
        principal: Principal,
        received: &[(Priority, u64)],
    ) -> Result<(), MemoryExhausted> {
        self.detach(&principal.device);
        let unacked = received.len();
        self.reservation.try_grow(ATTACHMENT_BYTES + unacked * UNACKED_ENTRY_BYTES)?;
        let attached = Arc::new(AttachedDevice { principal });
        let sink =
            AttachedSink { attached: Arc::clone(&attached), send_queue: Arc::clone(send_queue) };
        let session = relay.connect(&attached.principal, received, ATTACHED_WINDOW, Arc::new(sink));
        let device = attached.device().clone();
        let attachment = Attachment { attached, session };
        self.devices.insert(
            device,
            AttachmentState { attachment, unacked, send_lock: SendLock::default() },
        );
        Ok(())
    }

    /// Ends the attachment of a device.
    pub(super) fn detach(&mut self, device: &DeviceId) {
        if let Some(removed) = self.devices.remove(device) {
            self.reservation.shrink(ATTACHMENT_BYTES + removed.unacked * UNACKED_ENTRY_BYTES);
        }
    }

    /// Has mailboxes go on that had more than there was room for.
    pub(super) fn resume_delivery(&self, stalled: impl IntoIterator<Item = StalledDevice>) {
        for (index, StalledDevice { attached, is_out_of_memory }) in stalled.into_iter().enumerate()
        {
            let (batch_size, batch_interval) = RESUME_BATCH;
            let delay = batch_interval * u32::try_from(index / batch_size).unwrap_or(u32::MAX);
            let backoff = if is_out_of_memory { MEMORY_PRESSURE_BACKOFF } else { Duration::ZERO };
            if let Some(attachment) = self.current_attachment(&attached) {
                attachment.session.resume_after(backoff + delay);
            }
        }
    }

    /// Notes that a message of a guest is in the outbox. Where so many are not acknowledged that there is no memory for
    /// them, nothing more comes for it.
    pub(super) fn record_queued(
        &mut self,
        attached: &AttachedDevice,
        position: (Priority, u64),
    ) -> Result<(), MemoryExhausted> {
        let Some(state) = self.devices.get_mut(attached.device()) else { return Ok(()) };
        self.reservation.try_grow(UNACKED_ENTRY_BYTES)?;
        state.unacked += 1;
        self.unwritten.push((Arc::clone(&state.attachment.session), position));
        Ok(())
    }

    /// A guest has messages.
    pub(super) fn acknowledge(&mut self, attached: &AttachedDevice, items: &[AckItem]) {
        let Some(state) = self.devices.get_mut(attached.device()) else { return };
        let count = state.attachment.session.acknowledge(items) as usize;
        let count = count.min(state.unacked);
        state.unacked -= count;
        self.reservation.shrink(count * UNACKED_ENTRY_BYTES);
    }

    /// The socket has taken everything; answers how many messages of guests that was.
    pub(super) fn on_flushed(&mut self) -> usize {
        let written = std::mem::take(&mut self.unwritten);
        for batch in written.chunk_by(|first, next| Arc::ptr_eq(&first.0, &next.0)) {
            let positions: Vec<_> = batch.iter().map(|(_, position)| *position).collect();
            batch[0].0.mark_delivered(&positions);
        }
        written.len()
    }
}
