//! A client over QUIC, where it opens streams and each is answered for itself, or over TCP, where it has one.

use std::{
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use heliograph_mosaic_wire::{PublicKey, key_of};
use heliograph_server::{Budget, Io, Session, Source, Visitor};
use tokio::{
    sync::Semaphore,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{access::Reader, desk::Desk, stream, websocket::Challenge};

/// Subscriptions of one connection.
const SUBSCRIPTIONS_MAX: usize = 64;
/// After which a connection without a stream ends.
const IDLE: Duration = Duration::from_secs(60);
/// How long a piece of a message may take: a line of 12 kbit/s needs 11 s.
pub(crate) const PATIENCE: Duration = Duration::from_secs(90);
/// How long its streams have for their last words, and those to arrive.
const FAREWELL: Duration = Duration::from_secs(2);

/// Who is connected.
pub(crate) struct Client {
    /// The key that it has shown to have, if it has shown one.
    pub(crate) key: OnceLock<PublicKey>,
    /// How it may still show one.
    pub(crate) challenge: Option<Challenge>,
    pub(crate) source: Source,
    pub(crate) budget: Budget,
    /// Places for subscriptions.
    pub(crate) subscriptions: Arc<Semaphore>,
    /// Falls when it has to go to another node.
    pub(crate) leaving: CancellationToken,
    /// Whether it is gone once it says nothing more: a stream of QUIC can still be listened to.
    pub(crate) has_one_stream: bool,
}

impl Client {
    /// One that has shown no key, and has one stream.
    pub(crate) fn new(source: Source, budget: Budget) -> Self {
        Self {
            key: OnceLock::new(),
            challenge: None,
            source,
            budget,
            subscriptions: Arc::new(Semaphore::new(SUBSCRIPTIONS_MAX)),
            leaving: CancellationToken::new(),
            has_one_stream: true,
        }
    }

    /// Who comes with a certificate, or without one.
    fn of(visitor: &Visitor, has_one_stream: bool) -> Self {
        let key = visitor.certificate().and_then(key_of).map(OnceLock::from).unwrap_or_default();
        Self { key, has_one_stream, ..Self::new(visitor.source(), visitor.budget().clone()) }
    }

    /// As who it asks.
    pub(crate) fn reader(&self) -> Reader<'_> {
        Reader::new(self.key.get(), &self.source)
    }

    /// Takes a signature of what it was to sign. Answers whether it is right.
    pub(crate) fn authenticate(&self, signature: &[u8; 64]) -> bool {
        let signed = self
            .challenge
            .as_ref()
            .filter(|challenge| challenge.key.has_signed(challenge.nonce.as_bytes(), signature));
        signed.is_some_and(|challenge| self.key.set(challenge.key).is_ok())
    }
}

/// Serves a client over TCP to its end.
pub(crate) async fn serve_stream(stream: Box<dyn Io>, visitor: Visitor, desk: Arc<Desk>) {
    let client = Arc::new(Client::of(&visitor, true));
    let leaving = client.leaving.clone();
    let mut served = pin!(stream::serve(stream, client, desk, PATIENCE));
    tokio::select! {
        biased; // who is done needs no farewell
        () = &mut served => return,
        () = visitor.called() => leaving.cancel(),
    }
    let _ = timeout(FAREWELL, served).await;
}

/// Serves a connection to its end.
pub(crate) async fn serve(session: Session, visitor: Visitor, desk: Arc<Desk>) {
    let client = Arc::new(Client::of(&visitor, false));
    let mut streams = JoinSet::new();
    let mut called = pin!(visitor.called());
    loop {
        tokio::select! {
            biased; // whoever has to go begins nothing new
            () = &mut called => break,
            Some(_) = streams.join_next() => {}
            stream = session.accept() => {
                let Some(stream) = stream else { return };
                let task = stream::serve(stream, Arc::clone(&client), Arc::clone(&desk), PATIENCE);
                streams.spawn(desk.cpu.limit(client.source, Box::pin(task)));
            }
            () = sleep(IDLE), if streams.is_empty() => break,
        }
    }
    client.leaving.cancel();
    let last_words = async {
        while streams.join_next().await.is_some() {}
        // It closes the connection once it has read them.
        while session.accept().await.is_some() {}
    };
    let _ = timeout(FAREWELL, last_words).await;
    session.close(0, "");
}
