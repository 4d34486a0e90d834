//! Tests of the Jobs of three releases that share one fake cluster.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::join_all;
use heliograph_cluster_api::admin::ClusterStatus;
use http::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::{
    api::Namespace,
    plan::{PLAN_ANNOTATION, Plan, STATE_ANNOTATION},
    rollout::{Cluster, ClusterStep, Rollout, guard},
};

/// The time after which a Job counts as waiting forever. The tests' clock is paused.
const JOB_TIMEOUT: Duration = Duration::from_secs(900);
/// The time that a request to the cluster takes in each direction.
const LATENCY: Duration = Duration::from_millis(300);
/// The time for which a node still responds after its pod was deleted, and until it is back.
const STOP_TIME: Duration = Duration::from_secs(5);
const RESTART_TIME: Duration = Duration::from_secs(20);
/// The first node of each region. These nodes are the voters of the only group.
const VOTERS: [u16; 3] = [1, 101, 201];

#[derive(Default)]
struct World {
    version: u64,
    outdated: BTreeSet<u16>,
    drained: BTreeSet<u16>,
    /// The time at which each restarting node's pod was deleted.
    deleted_at: BTreeMap<u16, Instant>,
    /// The nodes of a region that is lost.
    lost: BTreeSet<u16>,
    rejects_token: bool,
    /// A step that never completes.
    hanging: Option<ClusterStep>,
    events: Vec<String>,
}

impl World {
    fn with_new_template() -> Self {
        Self { outdated: VOTERS.into(), ..Self::default() }
    }

    fn finish_restarts(&mut self) {
        for (node, _) in self.deleted_at.extract_if(.., |_, at| at.elapsed() >= RESTART_TIME) {
            self.drained.remove(&node);
            self.version += 1;
        }
    }

    fn pod(&self, node: u16) -> Value {
        let hash = if self.outdated.contains(&node) { "old" } else { "new" };
        let is_ready = !self.drained.contains(&node) && !self.deleted_at.contains_key(&node);
        let ready = json!({ "type": "Ready", "status": if is_ready { "True" } else { "False" } });
        let labels = json!({
            "apps.kubernetes.io/pod-index": node.to_string(), "controller-revision-hash": hash,
        });
        json!({ "metadata": { "labels": labels }, "status": { "conditions": [ready] } })
    }

    fn status(&self) -> ClusterStatus {
        let has_stopped =
            |id: &u16| self.deleted_at.get(id).is_some_and(|at| at.elapsed() >= STOP_TIME);
        let live = VOTERS.into_iter().filter(|id| !self.lost.contains(id) && !has_stopped(id));
        let nodes = VOTERS.map(|id| {
            let state = if self.drained.contains(&id) { "restarting" } else { "active" };
            json!({ "id": id, "address": "", "zone": "", "state": state, "liveness": "live",
                "ready": true, "leads": 0, "holds": 1 })
        });
        let voters = VOTERS.map(|id| json!({ "node": id, "incarnation": 0 }));
        let group = json!({ "id": 0, "name": "metadata", "leader": 1, "term": 1, "target": [],
            "held": voters, "learners": [], "live": Vec::from_iter(live) });
        let status = json!({ "cluster_id": "", "topology_version": self.version, "answered_by": 1,
            "health": "healthy", "nodes": nodes, "groups": [group], "moves": [] });
        serde_json::from_value(status).unwrap()
    }
}

/// The release of the region whose node ids start at `first`.
struct Region<'a> {
    world: &'a RefCell<World>,
    first: u16,
    planned_pods: u16,
    replicas: RefCell<u16>,
}

impl<'a> Region<'a> {
    fn new(world: &'a RefCell<World>, first: u16) -> Self {
        Self { world, first, planned_pods: 1, replicas: RefCell::new(1) }
    }

    /// Runs the Job. Returns `None` if it does not end.
    async fn run_job(&self) -> Option<anyhow::Result<()>> {
        let rollout = Rollout { namespace: self, cluster: self, name: "hg", revision: "r" };
        timeout(JOB_TIMEOUT, rollout.run()).await.ok()
    }

    fn stateful_set(&self) -> Value {
        let (pods, range) = (self.planned_pods, format!("{}-{}", self.first, self.first + 98));
        let plan = json!({
            "revision": "r", "pods": pods, "range": range, "volumeSize": "1Ti", "adminUrls": "",
        });
        let state = format!("nodes = {pods}\n[scope]\nname = 'a'\nranges.a = '{range}'");
        json!({
            "metadata": {
                "annotations": { PLAN_ANNOTATION: plan.to_string(), STATE_ANNOTATION: state },
            },
            "spec": { "replicas": *self.replicas.borrow() },
            "status": { "updateRevision": "new" },
        })
    }
}

