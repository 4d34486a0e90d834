//! Registry of the mailboxes in use on the shards that this node leads. Each has either a running
//! actor or, while it is idle, a saved state.
//!
//! Actors are started on demand and stopped when the node loses leadership of their shard. A
//! supervisor actor reports their failures.

use std::sync::{Arc, OnceLock, Weak};

use heliograph_tasks::report_failure;
use parking_lot::RwLock;
use ractor::{Actor, ActorId, ActorProcessingErr, ActorRef, ActorRuntime, SupervisionEvent};

use super::{
    actor::{MailboxActor, MailboxArguments, MailboxError},
    event::MailboxEvent,
    handle::{MailboxHandle, MailboxHost, PassivatedMailbox, TrySendError},
};
use crate::{
    Fence, ShardHandle,
    model::{MailboxKey, MailboxMap, ShardId},
    telemetry::metrics,
};

/// Maximum number of mailboxes per node that have a running actor or a saved actor state. This is
/// 10 times the number of connections that a node is designed for. Requests for further mailboxes
/// fail as overloaded.
const MAX_MAILBOXES: usize = 200_000;

/// Maps mailboxes to their actors and starts actors on demand.
#[derive(Default)]
pub(crate) struct MailboxRegistry {
    handles: RwLock<MailboxMap<Arc<MailboxHandle>>>,
    supervisor: OnceLock<ActorRef<()>>,
}

impl MailboxRegistry {
    /// Starts the actor that supervises all mailbox actors.
    pub(crate) fn start(&self, host: Weak<dyn MailboxHost>) {
        let spawned = ActorRuntime::spawn_instant(None, MailboxSupervisor, host);
        let (supervisor, _) = spawned.expect("spawning an unnamed actor cannot fail");
        // Setting the supervisor cannot fail, because `start` is called only once.
        let _ = self.supervisor.set(supervisor);
    }

    /// Returns a future that completes when the supervisor of the mailbox actors has stopped.
    pub(crate) fn supervisor_stopped(&self) -> impl Future<Output = ()> + use<> {
        let supervisor = self.supervisor.get().cloned();
        async move {
            if let Some(supervisor) = supervisor {
                // Waiting without a timeout cannot fail.
                let _ = supervisor.wait(None).await;
            }
        }
    }

    /// Stops all mailbox actors and their supervisor.
    pub(crate) fn stop(&self) {
        for handle in std::mem::take(&mut *self.handles.write()).into_values() {
            handle.close();
        }
        if let Some(supervisor) = self.supervisor.get() {
            supervisor.stop(None);
        }
    }

    /// Sends an event to the mailbox's actor, starting an actor if necessary.
    pub(crate) fn send(
        &self,
        mailbox: MailboxKey,
        shard: &ShardHandle,
        fence: Fence,
        host: &Arc<dyn MailboxHost>,
        event: MailboxEvent,
    ) -> Result<(), TrySendError> {
        /// Number of send attempts. An actor can stop between the lookup and the send, but this
        /// rarely happens twice in a row.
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

    /// Returns the mailbox's handle if the mailbox has a running actor or a saved actor state.
    pub(crate) fn get(&self, mailbox: &MailboxKey) -> Option<Arc<MailboxHandle>> {
        self.handles.read().get(mailbox).cloned()
    }

    /// Returns the handles of a shard's mailboxes, in the order of their keys.
    pub(crate) fn of_shard(&self, shard: ShardId) -> Vec<Arc<MailboxHandle>> {
        let mailboxes = self.handles.read();
        let handles = mailboxes.values().filter(|handle| handle.fence.shard == shard);
        let mut handles: Vec<_> = handles.cloned().collect();
        handles.sort_unstable_by_key(|handle| handle.mailbox);
        handles
    }

    /// Returns the handle of the mailbox that the given actor serves.
    pub(crate) fn get_by_actor(&self, actor: ActorId) -> Option<Arc<MailboxHandle>> {
        let mailboxes = self.handles.read();
        mailboxes.values().find(|handle| handle.actor_id() == Some(actor)).cloned()
    }

    /// Removes a mailbox's handle from the registry, unless a newer handle for the same mailbox has
    /// replaced it.
    pub(crate) fn remove(&self, handle: &Arc<MailboxHandle>) {
        let mut mailboxes = self.handles.write();
        if mailboxes.get(&handle.mailbox).is_some_and(|existing| Arc::ptr_eq(existing, handle)) {
            mailboxes.remove(&handle.mailbox);
            ::metrics::gauge!(metrics::MAILBOXES).set(mailboxes.len() as f64);
        }
    }

    /// Starts a new actor for an idle mailbox, from the state that its previous actor saved.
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
            // This case should be unreachable. The mailbox has had an actor before, so the
            // supervisor must already exist.
            None => handle.close(),
        }
    }

    /// Stops the actors of a shard's mailboxes. If `fence` is given, keeps the actors that were
    /// started in the Raft term of `fence`.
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
    let (actor, _) = spawned.expect("spawning an unnamed actor cannot fail");
    handle.attach(actor);
}

struct MailboxSupervisor;

impl Actor for MailboxSupervisor {
    type Msg = ();
    type State = Weak<dyn MailboxHost>;
    type Arguments = Weak<dyn MailboxHost>;

    async fn pre_start(
        &self,
        _myself: ActorRef<()>,
        host: Self::State,
    ) -> Result<Self::State, ActorProcessingErr> {
        Ok(host)
    }

    async fn handle_supervisor_evt(
        &self,
        _myself: ActorRef<()>,
        event: SupervisionEvent,
        host: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        if let SupervisionEvent::ActorFailed(actor, error) = event
            && let Some(host) = host.upgrade()
        {
            match error.downcast_ref::<MailboxError>() {
                Some(MailboxError::Recreated) => {
                    tracing::debug!("mailbox was created again, restarting its actor");
                }
                _ => report_failure("mailbox-actor", error),
            }
            host.on_actor_failed(actor.get_id());
        }
        Ok(())
    }
}
