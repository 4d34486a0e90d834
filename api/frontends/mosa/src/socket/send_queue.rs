//! The inbox of a connection actor, its messages and its handle.
//!
//! The cluster sends through a [`ConnectionHandle`]. The bounded [`SendQueue`] holds the resulting
//! [`ConnectionMessage`]s until the actor can write them. A request to close bypasses the queue.
//!
//! Queued items count against the memory budget shared by all clients. When the budget is
//! exhausted, the slowest readers are disconnected.

use std::{collections::VecDeque, sync::Arc, task::Context};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use heliograph_cluster_api::{
    CloseReason, Principal, Push, PushSink,
    model::{DeviceId, Message, PRIORITY_COUNT, Priority},
};
use heliograph_server::MemoryReservation;
use metrics::counter;
use parking_lot::Mutex;

use crate::metrics::PUSHES_REJECTED;

/// Maximum number of items in a send queue for the device that opened the connection. An item is a
/// message or a notice about skipped sequence numbers. The limit is twice the default
/// `window_messages`.
const MAX_QUEUED_ITEMS: usize = 2048;
/// Maximum number of queued ephemeral frames. They have a separate limit so that they cannot cause
/// a slow client to be disconnected.
const MAX_EPHEMERAL_FRAMES: usize = 1024;
/// Maximum total size of the queued real-time (ephemeral) frames, in bytes. This holds about 0.5 s
/// of audio and video signaling. A larger queue would not help, because older frames are useless.
const MAX_EPHEMERAL_BYTES: usize = 256 * 1024;
/// Estimated memory use of a queued message in addition to its content, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 512;
/// Estimated memory use of a queued range of skipped sequence numbers, in bytes.
const SKIPPED_BYTES: usize = 64;

/// Maximum total bytes in the send queue for all devices that have joined a shared connection. With
/// this limit, a slow shared connection buffers no more data than a connection with a single
/// device.
const MAX_ATTACHED_BYTES: usize = 1024 * 1024;

/// A message for a connection actor, which writes it to the socket.
#[derive(Clone, Debug)]
pub(super) enum ConnectionMessage {
    /// A message from the device's mailbox.
    Message(Arc<Message>),
    /// A range of sequence numbers at one priority that will never be delivered, and the reason.
    Skipped(Priority, [u64; 2], &'static str),
    /// An encoded real-time frame, which is never stored.
    Ephemeral(Bytes),
}

/// An item from the send queue, with the device on the shared connection that will receive it. The
/// device is `None` if the item goes to the device that opened the connection.
type AddressedItem = (Option<Arc<AttachedDevice>>, ConnectionMessage);

impl ConnectionMessage {
    /// Returns the item's estimated memory use in bytes.
    fn bytes(&self) -> usize {
        match self {
            Self::Message(message) => message_bytes(message),
            Self::Ephemeral(frame) => frame.len(),
            Self::Skipped(..) => SKIPPED_BYTES,
        }
    }
}

/// One device's queued items, with a FIFO queue per priority. Higher priorities go first, because
/// on a slow link an urgent message could otherwise wait for minutes.
#[derive(Default)]
struct PriorityQueues([VecDeque<ConnectionMessage>; PRIORITY_COUNT]);

impl PriorityQueues {
    fn is_empty(&self) -> bool {
        self.0.iter().all(VecDeque::is_empty)
    }

    fn pop(&mut self) -> Option<ConnectionMessage> {
        self.0.iter_mut().rev().find_map(pop_and_shrink)
    }