impl Namespace for Region<'_> {
    async fn call(
        &self,
        _: Method,
        resource: &str,
        body: Option<Value>,
    ) -> anyhow::Result<Option<Value>> {
        let mut world = self.world.borrow_mut();
        world.finish_restarts();
        if let Some(node) = resource.strip_prefix("pods/hg-") {
            assert!(world.deleted_at.is_empty() && world.lost.is_empty(), "the majority is lost");
            world.outdated.remove(&node.parse::<u16>()?);
            world.deleted_at.insert(node.parse()?, Instant::now());
            world.events.push(format!("restart {node}"));
        } else if let Some(pods) = body.as_ref().and_then(|it| it["spec"]["replicas"].as_u64()) {
            self.replicas.replace(pods.try_into()?);
            world.events.push(format!("scale {pods}"));
        } else if resource == "statefulsets/hg" {
            return Ok(Some(self.stateful_set()));
        } else if resource.starts_with("pods?") {
            let pods = (0..*self.replicas.borrow()).map(|index| world.pod(self.first + index));
            return Ok(Some(json!({ "items": Vec::from_iter(pods) })));
        }
        Ok(body)
    }
}

impl Cluster for Region<'_> {
    async fn run(&self, step: ClusterStep, _: &Plan) -> anyhow::Result<()> {
        let is_hanging = self.world.borrow().hanging == Some(step);
        sleep(if is_hanging { JOB_TIMEOUT } else { STOP_TIME }).await;
        self.world.borrow_mut().events.push(format!("{step:?}"));
        Ok(())
    }

    async fn status(&self, _: &str) -> anyhow::Result<Option<ClusterStatus>> {
        sleep(LATENCY).await;
        self.world.borrow_mut().finish_restarts();
        let status = (!self.world.borrow().rejects_token).then(|| self.world.borrow().status());
        sleep(LATENCY).await;
        Ok(status)
    }

    async fn set_drained(&self, _: &str, node: u16, is_drained: bool) -> anyhow::Result<()> {
        sleep(LATENCY).await;
        let mut world = self.world.borrow_mut();
        world.drained.retain(|other| *other != node);
        world.drained.extend(is_drained.then_some(node));
        world.version += 1;
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn release_counts_its_pods_from_its_first_node_and_ignores_other_members() {
    for (from, to, expected) in [
        (1, 2, &["scale 2", "Init", "Apply", "RemoveNodes", "Converge"][..]),
        (3, 1, &["Apply", "RemoveNodes", "scale 1", "Converge"]),
    ] {
        let world = RefCell::default();
        let region =
            Region { planned_pods: to, replicas: RefCell::new(from), ..Region::new(&world, 101) };
        region.run_job().await.unwrap().unwrap();
        assert_eq!(world.take().events, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn guard_counts_pods_from_the_first_node_of_the_release() {
    let world = RefCell::default();
    let region = Region { planned_pods: 2, ..Region::new(&world, 101) };
    assert!(timeout(RESTART_TIME, guard(&region, "hg")).await.is_err());
    assert_eq!(world.take().events, ["scale 2"]);
}

#[tokio::test(start_paused = true)]
async fn job_fails_if_the_other_regions_never_appear() {
    for step in [ClusterStep::Init, ClusterStep::Apply] {
        let world = RefCell::new(World { hanging: Some(step), ..World::default() });
        let error = Region::new(&world, 101).run_job().await.unwrap().unwrap_err();
        assert!(error.to_string().contains("every region is installed"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_updates_restart_one_voter_at_a_time() {
    // The offsets cover every interleaving of the Jobs' requests, in both orders of the regions.
    for offset in (0..3000).step_by(150).map(Duration::from_millis) {
        for order in [VOTERS, [201, 101, 1]] {
            let world = &RefCell::new(World::with_new_template());
            let jobs = order.into_iter().zip(0_u32..).map(|(first, position)| async move {
                sleep(offset * position).await;
                Region::new(world, first).run_job().await.unwrap().unwrap();
            });
            join_all(jobs).await;
            let World { outdated, drained, .. } = world.take();
            assert!(outdated.is_empty() && drained.is_empty(), "{offset:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn update_keeps_its_node_in_service_while_a_restart_may_be_unsafe() {
    for world in [
        World { lost: [201].into(), ..World::with_new_template() },
        // The region was lost just after the Job had drained its node.
        World { lost: [201].into(), drained: [101].into(), ..World::with_new_template() },
        World { rejects_token: true, ..World::with_new_template() },
    ] {
        let world = RefCell::new(world);
        assert!(Region::new(&world, 101).run_job().await.is_none());
        let World { outdated, drained, .. } = world.take();
        assert!(outdated.contains(&101) && drained.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn rollback_ends_only_the_drain_of_its_own_release() {
    let world = RefCell::new(World { drained: [1, 101].into(), ..World::default() });
    Region::new(&world, 101).run_job().await.unwrap().unwrap();
    assert_eq!(world.take().drained, BTreeSet::from([1]));
}
