//! Nodes that join, leave and come back without their disk: as an operator does it, through the
//! admin port.

use std::{fs, net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{LocalCluster, StatusSummary, layout::ClusterLayout};
use crate::wire::{JsonResponse, RestClient, WireError};

/// How long a change may take: an election may be under way.
const ADMIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// How long it may take until one more replica has moved: a step that waits for a majority is given up after ten
/// seconds. How long all take depends on how many there are.
const REPLICA_MOVE_TIMEOUT: Duration = Duration::from_secs(60);
/// Between two looks: admin ports answer twenty questions a second.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl LocalCluster {
    /// Tells the registry that node `id` has lost its disk; with the token that it answers the node
    /// may begin anew at its next start.
    ///
    /// # Errors
    /// When no running node takes that.
    pub async fn replace_node(&mut self, id: u16) -> Result<()> {
        let response = self.admin_post(&format!("nodes/{id}/replace"), &Value::Null).await?;
        self.set_join_token(id, parse_join_token(&response)?)
    }

    /// A node joins: it is signed and invited, and started with its token and an empty disk.
    /// Complete when it serves clients and holds the first replica; others are still on their way.
    ///
    /// # Errors
    /// When it is there already, is not taken, or holds nothing in time.
    pub async fn join(&mut self, id: u16) -> Result<StatusSummary> {
        ensure!(!self.ids().contains(&id), "node {id} is there already");
        let address = self.provision_node(id)?;
        let invitation = json!({"address": address.to_string(), "zone": self.layout.zone(id)});
        let response = self.admin_post(&format!("nodes/{id}/invite"), &invitation).await?;
        self.set_join_token(id, parse_join_token(&response)?)?;
        self.restart(&[id])?;
        self.wait_ready(id).await?;
        // At once and in earnest, not slowly and later.
        self.admin_post("rebalance", &Value::Null).await?;
        self.wait_for_status(REPLICA_MOVE_TIMEOUT, |status| {
            status.replica_count(id).is_some_and(|replica_count| replica_count > 0)
        })
        .await
        .with_context(|| format!("node {id} has joined and holds nothing"))
    }

    /// A node leaves: its replicas move to the others, it is forgotten, its process stopped, and
    /// its disk emptied. Answers how many replicas it had.
    ///
    /// # Errors
    /// When none of its replicas moves for a minute, or its process does not end with 0.
    pub async fn leave(&mut self, id: u16) -> Result<u32> {
        let initial_count = self.status().await?.replica_count(id);
        let initial_count = initial_count.with_context(|| format!("node {id} is no member"))?;
        let path = format!("nodes/{id}/remove");
        let (mut remaining, mut deadline) = (initial_count, Instant::now() + REPLICA_MOVE_TIMEOUT);
        loop {
            let last_seen = match self.admin_post(&path, &Value::Null).await {
                Ok(response) if response.body["outcome"] == "done" => break,
                // An answer was lost on the way: it is forgotten already.
                Err(WireError::UnexpectedResponse { status: 404, .. }) => break,
                Ok(response) => response.body.to_string(),
                Err(error) => error.to_string(),
            };
            ensure!(Instant::now() < deadline, "node {id} cannot leave: {last_seen}");
            while remaining > 0 {
                let replica_count = |status: &StatusSummary| status.replica_count(id).unwrap_or(0);
                let progress = self
                    .wait_for_status(REPLICA_MOVE_TIMEOUT, |status| {
                        replica_count(status) < remaining
                    })
                    .await;
                let describe_stall =
                    || format!("node {id} keeps {remaining} of its {initial_count} replicas");
                (remaining, deadline) = (
                    replica_count(&progress.with_context(describe_stall)?),
                    Instant::now() + REPLICA_MOVE_TIMEOUT,
                );
            }
            sleep(POLL_INTERVAL).await;
        }
        if self.is_running(id) {
            self.signal(id, Signal::CONT)?;
            self.stop_node(id).await?;
        }
        self.decommission_node(id)?;
        Ok(initial_count)
    }

    /// Waits until the nodes that are here are the members, with all replicas in place.
    ///
    /// # Errors
    /// When that takes longer than `deadline`.
    pub async fn wait_healthy(&mut self, timeout: Duration) -> Result<()> {
        let members = self.ids();
        let result = self.wait_for_status(timeout, |status| status.is_converged(&members)).await;
        result.context("the cluster is not whole").map(drop)
    }

    /// Waits until a node tells what is wanted.
    async fn wait_for_status(
        &mut self,
        timeout: Duration,
        predicate: impl Fn(&StatusSummary) -> bool,
    ) -> Result<StatusSummary> {
        let deadline = Instant::now() + timeout;
        loop {
            let last_seen = match self.status().await {
                Ok(status) if predicate(&status) => return Ok(status),
                Ok(status) => format!("{status:?}"),
                Err(error) => format!("{error:#}"),
            };
            ensure!(Instant::now() < deadline, "not within {timeout:?}: {last_seen}");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Has a running node change the registry; asks one after the other until one did.
    async fn admin_post(&mut self, path: &str, body: &Value) -> Result<JsonResponse, WireError> {
        let path = format!("/admin/v1/{path}");
        let deadline = Instant::now() + ADMIN_REQUEST_TIMEOUT;
        loop {
            let mut last_error = WireError::Timeout;
            for id in self.ids() {
                let Some(admin) = self.admin_addr_if_running(id) else { continue };
                let mut client = RestClient::new(admin, Some(ClusterLayout::admin_token()));
                match client.post(&path, body, ADMIN_REQUEST_TIMEOUT).await {
                    Ok(response) if response.status.is_success() => return Ok(response),
                    Ok(response) => last_error = response.into_error(),
                    Err(error) => last_error = error,
                }
                // What a node knows to be wrong the others do, too.
                if matches!(last_error, WireError::UnexpectedResponse { status: 400 | 404, .. }) {
                    return Err(last_error);
                }
            }
            if Instant::now() >= deadline {
                return Err(last_error);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The admin port of node `id`, if it runs.
    fn admin_addr_if_running(&mut self, id: u16) -> Option<SocketAddr> {
        self.is_running(id).then(|| self.node(id).ok()?.admin).flatten()
    }

    /// At its next starts node `id` brings this token.
    fn set_join_token(&mut self, id: u16, token: &str) -> Result<()> {
        let path = self.node(id)?.config.with_file_name("join-token");
        fs::write(&path, token)?;
        fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
        self.join_tokens.insert(id, path);
        Ok(())
    }
}

fn parse_join_token(response: &JsonResponse) -> Result<&str> {
    match response.body["token"].as_str() {
        Some(token) => Ok(token),
        None => bail!("an answer without a token: {}", response.body),
    }
}
