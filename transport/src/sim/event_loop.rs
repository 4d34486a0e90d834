//! The one task that makes time pass in the simulated network: it does what is due, in order, and
//! tells handlers what happened.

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

/// Runs until the last [`super::SimFabric`] and [`super::SimNetwork`] are gone.
pub(super) async fn run(inner: Weak<Inner>, wake: Arc<Notify>) {
    loop {
        let due = match inner.upgrade() {
            Some(inner) => process_due_events(&inner).await,
            None => return,
        };
        match due {
            // Whether the clock or a change comes first does not matter: both lead here.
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

/// Does all that is due and returns when the next thing is.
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
            // Begun here, so that calls of a lane begin in order.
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
        // The process died between the decision and now.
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

/// `None`: the deadline passed; `Some(None)`: the handler declined.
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
