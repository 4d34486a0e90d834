//! The event loop of the simulated network. It processes the scheduled events in time order and
//! calls the nodes' handlers.

use std::{
    pin::pin,
    sync::{Arc, Weak},
    task::Poll,
};

use bytes::Bytes;
use futures_util::future::select;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until, timeout_at},
};

use super::{
    Inner,
    state::{Action, InboundCall},
};
use crate::network::{BoxFuture, MAX_FRAME_BYTES, Reply};

/// Runs until every [`super::SimFabric`] and [`super::SimNetwork`] has been dropped.
pub(super) async fn run(inner: Weak<Inner>, wake: Arc<Notify>) {
    loop {
        let due = match inner.upgrade() {
            Some(inner) => process_due_events(&inner).await,
            None => return,
        };
        match due {
            // Sleep until the next scheduled event is due, or until the simulation state changes.
            Some(due) => {
                select(pin!(wake.notified()), pin!(sleep_until(due))).await;
            }
            None => wake.notified().await,
        }
    }
}

/// Processes all simulation events whose scheduled time has been reached. Returns the time of the
/// next scheduled event.
async fn process_due_events(inner: &Arc<Inner>) -> Option<Instant> {
    loop {
        let action = {
            let mut state = inner.state.lock();
            loop {
                if let Some(action) = state.actions.pop_front() {
                    break action;
                }
                if !state.step(Instant::now()) {
                    return state.next_due();
                }
            }
        };
        execute(inner, action).await;
    }
}

async fn execute(inner: &Arc<Inner>, action: Action) {
    match action {
        Action::Peer { to, event } if !to.alive.is_cancelled() => to.handler.on_peer_event(event),
        Action::Notify { to, from, lane, payload } if !to.alive.is_cancelled() => {
            to.handler.notify(from, lane, payload);
        }
        Action::Call { to, call, lane, request, deadline } if !to.alive.is_cancelled() => {
            let mut response = to.handler.call(call.from, lane, request, deadline);
            // Poll the handler's future once before spawning a task for it, so that calls on the
            // same stream start in the order they were sent.
            match futures_util::poll!(&mut response) {
                Poll::Ready(response) => complete_call(inner, call, Some(response)),
                Poll::Pending => {
                    let inner = Arc::downgrade(inner);
                    tokio::spawn(to.alive.run_until_cancelled_owned(async move {
                        serve_call(inner, call, response, deadline).await;
                    }));
                }
            }
        }
        // The receiving node crashed after this handler call was queued, so skip the call.
        Action::Peer { .. } | Action::Notify { .. } | Action::Call { .. } => {}
    }
}

async fn serve_call(
    inner: Weak<Inner>,
    call: InboundCall,
    response: BoxFuture<'static, Option<Bytes>>,
    deadline: Instant,
) {
    let response = timeout_at(deadline, response).await.ok();
    if let Some(inner) = inner.upgrade() {
        complete_call(&inner, call, response);
    }
}

/// Finishes serving a simulated call, and sends the reply if there is one. `response` is `None` if
/// the deadline passed, and `Some(None)` if the handler declined the request.
fn complete_call(inner: &Arc<Inner>, call: InboundCall, response: Option<Option<Bytes>>) {
    inner.update(|state| match response {
        Some(Some(response)) if response.len() > MAX_FRAME_BYTES => {
            state.reply(call, Reply::Failed)
        }
        Some(Some(response)) => state.reply(call, Reply::Response(response)),
        Some(None) => state.reply(call, Reply::Declined),
        None => {
            state.release_call(call);
        }
    });
}
