//! Splits a connection's task into stages: TLS handshake, HTTP and the upgraded protocol.
//!
//! Each stage is boxed and freed when it finishes, so a connection uses only the memory of its
//! current stage.

use std::{
    future::Future,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures_util::future::BoxFuture;

/// A future that runs one stage of serving a connection, such as the TLS handshake or HTTP. When
/// the stage finishes, the future continues with the next stage.
pub(crate) struct Stage(BoxFuture<'static, Option<Stage>>);

impl Stage {
    /// Creates one stage of serving a connection. `future` returns the stage to run next, or `None`
    /// if the connection is finished.
    pub(crate) fn new(future: impl Future<Output = Option<Self>> + Send + 'static) -> Self {
        Self(Box::pin(future))
    }

    /// Creates the last stage of serving a connection. The connection's task ends when `future`
    /// completes.
    pub(crate) fn last(future: impl Future<Output = ()> + Send + 'static) -> Self {
        Self::new(async move {
            future.await;
            None
        })
    }
}

impl Future for Stage {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            match ready!(self.0.as_mut().poll(cx)) {
                Some(next) => *self = next,
                None => return Poll::Ready(()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn stages_run_in_order_and_finished_stages_are_dropped() {
        let (first, second) = (Arc::new(()), Arc::new(()));
        let (first_ref, second_ref) = (Arc::clone(&first), Arc::clone(&second));
        let (tx, rx) = tokio::sync::oneshot::channel::<()>();
        let mut stages = Stage::new(async move {
            let _held = first_ref;
            Some(Stage::last(async move {
                let _held = second_ref;
                assert!(rx.await.is_ok());
            }))
        });
        assert_eq!((&mut stages).now_or_never(), None);
        assert_eq!((Arc::strong_count(&first), Arc::strong_count(&second)), (1, 2));
        assert!(tx.send(()).is_ok());
        assert_eq!((&mut stages).now_or_never(), Some(()));
        assert_eq!(Arc::strong_count(&second), 1);
    }
}
