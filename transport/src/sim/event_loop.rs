//! The event loop of the simulated network, which processes due events in order and calls the
//! handlers.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{Arc, Weak},
    task::Poll,
};

use bytes::Bytes;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until, timeout_at},
};

use super::{
    Inner,
    state::{Action, InboundCall, Reply},
};
use crate::network::{BoxFuture, MAX_FRAME_BYTES};

/// Runs until every [`super::SimFabric`] and [`super::SimNetwork`] has been dropped.
pub(super) async fn run(inner: Weak<Inner>, wake: Arc<Notify>) {
    loop {
        let due = match inner.upgrade() {
            Some(inner) => process_due_events(&inner).await,
            None => return,
        };
        match due {
            // Wake on the next due event or on a state change, whichever comes first.
            Some(due) => {
                let mut changed = pin!(wake.notified());
                let mut clock = pin!(sleep_until(due));
                poll_fn(|context| {
                    let ready = changed.as_mut().poll(context).is_ready()
                        || clock.as_mut().poll(context).is_ready();
                    if ready { Poll::Ready(()) } else { Poll::Pending }
                })
                .await;
            }
            None => wake.notified().await,
        }
    }
}

/// Processes all due events and returns the time of the next one.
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
            // Poll the call once here, so that calls on a lane start in order.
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
        // The target process crashed after the action was queued.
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

/// Completes a served call. `response` is `None` if the deadline passed, and `Some(None)` if the
/// handler declined.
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
