//! Tests `chaos external`: it passes a correct cluster, fails one that misbehaves, and cleans up.

use std::{convert::Infallible, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use heliograph_chaos_tests::{
    checker::TestOutcome,
    cluster::{ClusterOptions, LocalCluster},
    external::{
        AdminAccess, CleanupResult, CleanupState, EVENTS_FILE, ExternalRun, Options, Target,
    },
    report::{JSON_FILE, Report},
    wire::RestClient,
};
use heliograph_client::{AdminClient, Client, ClientConfig};
use heliograph_testkit::eventually;
use http_body_util::{BodyExt as _, Full};
use hyper::{Method, Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::{net::TcpListener, process::Command, sync::Mutex, task::JoinSet};
use tokio_util::sync::CancellationToken;

/// Maximum time for any wait, far longer than any step should take.
const TIMEOUT: Duration = Duration::from_secs(90);
/// The number of messages that a run sends at least.
const MESSAGES: u64 = 20;
const OPTIONS: Options =
    Options { devices: Some(2), rate: 50, max_downtime: TIMEOUT, drain_timeout: TIMEOUT };

/// The way in which a proxy in front of the cluster misbehaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// Reports message 4 as accepted, and discards it.
    Drop,
    /// Reports message 4 as accepted, and forwards it after message 5, which has the same priority.
    Reorder,
    /// Stores message 4 twice, and delivers both copies with the same id.
    Duplicate,
    /// Replaces the content of message 4.
    Corrupt,
}

struct Proxy {
    node: SocketAddr,
    bug: Bug,
    held: Mutex<Option<Value>>,
}

impl Proxy {
    async fn serve(self: Arc<Self>, listener: TcpListener) -> Result<()> {
        let mut connections = JoinSet::new();
        loop {
            let (stream, proxy) = (listener.accept().await?.0, Arc::clone(&self));
            let service = service_fn(move |request| {
                let proxy = Arc::clone(&proxy);
                async move {
                    let (status, body) = proxy.forward(request).await.unwrap_or((502, json!({})));
                    // A copy of a message is stored with a suffix, which the recipient must not see.
                    let body = Full::new(Bytes::from(body.to_string().replace("-copy", "")));
                    let response = Response::builder().status(status).body(body);
                    Ok::<_, Infallible>(response.expect("the status is valid"))
                }
            });
            connections
                .spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    }

    async fn forward(&self, request: Request<Incoming>) -> Result<(u16, Value)> {
        let (head, body) = request.into_parts();
        let authorization = head.headers.get("authorization").and_then(|value| value.to_str().ok());
        let key = authorization.and_then(|value| value.strip_prefix("Bearer "));
        let (mut node, path) = (RestClient::new(self.node, key), head.uri.to_string());
        if head.method == Method::GET {
            let mut response = node.get(&path, TIMEOUT).await?;
            // This proxy cannot forward WebSockets.
            if let Some(enabled) = response.body.pointer_mut("/capabilities/websocket_enabled") {
                *enabled = json!(false);
            }
            return Ok((response.status.as_u16(), response.body));
        }
        let mut body: Value = serde_json::from_slice(&body.collect().await?.to_bytes())?;
        let id = body["message_id"].as_str().unwrap_or_default().to_owned();
        let mut extra = None;
        match (self.bug, id.rsplit('-').next()) {
            (Bug::Drop | Bug::Reorder, Some("4")) => {
                *self.held.lock().await = Some(body);
                return Ok((202, json!({})));
            }
            (Bug::Reorder, Some("5")) => extra = self.held.lock().await.clone(),
            (Bug::Duplicate, Some("4")) => {
                extra.insert(body.clone())["message_id"] = json!(format!("{id}-copy"));
            }
            (Bug::Corrupt, Some("4")) => body["content"] = json!("AAAA"),
            _ => {}
        }
        let mut response = node.post(&path, &body, TIMEOUT).await?;
        if let Some(extra) = extra.filter(|_| response.status.is_success()) {
            response = node.post(&path, &extra, TIMEOUT).await?;
        }
        Ok((response.status.as_u16(), response.body))
    }
}

fn target(cluster: &LocalCluster) -> Target {
    let urls = cluster.nodes().iter().map(|node| format!("http://{}", node.http)).collect();
    let admins = cluster.nodes().iter().filter_map(|node| Some(format!("http://{}", node.admin?)));
    let admin = AdminAccess {
        urls: admins.collect(),
        token: cluster.admin_token().to_owned(),
        ca_pem: None,
    };
    Target { urls, ca_pem: Vec::new(), admin: Some(admin) }
}

fn admin(target: &Target) -> Result<AdminClient> {
    let access = target.admin.as_ref().context("the target has no admin access")?;
    Ok(AdminClient::new(&access.urls[0], &access.token, &ClientConfig::default())?)
}

async fn start(target: &Target, dir: &Path) -> Result<ExternalRun> {
    let run = ExternalRun::start(target, OPTIONS, dir).await?;
    wait_for_traffic(&run).await;
    Ok(run)
}

async fn wait_for_traffic(run: &ExternalRun) {
    let goal = run.progress().accepted + MESSAGES;
    eventually("messages are accepted", TIMEOUT, async || run.progress().accepted >= goal).await;
}

async fn run_through_proxy(cluster: &LocalCluster, bug: Bug) -> Result<(Report, CleanupResult)> {
    let (listener, dir) = (TcpListener::bind("127.0.0.1:0").await?, tempfile::tempdir()?);
    let urls = vec![format!("http://{}", listener.local_addr()?)];
    let (target, mut tasks) = (Target { urls, ..Target::default() }, JoinSet::new());
    let proxy = Arc::new(Proxy { node: cluster.node(1)?.http, bug, held: Mutex::default() });
    tasks.spawn(Arc::clone(&proxy).serve(listener));
    let run = start(&target, dir.path()).await?;
    // Each mailbox has its own sender, so wait for the one whose messages the proxy changes.
    eventually("the bug has an effect", TIMEOUT, async || {
        (bug == Bug::Drop && proxy.held.lock().await.is_some()) || run.progress().violations > 0
    })
    .await;
    run.finish(&CancellationToken::new()).await
}

fn failed(report: &Report) -> Vec<&'static str> {
    let checks = report.results.checks.iter();
    checks.filter(|check| check.outcome() == TestOutcome::Failed).map(|check| check.name).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn external_run_passes_cluster_and_detects_each_bug_of_proxy() -> Result<()> {
    let cluster = LocalCluster::start(ClusterOptions::three_nodes("external")).await?;
    let (target, dir) = (target(&cluster), tempfile::tempdir()?);
    let run = ExternalRun::start(&target, OPTIONS, dir.path()).await?;
    std::fs::write(dir.path().join(EVENTS_FILE), "first fault\n")?;
    let bugs = [Bug::Drop, Bug::Reorder, Bug::Duplicate, Bug::Corrupt];
    let reports = try_join_all(bugs.map(|bug| run_through_proxy(&cluster, bug))).await?;
    let expected = ["loss", "order", "duplicates", "integrity"];
    for ((report, cleanup), guarantee) in reports.iter().zip(expected) {
        ensure!(failed(report) == [guarantee] && report.verdict.exit_code() == 1, "{report}");
        ensure!(cleanup.state == CleanupState::Revoked, "{report}");
    }

    let (report, cleanup) = run.finish(&CancellationToken::new()).await?;
    ensure!(report.verdict == TestOutcome::Passed, "{report}");
    ensure!(cleanup.state == CleanupState::Deleted, "{report}");
    let json: Value = serde_json::from_slice(&std::fs::read(dir.path().join(JSON_FILE))?)?;
    let events = json["events"].to_string();
    ensure!(events.contains("first fault") && events.contains("nodes: 3"), "{events}");
    // Only the devices of the runs without admin access remain, and they are empty and unusable.
    let devices = admin(&target)?.devices(true, None).await?.devices;
    for device in &devices {
        let is_own = device.device.as_ref().is_some_and(|id| id.contains(&report.name));
        ensure!(!is_own && device.api_keys == 0 && device.waiting_messages == 0, "{device:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over a minute; run by .ci/night"]
async fn nightly_external_run_registers_under_each_policy_and_leaves_nothing() -> Result<()> {
    let cluster = LocalCluster::start(ClusterOptions::three_nodes("external-policies")).await?;
    let target = target(&cluster);
    let admin = admin(&target)?;
    for policy in ["signed", "invite", "closed"] {
        cluster.run_cluster_command(&["set", "registration", policy]).await?;
        for url in &target.urls {
            let client = Client::new(url, &ClientConfig::default())?;
            eventually("the policy is in force", TIMEOUT, async || {
                let status = client.status().await;
                status.is_ok_and(|status| json!(status.capabilities.registration) == policy)
            })
            .await;
        }
        let dir = tempfile::tempdir()?;
        let (report, _) =
            start(&target, dir.path()).await?.finish(&CancellationToken::new()).await?;
        ensure!(report.verdict == TestOutcome::Passed, "{policy}: {report}");
        let devices = admin.devices(true, None).await?.devices;
        ensure!(devices.is_empty(), "{policy}: {devices:?}");
    }
    eventually("no invitation remains", TIMEOUT, async || {
        admin.invitations().await.is_ok_and(|invitations| invitations.is_empty())
    })
    .await;
    let (anonymous, dir) = (Target { admin: None, ..target }, tempfile::tempdir()?);
    let error = ExternalRun::start(&anonymous, OPTIONS, dir.path()).await.err();
    let error = error.context("registration should be closed")?.to_string();
    ensure!(error.contains("--admin-token-file"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over a minute; run by .ci/night"]
async fn nightly_external_run_is_inconclusive_without_cluster_and_cleans_up_later() -> Result<()> {
    let mut cluster = LocalCluster::start(ClusterOptions::three_nodes("external-down")).await?;
    let (target, dir) = (target(&cluster), tempfile::tempdir()?);
    let run = start(&Target { admin: None, ..target.clone() }, dir.path()).await?;
    cluster.kill(&[1, 2, 3]).await?;
    let skip_wait = CancellationToken::new();
    skip_wait.cancel();
    let (report, cleanup) = run.finish(&skip_wait).await?;
    ensure!(report.verdict.exit_code() == 2, "{report}");
    ensure!(cleanup.state == CleanupState::Incomplete, "{report}");

    cluster.restart(&[1, 2, 3])?;
    let mut cleanup = Command::new(env!("CARGO_BIN_EXE_chaos"));
    cleanup.args(["cleanup", "--url", &target.urls.join(","), "--out"]).arg(dir.path());
    let output = cleanup.output().await?;
    ensure!(output.status.success(), "{output:?}");
    let id = format!("chaos-{}-1", report.name);
    ensure!(admin(&target)?.device(&id).await?.api_keys == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over a minute; run by .ci/night"]
async fn nightly_external_run_fails_wiped_cluster() -> Result<()> {
    let mut cluster = LocalCluster::start(ClusterOptions::three_nodes("external-wipe")).await?;
    let dir = tempfile::tempdir()?;
    let run = start(&target(&cluster), dir.path()).await?;
    cluster.kill(&[1, 2, 3]).await?;
    for node in [1, 2, 3] {
        cluster.wipe_disk(node)?;
        cluster.allow_new_cluster(node)?;
    }
    cluster.restart(&[1, 2, 3])?;
    let (report, _) = run.finish(&CancellationToken::new()).await?;
    ensure!(failed(&report) == ["loss"], "{report}");
    Ok(())
}
