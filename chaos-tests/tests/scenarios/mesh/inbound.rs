//! Texts from radios to a free account, through a gateway and a plaintext bridge.
//!
//! A stranger floods the account beyond its capacity, while a linked radio writes through the
//! bridge. Every text that the relay has confirmed must be in the account, or be counted as evicted.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use heliograph_chaos_tests::{
    cluster::LocalCluster,
    wire::{DialOptions, RadioClient},
    workload::WebUser,
};
use heliograph_mesh_wire::{NodeNum, PacketBuilder, plaintext::INBOUND_TOPIC};
use hyper::Method;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::SETTLE_TIMEOUT;
use crate::support::read_metric;

/// Number of texts that overflow an account, which holds 8,000. A debug build stores about 8 per
/// second, so only the first round sends that many.
const FLOOD_TEXTS: u32 = 8_100;
/// Pause between the linked radio's texts. It is 100 times the rate of a person who types.
const BRIDGE_PAUSE: Duration = Duration::from_millis(300);
/// Time to wait for a PUBACK. The relay retries for up to 20 s.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The account, and the node numbers of the radios that write to it.
pub(crate) struct Recipient {
    user: WebUser,
    number: NodeNum,
    stranger: NodeNum,
    linked: NodeNum,
    mqtt: Vec<SocketAddr>,
}

/// A gateway that repeats each message on the next node until the relay confirms it.
struct Publisher<'a> {
    number: NodeNum,
    nodes: &'a [SocketAddr],
    client: Option<RadioClient>,
}

impl Publisher<'_> {
    async fn publish(&mut self, topic: &str, payload: &[u8]) -> Result<()> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        for node in self.nodes.iter().cycle().take_while(|_| Instant::now() < deadline) {
            if let Some(mut client) = self.client.take() {
                if let Ok(Ok(())) = timeout(PUBLISH_TIMEOUT, client.publish(topic, payload)).await {
                    self.client = Some(client);
                    return Ok(());
                }
                sleep(RETRY_PAUSE).await;
            }
            let dial = DialOptions::new(*node, PUBLISH_TIMEOUT);
            self.client = RadioClient::connect(dial, self.number.0).await.ok();
        }
        anyhow::bail!("the relay confirmed no text for {SETTLE_TIMEOUT:?}")
    }
}

impl Recipient {
    /// Creates the account, and waits until its link to a radio is in effect.
    pub(crate) async fn start(
        secret: [u8; 16],
        nodes: &[SocketAddr],
        mqtt: Vec<SocketAddr>,
    ) -> Result<Self> {
        let user = WebUser::new("recipient".to_owned(), secret, nodes)?;
        let number =
            user.with_retry(0, async |user| Ok(user.node_id())).await?.parse::<NodeNum>()?;
        let [stranger, linked] = [1, 2].map(|offset| NodeNum(number.0 ^ offset));
        user.call(0, Method::POST, "account/nodes", Some(&json!({ "node_id": linked }))).await?;
        let recipient = Self { user, number, stranger, linked, mqtt };
        let (mut bridge, deadline) = (recipient.publisher(linked), Instant::now() + SETTLE_TIMEOUT);
        while recipient.stored_texts().await?.is_empty() {
            ensure!(Instant::now() < deadline, "the link never took effect");
            bridge.publish(INBOUND_TOPIC, &recipient.bridge_text(1)).await?;
            sleep(RETRY_PAUSE).await;
        }
        Ok(recipient)
    }

