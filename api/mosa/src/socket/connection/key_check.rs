//! Background checks of a connection's API key, after a resume or a revocation.

use std::{
    sync::Arc,
    task::{Context, Poll},
};

use futures_util::future::BoxFuture;
use heliograph_cluster_api::{AckItem, Principal, RelayError};
use heliograph_websocket::{SendBuffer, codec::CloseCode};

use super::DeviceConnection;
use crate::socket::service::SocketService;

/// A pending check that verifies the API key behind a resume ticket, or finds out why a key was
/// revoked.
pub(super) struct KeyCheck {
    future: BoxFuture<'static, Result<(), RelayError>>,
    /// Messages from an earlier connection to acknowledge once the key is verified.
    implicit_acks: Vec<AckItem>,
}

impl KeyCheck {
    pub(super) fn for_ticket(
        service: &SocketService,
        principal: &Principal,
        implicit_acks: Vec<AckItem>,
    ) -> Box<Self> {
        let (relay, deadline) = (Arc::clone(&service.relay), service.timeout.deadline());
        let principal = principal.clone();
        let future = Box::pin(async move { relay.verify_principal(&principal, deadline).await });
        Box::new(Self { future, implicit_acks })
    }
}

impl DeviceConnection {
    /// Checks whether the key was revoked because of a ban. A banned client gets a different close
    /// code, so that it does not retry with a new key.
    pub(super) fn check_revocation_reason(&mut self) {
        let (relay, deadline) = (Arc::clone(&self.service.relay), self.service.timeout.deadline());
        let device = self.principal.device.clone();
        let future = Box::pin(async move {
            match relay.device(&device, deadline).await {
                Ok(Some(info)) if info.is_banned => Err(RelayError::Banned),
                _ => Err(RelayError::Unauthenticated),
            }
        });
        self.key_check = Some(Box::new(KeyCheck { future, implicit_acks: Vec::new() }));
    }

    pub(super) fn poll_key_check(&mut self, out: &mut SendBuffer, cx: &mut Context<'_>) {
        let Some(key_check) = &mut self.key_check else { return };
        let Poll::Ready(result) = key_check.future.as_mut().poll(cx) else { return };
        let implicit_acks =
            self.key_check.take().map(|key_check| key_check.implicit_acks).unwrap_or_default();
        match result {
            Ok(()) => drop(self.session.acknowledge(&implicit_acks)),
            Err(RelayError::Unauthenticated) => out.close(CloseCode::KeyRevoked),
            Err(RelayError::Banned) => out.close(CloseCode::Forbidden),
            Err(_) => out.close(CloseCode::TryAgainLater),
        }
    }
}
