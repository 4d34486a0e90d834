//! The mailboxes led by this node that somebody asked for: each an actor, or at rest. Actors are
//! started when something happens, found by mailbox, ended with the leadership. Their supervisor is
//! an actor too.

use std::sync::{Arc, OnceLock, Weak};

use parking_lot::RwLock;
use ractor::{Actor, ActorId, ActorProcessingErr, ActorRef, ActorRuntime, SupervisionEvent};

use crate::{
    Fence, ShardHandle,
    mailbox::{
        actor::{MailboxActor, MailboxArguments, MailboxHost},
        handle::{MailboxEvent, MailboxHandle, TrySendError},
        passivation::PassivatedMailbox,
    },
    metrics,
    model::{MailboxKey, MailboxMap, ShardId},
};

/// Mailboxes of a node, actors and those at rest; past it a request for a further one is refused as
/// overloaded. Ten times the connections a node is sized for.
const MAX_MAILBOXES: usize = 200_000;

/// Hears of actors that failed.
pub(crate) trait MailboxWatcher: Send + Sync + 'static {
    /// An actor failed: its mailbox's subscriptions are void.
    fn on_actor_failed(&self, actor: ActorId);
}

/// See the module.
#[derive(Default)]
pub(crate) struct MailboxRegistry {
    handles: RwLock<MailboxMap<Arc<MailboxHandle>>>,
    supervisor: OnceLock<ActorRef<()>>,
}

impl MailboxRegistry {
    /// Starts the supervisor.
    pub(crate) fn start(&self, watcher: Weak<dyn MailboxWatcher>) {
        let args = SupervisorState { watcher };
        let spawned = ActorRuntime::spawn_instant(None, MailboxSupervisor, args);
        let (supervisor, _) = spawned.expect("an actor without a name can always be started");
        // Started once.
        let _ = self.supervisor.set(supervisor);
    }

    /// Ends all actors and the supervisor.
    pub(crate) fn stop(&self) {
        for handle in std::mem::take(&mut *self.handles.write()).into_values() {
            handle.close();
        }
        if let Some(supervisor) = self.supervisor.get() {
            supervisor.stop(None);
        }
    }

    /// Puts an event into the mailbox's actor, which is started when there is none.
    pub(crate) fn send(
        &self,
        mailbox: MailboxKey,
        shard: &ShardHandle,
        fence: Fence,
        host: &Arc<dyn MailboxHost>,
        event: MailboxEvent,
    ) -> Result<(), TrySendError> {
        /// An actor may end between being found and being told; the next one hardly does.
        const MAX_ATTEMPTS: usize = 3;
        let mut event = Box::new(event);
        for _ in 0..MAX_ATTEMPTS {
            let handle = self.get_or_spawn(mailbox, shard, fence, host)?;
            match handle.try_send(*event) {
                Ok(()) => return Ok(()),
                Err((TrySendError::Full, _)) => return Err(TrySendError::Full),
                Err((TrySendError::Closed, returned)) => {
                    self.remove(&handle);
                    event = returned;
                }
            }
        }
        Err(TrySendError::Closed)
    }

    /// The mailbox's actor, if there is one.
    pub(crate) fn get(&self, mailbox: &MailboxKey) -> Option<Arc<MailboxHandle>> {
        self.handles.read().get(mailbox).cloned()
    }

    /// The mailbox whose actor this is.
    pub(crate) fn get_by_actor(&self, actor: ActorId) -> Option<Arc<MailboxHandle>> {
        let mailboxes = self.handles.read();
        mailboxes.values().find(|handle| handle.actor_id() == Some(actor)).cloned()
    }

    /// Forgets a mailbox.
    pub(crate) fn remove(&self, handle: &Arc<MailboxHandle>) {
        let mut mailboxes = self.handles.write();
        if mailboxes.get(&handle.mailbox).is_some_and(|existing| Arc::ptr_eq(existing, handle)) {
            mailboxes.remove(&handle.mailbox);
            ::metrics::gauge!(metrics::MAILBOXES).set(mailboxes.len() as f64);
        }
    }