    fn push(&mut self, push: Push) {
        let mut enqueue = |priority: Priority, item| {
            self.0[usize::from(priority.level())].push_back(item);
        };
        match push {
            Push::Messages(messages) => {
                messages.into_iter().for_each(|message| {
                    enqueue(message.priority, ConnectionMessage::Message(message))
                });
            }
            Push::Skipped { priority, from, to, reason } => {
                enqueue(priority, ConnectionMessage::Skipped(priority, [from, to], reason));
            }
            _ => {}
        }
    }
}

/// Identity of a device that has joined a shared WebSocket connection. A new value is created each
/// time the device joins. Items in the send queue refer to this value.
#[derive(Debug)]
pub(super) struct AttachedDevice {
    pub(super) principal: Principal,
}

impl AttachedDevice {
    pub(super) fn device(&self) -> &DeviceId {
        &self.principal.device
    }
}

/// A device on a shared connection whose message delivery was paused because the send queue was
/// full.
#[derive(Debug)]
pub(super) struct StalledDevice {
    pub(super) attached: Arc<AttachedDevice>,
    /// Whether delivery was paused because the memory budget shared by all clients was used up.
    pub(super) is_out_of_memory: bool,
}

/// Round-robin queue that keeps one device's backlog from delaying the others. Ephemeral frames
/// alternate with stored messages.
#[derive(Default)]
struct FairQueue {
    own: PriorityQueues,
    /// Number of items queued for the connection's own device.
    own_count: usize,
    last_was_own: bool,
    /// One queue for each device that has joined this shared connection and has items waiting.
    /// Items are taken from these queues in round-robin order.
    attached_queues: VecDeque<(Arc<AttachedDevice>, PriorityQueues)>,
    attached_bytes: usize,
    stalled: Vec<StalledDevice>,
    closed: Vec<(Arc<AttachedDevice>, CloseReason)>,
    /// Queued ephemeral frames, each with the attached device that it is for.
    ephemeral: VecDeque<(Option<Arc<AttachedDevice>>, Bytes)>,
    ephemeral_bytes: usize,
    last_was_ephemeral: bool,
}

impl FairQueue {
    fn pop(&mut self) -> Option<AddressedItem> {
        let should_yield =
            self.last_was_ephemeral && !(self.own.is_empty() && self.attached_queues.is_empty());
        self.last_was_ephemeral = !should_yield && !self.ephemeral.is_empty();
        if !self.last_was_ephemeral {
            return self.pop_stored();
        }
        let (attached, frame) = pop_and_shrink(&mut self.ephemeral)?;
        self.ephemeral_bytes -= frame.len();
        Some((attached, ConnectionMessage::Ephemeral(frame)))
    }

    fn pop_stored(&mut self) -> Option<AddressedItem> {
        self.last_was_own =
            !self.own.is_empty() && (self.attached_queues.is_empty() || !self.last_was_own);
        if self.last_was_own {
            self.own_count -= 1;
            return Some((None, self.own.pop()?));
        }
        let (attached, mut queues) = pop_and_shrink(&mut self.attached_queues)?;
        let item = queues.pop()?;
        self.attached_bytes -= item.bytes();
        if !queues.is_empty() {
            self.attached_queues.push_back((Arc::clone(&attached), queues));
        }
        Some((Some(attached), item))
    }