    /// Returns the gateway that hears `radio`.
    fn publisher(&self, radio: NodeNum) -> Publisher<'_> {
        Publisher { number: NodeNum(radio.0 ^ 4), nodes: &self.mqtt, client: None }
    }

    fn bridge_text(&self, id: u32) -> Vec<u8> {
        let text = json!({
            "message_id": id.to_string(), "packet_id": id, "source_node_id": self.linked,
            "text": "come and get me",
        });
        text.to_string().into_bytes()
    }

    /// Publishes texts until `stop` is cancelled and, if `overflows`, the account is full. Returns
    /// the sender and packet id of each confirmed text.
    pub(crate) async fn receive_texts(
        &self,
        stop: &CancellationToken,
        overflows: bool,
    ) -> Result<Vec<(NodeNum, u32)>> {
        let min_texts = if overflows { FLOOD_TEXTS } else { 1 };
        let has_flooded = CancellationToken::new();
        let flood = async {
            let _guard = has_flooded.drop_guard_ref();
            let (mut gateway, mut confirmed) = (self.publisher(self.stranger), Vec::new());
            let topic = format!("msh/2/e/PKI/{}", gateway.number);
            for id in (1..u32::MAX).take_while(|id| *id <= min_texts || !stop.is_cancelled()) {
                let packet = PacketBuilder::new(self.stranger, self.number, id);
                let envelope = packet.pki_envelope(vec![7; 40].into(), gateway.number);
                gateway.publish(&topic, &envelope.to_bytes()).await?;
                confirmed.push((self.stranger, id));
            }
            anyhow::Ok(confirmed)
        };
        let write = async {
            let (mut bridge, mut confirmed) = (self.publisher(self.linked), Vec::new());
            for id in (2..u32::MAX).take_while(|_| !has_flooded.is_cancelled()) {
                bridge.publish(INBOUND_TOPIC, &self.bridge_text(id)).await?;
                confirmed.push((self.linked, id));
                sleep(BRIDGE_PAUSE).await;
            }
            anyhow::Ok(confirmed)
        };
        let (flooded, written) = tokio::try_join!(flood, write)?;
        Ok([flooded, written].concat())
    }

    /// Returns the sender and packet id of each text in the account.
    async fn stored_texts(&self) -> Result<BTreeSet<(NodeNum, u32)>> {
        let (mut texts, mut after) = (BTreeSet::new(), json!(0));
        for _ in 0..FLOOD_TEXTS {
            let mut page = self.user.get(&format!("inbox?after={after}")).await?;
            let messages = page["messages"].as_array().context("the inbox has no messages")?;
            for text in messages {
                let (from, id) =
                    serde_json::from_value(json!([text["node_id"], text["packet_id"]]))?;
                ensure!(from != self.linked || text["text"].is_string(), "locked: {text}");
                texts.insert((from, id));
            }
            if messages.is_empty() {
                break;
            }
            after = page["after"].take();
        }
        Ok(texts)
    }

    /// Checks that each of the `confirmed` texts is in the account or was evicted, and that only the
    /// stranger's texts were evicted. Adds the evicted texts to `evicted`, the total of all rounds.
    pub(crate) async fn check(
        &self,
        confirmed: &[(NodeNum, u32)],
        cluster: &LocalCluster,
        evicted: &mut usize,
    ) -> Result<()> {
        let stored = self.stored_texts().await?;
        let missing = Vec::from_iter(confirmed.iter().filter(|text| !stored.contains(text)));
        let lost = missing.iter().find(|(from, _)| *from == self.linked);
        ensure!(lost.is_none(), "a text of the linked radio is missing: {lost:?}");
        *evicted += missing.len();
        ensure!(*evicted > 0, "the flood should overflow the account");
        // One node exports the total, once per minute.
        let (deadline, mut counted) = (Instant::now() + SETTLE_TIMEOUT, 0.0_f64);
        while counted < *evicted as f64 {
            ensure!(Instant::now() < deadline, "{evicted} texts are missing, {counted} counted");
            sleep(Duration::from_secs(1)).await;
            for node in cluster.nodes() {
                let name = "heliograph_mesh_evicted_texts_total";
                counted = counted.max(read_metric(cluster, node.id, name, "full").await?);
            }
        }
        eprintln!(
            "{} texts from radios confirmed, {evicted} missing, {counted} evicted",
            confirmed.len()
        );
        Ok(())
    }
}