    /// Starts an actor for a mailbox that rested.
    pub(crate) fn reactivate(
        &self,
        handle: &Arc<MailboxHandle>,
        passivated: Box<PassivatedMailbox>,
    ) {
        let (shard, host) = (passivated.shard.clone(), Arc::clone(&passivated.host));
        let args = MailboxArguments {
            handle: Arc::clone(handle),
            shard,
            host,
            passivated: Some(passivated),
        };
        match self.supervisor.get() {
            Some(supervisor) => spawn_actor(supervisor, args),
            // Never started, so nothing ever came to rest.
            None => handle.close(),
        }
    }

    /// Ends the mailboxes of a shard that are held under another licence than `fence`.
    pub(crate) fn close_shard(&self, shard: ShardId, fence: Option<Fence>) {
        let mut closed = Vec::new();
        let mut mailboxes = self.handles.write();
        mailboxes.retain(|_, handle| {
            let keep = handle.fence.shard != shard || Some(handle.fence) == fence;
            if !keep {
                closed.push(Arc::clone(handle));
            }
            keep
        });
        ::metrics::gauge!(metrics::MAILBOXES).set(mailboxes.len() as f64);
        drop(mailboxes);
        for handle in closed {
            handle.close();
        }
    }

    fn get_or_spawn(
        &self,
        mailbox: MailboxKey,
        shard: &ShardHandle,
        fence: Fence,
        host: &Arc<dyn MailboxHost>,
    ) -> Result<Arc<MailboxHandle>, TrySendError> {
        if let Some(existing) = self.get(&mailbox)
            && existing.fence == fence
        {
            return Ok(existing);
        }
        let Some(supervisor) = self.supervisor.get() else { return Err(TrySendError::Closed) };
        let mut mailboxes = self.handles.write();
        if let Some(existing) = mailboxes.get(&mailbox) {
            if existing.fence.term > fence.term {
                return Err(TrySendError::Closed);
            }
            if existing.fence == fence {
                return Ok(Arc::clone(existing));
            }
            existing.close();
        } else if mailboxes.len() >= MAX_MAILBOXES {
            return Err(TrySendError::Full);
        }
        let handle = Arc::new(MailboxHandle::new(mailbox, fence));
        let args = MailboxArguments {
            handle: Arc::clone(&handle),
            shard: shard.clone(),
            host: Arc::clone(host),
            passivated: None,
        };
        spawn_actor(supervisor, args);
        mailboxes.insert(mailbox, Arc::clone(&handle));
        ::metrics::gauge!(metrics::MAILBOXES).set(mailboxes.len() as f64);
        Ok(handle)
    }
}

fn spawn_actor(supervisor: &ActorRef<()>, args: MailboxArguments) {
    let (handle, supervisor) = (Arc::clone(&args.handle), supervisor.get_cell());
    let spawned = ActorRuntime::spawn_linked_instant(None, MailboxActor, args, supervisor);
    let (actor, _) = spawned.expect("an actor without a name can always be started");
    handle.attach(actor);
}

struct MailboxSupervisor;

struct SupervisorState {
    watcher: Weak<dyn MailboxWatcher>,
}

impl Actor for MailboxSupervisor {
    type Msg = ();
    type State = SupervisorState;
    type Arguments = SupervisorState;

    async fn pre_start(
        &self,
        _myself: ActorRef<()>,
        args: SupervisorState,
    ) -> Result<SupervisorState, ActorProcessingErr> {
        Ok(args)
    }

    async fn handle_supervisor_evt(
        &self,
        _myself: ActorRef<()>,
        event: SupervisionEvent,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        if let SupervisionEvent::ActorFailed(actor, error) = event
            && let Some(watcher) = state.watcher.upgrade()
        {
            tracing::error!(%error, "a mailbox actor failed; its connections subscribe again");
            watcher.on_actor_failed(actor.get_id());
        }
        Ok(())
    }
}