    /// Adds items from the cluster to the send queue. If the queue is full, returns them as the
    /// error.
    fn try_push(&mut self, attached: Option<&Arc<AttachedDevice>>, push: Push) -> Result<(), Push> {
        if let Push::Ephemeral(frame) = push {
            // A device that has joined a shared connection may use only half of the queue space for
            // real-time frames. The other half keeps the voice and video calls of the other devices
            // working.
            let is_same_device = |(owner, _): &&(Option<Arc<AttachedDevice>>, Bytes)| {
                owner.as_ref().map(Arc::as_ptr) == attached.map(Arc::as_ptr)
            };
            let device_frames = self.ephemeral.iter().filter(is_same_device);
            let device_bytes: usize = device_frames.map(|(_, frame)| frame.len()).sum();
            let share =
                if attached.is_some() { MAX_EPHEMERAL_BYTES / 2 } else { MAX_EPHEMERAL_BYTES };
            let fits = self.ephemeral.len() < MAX_EPHEMERAL_FRAMES
                && self.ephemeral_bytes + frame.len() <= MAX_EPHEMERAL_BYTES
                && (device_bytes == 0 || device_bytes + frame.len() <= share);
            if !fits {
                return Err(Push::Ephemeral(frame));
            }
            self.ephemeral_bytes += frame.len();
            self.ephemeral.push_back((attached.cloned(), frame));
            return Ok(());
        }
        let Some(attached) = attached else {
            let count = if let Push::Messages(messages) = &push { messages.len() } else { 1 };
            if self.own_count + count > MAX_QUEUED_ITEMS {
                return Err(push);
            }
            self.own_count += count;
            self.own.push(push);
            return Ok(());
        };
        let bytes = push_bytes(&push);
        if self.attached_bytes > 0 && self.attached_bytes + bytes > MAX_ATTACHED_BYTES {
            return Err(push);
        }
        self.attached_bytes += bytes;
        match self.attached_queues.iter_mut().find(|entry| Arc::ptr_eq(&entry.0, attached)) {
            Some((_, queues)) => queues.push(push),
            None => {
                let mut queues = PriorityQueues::default();
                queues.push(push);
                self.attached_queues.push_back((Arc::clone(attached), queues));
            }
        }
        Ok(())
    }

    fn mark_stalled(&mut self, attached: &Arc<AttachedDevice>, is_out_of_memory: bool) {
        if !self.stalled.iter().any(|entry| Arc::ptr_eq(&entry.attached, attached)) {
            self.stalled.push(StalledDevice { attached: Arc::clone(attached), is_out_of_memory });
        }
    }
}

struct QueueState {
    /// The queued items. `None` while the queue is empty, which saves memory on idle connections.
    pending: Option<Box<FairQueue>>,
    reservation: MemoryReservation,
    /// Size of the item that was last taken from the queue. Its memory stays reserved until the
    /// connection asks for the next item, because by then it has been written to the socket.
    writing_bytes: usize,
    close_reason: Option<CloseReason>,
    is_closed: bool,
}

/// The handle through which the cluster sends one device's messages to a connection actor.
pub(super) struct ConnectionHandle {
    queue: Arc<SendQueue>,
    /// The receiving device on a shared connection, or `None` for the device that opened the
    /// connection.
    attached: Option<Arc<AttachedDevice>>,
}

impl PushSink for ConnectionHandle {
    fn push(&self, push: Push) -> Result<(), Push> {
        self.queue.push_for(self.attached.as_ref(), push)
    }

    fn supports_backpressure(&self) -> bool {
        self.attached.is_some()
    }
}

/// Queue between the cluster, which pushes items, and the connection, which writes them.
pub(super) struct SendQueue {
    state: Mutex<QueueState>,
    waker: AtomicWaker,
}

impl SendQueue {
    /// Creates an empty queue that charges its memory use to `reservation`.
    pub(super) fn new(reservation: MemoryReservation) -> Self {
        let state = QueueState {
            pending: None,
            reservation,
            writing_bytes: 0,
            close_reason: None,
            is_closed: false,
        };
        Self { state: Mutex::new(state), waker: AtomicWaker::new() }
    }

    /// Returns a handle that sends to this queue. `attached` is the receiving device on a shared
    /// connection, or `None` for the device that opened the connection.
    pub(super) fn handle(
        self: &Arc<Self>,
        attached: Option<Arc<AttachedDevice>>,
    ) -> Arc<ConnectionHandle> {
        Arc::new(ConnectionHandle { queue: Arc::clone(self), attached })
    }

    /// Pops the next item. If the queue is empty, registers `cx` to be woken by the next push.
    pub(super) fn poll_pop(&self, cx: &Context<'_>) -> Option<AddressedItem> {
        if let Some(item) = self.pop() {
            return Some(item);
        }
        self.waker.register(cx.waker());
        // Check the queue again, because an item may have been added before the waker was
        // registered.
        self.pop()
    }

    /// Returns the reason if the cluster has asked to close the connection. Closing takes
    /// precedence over queued messages, which are redelivered later.
    pub(super) fn poll_close(&self, cx: &Context<'_>) -> Option<CloseReason> {
        self.waker.register(cx.waker());
        self.state.lock().close_reason
    }

    fn pop(&self) -> Option<AddressedItem> {
        let mut state = self.state.lock();
        let item = state.pending.as_mut().and_then(|pending| pending.pop());
        let bytes = item.as_ref().map_or(0, |(_, item)| item.bytes());
        let written_bytes = std::mem::replace(&mut state.writing_bytes, bytes);
        state.reservation.shrink(written_bytes);
        let is_idle = |pending: &FairQueue| pending.stalled.is_empty() && pending.closed.is_empty();
        if item.is_none() && state.pending.as_deref().is_some_and(is_idle) {
            state.pending = None;
        }
        item
    }

    /// Removes and returns the attached devices whose mailbox subscriptions the cluster has closed.
    /// They are reported at once, without waiting for queued messages to be written.
    pub(super) fn take_closed(&self) -> Vec<(Arc<AttachedDevice>, CloseReason)> {
        let pending = &mut self.state.lock().pending;
        pending.as_mut().map(|pending| std::mem::take(&mut pending.closed)).unwrap_or_default()
    }

    /// Returns the devices on this shared connection whose message delivery was paused because the
    /// send queue was full. Also clears the list of those devices.
    pub(super) fn take_stalled(&self) -> Vec<StalledDevice> {
        let pending = &mut self.state.lock().pending;
        pending.as_mut().map(|pending| std::mem::take(&mut pending.stalled)).unwrap_or_default()
    }

    /// Closes the queue, drops its items and rejects all further pushes.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        state.pending = None;
        state.writing_bytes = 0;
        state.reservation.clear();
    }

    /// Adds items from the cluster to the queue, and wakes the connection.
    fn push_for(&self, attached: Option<&Arc<AttachedDevice>>, push: Push) -> Result<(), Push> {
        let result = self.state.lock().try_push(attached, push);
        // Wake the connection's task in two cases. If items were queued, the task must write them.
        // If items for a device on a shared connection were rejected, the task must restart
        // delivery to that device later.
        if result.is_ok() || attached.is_some() {
            self.waker.wake();
        }
        result
    }
}

impl QueueState {
    fn try_push(&mut self, attached: Option<&Arc<AttachedDevice>>, push: Push) -> Result<(), Push> {
        if self.is_closed {
            return Err(push);
        }
        if let Push::Close(reason) = push {
            match attached {
                None => self.close_reason = Some(reason),
                Some(attached) => {
                    let closed = &mut self.pending.get_or_insert_default().closed;
                    closed.push((Arc::clone(attached), reason));
                }
            }
            return Ok(());
        }
        let bytes = push_bytes(&push);
        let is_out_of_memory = self.reservation.try_grow(bytes).is_err();
        let pending = self.pending.get_or_insert_default();
        let result = if is_out_of_memory { Err(push) } else { pending.try_push(attached, push) };
        let Err(push) = result else { return Ok(()) };
        counter!(PUSHES_REJECTED).increment(1);
        if let Some(attached) = attached
            && !matches!(push, Push::Ephemeral(_))
        {
            pending.mark_stalled(attached, is_out_of_memory);
        }
        if !is_out_of_memory {
            self.reservation.shrink(bytes);
        }
        Err(push)
    }
}

/// Removes the first item. Frees spare capacity, which no reservation counts.
fn pop_and_shrink<T>(queue: &mut VecDeque<T>) -> Option<T> {
    queue.shrink_to(4 * queue.len().next_power_of_two());
    queue.pop_front()
}

/// Returns a push's estimated memory use in bytes.
fn push_bytes(push: &Push) -> usize {
    match push {
        Push::Messages(messages) => messages.iter().map(|message| message_bytes(message)).sum(),
        Push::Ephemeral(frame) => frame.len(),
        Push::Skipped { .. } => SKIPPED_BYTES,
        _ => 0,
    }
}

fn message_bytes(message: &Message) -> usize {
    message.content.len() + MESSAGE_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use heliograph_cluster_api::model::{DeviceId, MessageId};
    use heliograph_server::MemoryBudget;

    use super::*;

    impl SendQueue {
        fn push(&self, push: Push) -> Result<(), Push> {
            self.push_for(None, push)
        }
    }

    fn ephemeral(bytes: usize) -> Push {
        Push::Ephemeral(Bytes::from(vec![0; bytes]))
    }

    fn message(priority: Priority, seq: u64) -> Push {
        Push::Messages(vec![Arc::new(Message {
            seq,
            priority,
            sender: DeviceId::new("alice").unwrap(),
            message_id: MessageId::random(),
            accepted_ms: 0,
            expires_ms: 0,
            content: Bytes::new(),
            blob: None,
        })])
    }

    #[test]
    fn higher_priority_goes_first_and_each_priority_is_fifo() {
        let queue = new_queue();
        let cx = Context::from_waker(Waker::noop());
        let skipped = Push::Skipped { priority: Priority::Low, from: 3, to: 4, reason: "expired" };
        let pushes = [
            message(Priority::Low, 1),
            message(Priority::Low, 2),
            skipped,
            ephemeral(1),
            ephemeral(2),
        ];
        for push in pushes.into_iter().chain([message(Priority::Urgent, 1)]) {
            assert!(queue.push(push).is_ok());
        }
        let popped = std::iter::from_fn(|| queue.poll_pop(&cx)).map(|(_, item)| match item {
            ConnectionMessage::Message(message) => {
                format!("{} {}", message.priority.name(), message.seq)
            }
            ConnectionMessage::Skipped(priority, [from, to], _) => {
                format!("{} {from}-{to}", priority.name())
            }
            ConnectionMessage::Ephemeral(frame) => format!("live {}", frame.len()),
        });
        let order = ["live 1", "urgent 1", "live 2", "low 1", "low 2", "low 3-4"];
        assert_eq!(popped.collect::<Vec<_>>(), order);
        assert!(queue.state.lock().pending.is_none());
    }

    #[test]
    fn almost_empty_queue_frees_its_spare_capacity() {
        let mut queues = PriorityQueues::default();
        (0..1000).for_each(|seq| queues.push(message(Priority::Low, seq)));
        assert_eq!(std::iter::from_fn(|| queues.pop()).take(999).count(), 999);
        assert!(queues.0.iter().all(|queue| queue.capacity() <= 16));
    }

    fn new_queue() -> SendQueue {
        SendQueue::new(MemoryBudget::standalone(1 << 20).reservation())
    }

    #[test]
    fn queued_bytes_stay_reserved_until_written() {
        let memory = MemoryBudget::standalone(80 << 10);
        let [slow, fast] = [(); 2].map(|()| SendQueue::new(memory.reservation()));
        let cx = Context::from_waker(Waker::noop());
        assert!(slow.push(ephemeral(24 << 10)).is_ok());
        assert!(
            slow.push(ephemeral(24 << 10)).is_err(),
            "a send queue should not reserve more memory than it leaves free for other queues"
        );
        assert!(fast.push(ephemeral(24 << 10)).is_ok());
        assert!(slow.poll_pop(&cx).is_some());
        assert!(
            slow.push(ephemeral(8 << 10)).is_err(),
            "memory should stay reserved while the item is being written"
        );
        assert!(slow.poll_pop(&cx).is_none());
        assert!(slow.push(ephemeral(24 << 10)).is_ok());
        slow.close();
        drop(fast);
        assert!(
            memory.reservation().try_resize(40 << 10).is_ok(),
            "all memory should have been released"
        );
    }

    #[test]
    fn empty_messages_are_charged_per_message_overhead() {
        let queue = new_queue();
        let pushes =
            (0..MAX_QUEUED_ITEMS as u64).map(|seq| queue.push(message(Priority::Low, seq)));
        assert!(
            pushes.into_iter().any(|pushed| pushed.is_err()),
            "per-message overhead should exhaust a 1 MiB budget"
        );
    }

    #[test]
    fn full_queue_returns_push_to_caller() {
        let queue = SendQueue::new(MemoryBudget::standalone(4 << 20).reservation());
        for _ in 0..MAX_EPHEMERAL_FRAMES {
            assert!(queue.push(ephemeral(1)).is_ok());
        }
        assert!(matches!(queue.push(ephemeral(1)), Err(Push::Ephemeral(_))));
        // Messages have a separate limit from ephemeral frames.
        for seq in 0..MAX_QUEUED_ITEMS as u64 {
            assert!(queue.push(message(Priority::Low, seq)).is_ok());
        }
        assert!(matches!(queue.push(message(Priority::Urgent, 1)), Err(Push::Messages(_))));
        let cx = Context::from_waker(Waker::noop());
        assert!(queue.poll_pop(&cx).is_some());
        assert!(queue.push(ephemeral(1)).is_ok());
    }

    #[test]
    fn queue_holds_twice_default_delivery_window() {
        let window = crate::SocketConfig::default().window_messages;
        assert!(
            MAX_QUEUED_ITEMS >= 2 * window as usize,
            "the queue must hold two delivery windows, or a full window closes the connection"
        );
    }

    #[test]
    fn ephemeral_frames_are_limited_by_bytes() {
        let queue = new_queue();
        assert!(queue.push(ephemeral(MAX_EPHEMERAL_BYTES)).is_ok());
        assert!(queue.push(ephemeral(1)).is_err());
    }

    #[test]
    fn close_bypasses_full_queue() {
        let queue = new_queue();
        while queue.push(ephemeral(1)).is_ok() {}
        assert!(queue.push(Push::Close(CloseReason::KeyRevoked)).is_ok());
        let cx = Context::from_waker(Waker::noop());
        assert_eq!(queue.poll_close(&cx), Some(CloseReason::KeyRevoked));
    }

    fn attached_phone() -> Arc<AttachedDevice> {
        let principal = Principal {
            device: DeviceId::new("phone").unwrap(),
            key_id: 0,
            secret_version: 0,
            registered_ms: 0,
            registration_id: Default::default(),
            auto_approves_contacts: false,
            network: Default::default(),
            proven_key: None,
        };
        Arc::new(AttachedDevice { principal })
    }

    #[test]
    fn ephemeral_frame_keeps_its_attached_device() {
        let (queue, attached) = (new_queue(), attached_phone());
        assert!(queue.push_for(Some(&attached), ephemeral(1)).is_ok());
        let (device, _) = queue.pop().unwrap();
        assert!(device.is_some_and(|device| Arc::ptr_eq(&device, &attached)));
    }

    #[test]
    fn close_of_an_attached_device_survives_a_read_of_the_empty_queue() {
        let (queue, attached) = (new_queue(), attached_phone());
        assert!(queue.push_for(Some(&attached), Push::Close(CloseReason::KeyRevoked)).is_ok());
        assert!(queue.poll_pop(&Context::from_waker(Waker::noop())).is_none());
        assert_eq!(queue.take_closed().len(), 1);
    }

    #[test]
    fn closed_queue_rejects_all_pushes() {
        let queue = new_queue();
        queue.close();
        assert!(queue.push(ephemeral(1)).is_err());
        assert!(queue.push(Push::Close(CloseReason::SlowReader)).is_err());
    }
}
