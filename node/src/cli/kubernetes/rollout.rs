//! The steps that bring the pods, the cluster and the volumes to the state of the chart's values.
//!
//! A Job always follows the plan that is on the StatefulSet now, even if it was created for an
//! older plan. Two Jobs that run at once therefore work toward the same state.
//!
//! **Invariant:** the number of pods is lowered only after the cluster has removed the nodes that
//! the current plan does not want. The only exception is a quorum recovery, which stops all pods
//! of a cluster that is unavailable.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use http::Method;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{
    api::Namespace,
    plan::{self, Plan, StatefulSet, parse_quantity},
};
use crate::cli::{
    cluster::desired_document,
    console::{outln, plural},
};

/// Interval between reads of the StatefulSet. It is short compared with the start of a pod.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Number of checks in which the cluster must be unavailable before a quorum recovery stops it. They
/// take at least 30 s, which is longer than an election or the restart of a pod.
const AVAILABILITY_CHECKS: usize = 15;
/// The label of the chart's Jobs that names their StatefulSet.
const OWNER_LABEL: &str = "heliograph/statefulset";
/// The label of the chart's Jobs that holds [`Plan::revision`].
const REVISION_LABEL: &str = "heliograph/revision";

/// A request to the Heliograph cluster. Each is idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClusterStep {
    /// Creates the cluster, unless it exists.
    Init,
    /// Applies the desired state, and waits until all unwanted nodes are removed.
    RemoveNodes,
    /// Applies the desired state, and waits until the cluster has reached it.
    Converge,
}

/// The Heliograph cluster that runs in the pods.
pub(super) trait Cluster {
    /// Returns when `step` is complete. Dropping the future stops waiting.
    async fn run(&self, step: ClusterStep, plan: &Plan) -> anyhow::Result<()>;

    /// Returns `true` if any node reports that every group has a leader.
    async fn is_available(&self, plan: &Plan) -> anyhow::Result<bool>;
}

/// One run of the chart's Job.
pub(super) struct Rollout<'a, N, C> {
    pub(super) namespace: &'a N,
    pub(super) cluster: &'a C,
    /// The name of the StatefulSet.
    pub(super) name: &'a str,
    /// The revision for which this Job was created.
    pub(super) revision: &'a str,
}

impl<N: Namespace, C: Cluster> Rollout<'_, N, C> {
    /// Carries out the current plan, and starts again whenever the plan changes.
    pub(super) async fn run(&self) -> anyhow::Result<()> {
        loop {
            self.delete_outdated_jobs(|revision| revision != self.revision).await?;
            let plan = self.read().await?.plan;
            let result = tokio::select! {
                biased; // Do not continue with a plan that is known to be outdated.
                changed = self.wait_for_new_plan(&plan) => changed,
                result = self.carry_out(&plan) => result,
            };
            if self.read().await?.plan == plan {
                result?;
                return self.delete_outdated_jobs(|revision| revision == self.revision).await;
            }
            outln!("the values have changed, starting again");
        }
    }

    async fn carry_out(&self, plan: &Plan) -> anyhow::Result<()> {
        if plan.pods == 0 {
            self.check_recovery_is_needed(plan).await?;
            self.scale(plan, |_| 0).await?;
            while self.read().await?.existing_pods != Some(0) {
                sleep(POLL_INTERVAL).await;
            }
            outln!("done: all nodes are stopped");
            return Ok(());
        }
        // A full disk could block the other steps, so start with the volumes. A volume that cannot
        // grow must not block those steps either. It fails the Job at the end.
        if let Err(error) = self.grow_volumes(plan).await {
            outln!("warning: {error:#}");
        }
        // `Init` waits only for the listed nodes. Any other pod may hold the only copy of the
        // cluster's data, even if it is not running.
        let pods = self.scale(plan, |current| current.max(plan.pods)).await?;
        let nodes = desired_document::parse(&plan.desired_state)?.nodes.unwrap_or_default();
        if nodes.into_iter().map(u64::from).eq(1..=pods) {
            self.cluster.run(ClusterStep::Init, plan).await?;
        } else {
            outln!("expecting an existing cluster, because the values remove nodes");
        }
        self.cluster.run(ClusterStep::RemoveNodes, plan).await?;
        self.scale(plan, |_| plan.pods).await?;
        self.cluster.run(ClusterStep::Converge, plan).await?;
        self.grow_volumes(plan).await
    }

    /// Fails if the values come from an earlier quorum recovery, for example after a rollback.
    async fn check_recovery_is_needed(&self, plan: &Plan) -> anyhow::Result<()> {
        for _ in 0..AVAILABILITY_CHECKS {
            if self.read().await?.replicas == 0 {
                break;
            }
            ensure!(
                !plan.confirms_recovery,
                "no node was stopped, because nodes have run since the plan in \
                 quorumRecovery.confirmPlan was printed: remove quorumRecovery from the values"
            );
            outln!("checking that the cluster is unavailable");
            ensure!(
                !self.cluster.is_available(plan).await?,
                "no node was stopped, because every group has a quorum: remove quorumRecovery \
                 from the values"
            );
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn read(&self) -> anyhow::Result<StatefulSet> {
        StatefulSet::parse(&get_stateful_set(self.namespace, self.name).await?)
    }

    async fn wait_for_new_plan(&self, plan: &Plan) -> anyhow::Result<()> {
        loop {
            sleep(POLL_INTERVAL).await;
            if self.read().await?.plan != *plan {
                return Ok(());
            }
        }
    }

    /// Sets the number of pods to `target` of the current number, and returns the new number. Fails
    /// if `plan` is no longer the current plan.
    async fn scale(&self, plan: &Plan, target: impl Fn(u64) -> u64) -> anyhow::Result<u64> {
        let resource = format!("statefulsets/{}/scale", self.name);
        loop {
            let current = self.read().await?;
            ensure!(current.plan == *plan, "the values changed while the Job was running");
            let replicas = target(current.replicas);
            if replicas == current.replicas {
                return Ok(replicas);
            }
            // The resource version makes the request fail if a new plan has arrived meanwhile.
            let patch = json!({
                "metadata": { "resourceVersion": current.resource_version },
                "spec": { "replicas": replicas },
            });
            if self.namespace.call(Method::PATCH, &resource, Some(patch)).await?.is_some() {
                outln!("scaled from {} to {}", current.replicas, plural(replicas, "pod"));
                return Ok(replicas);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Requests the planned size for each volume that is smaller.
    async fn grow_volumes(&self, plan: &Plan) -> anyhow::Result<()> {
        let size = &plan.volume_size;
        for node in 1..=plan.pods {
            let name = format!("data-{}-{node}", self.name);
            let resource = format!("persistentvolumeclaims/{name}");
            let claim = self.namespace.call(Method::GET, &resource, None).await?;
            // Kubernetes can expand only a claim that already has its volume.
            let Some(claim) = claim.filter(|claim| claim["status"]["phase"] == "Bound") else {
                continue;
            };
            let current = claim["spec"]["resources"]["requests"]["storage"].as_str();
            let current = current.with_context(|| format!("the claim {name} has no size"))?;
            if parse_quantity(current)? >= parse_quantity(size)? {
                continue;
            }
            let patch = json!({ "spec": { "resources": { "requests": { "storage": size } } } });
            self.namespace.call(Method::PATCH, &resource, Some(patch)).await.with_context(
                || {
                    format!(
                        "cannot expand {name} to {size}: set allowVolumeExpansion in its storage \
                     class, or set persistence.size back to {current}"
                    )
                },
            )?;
            outln!("requested the expansion of {name} from {current} to {size}");
        }
        Ok(())
    }

    /// Deletes the Jobs of earlier plans for whose revision `is_selected` returns `true`.
    ///
    /// `kubectl apply` keeps old Jobs, and does not run a Job again that exists. A return to
    /// earlier values would then have no effect.
    async fn delete_outdated_jobs(&self, is_selected: impl Fn(&str) -> bool) -> anyhow::Result<()> {
        // List the Jobs before reading the plan. A new plan is applied before its Job, so no listed
        // Job is newer than the plan.
        let list = format!("jobs?labelSelector={OWNER_LABEL}%3D{}", self.name);
        let jobs = self.namespace.call(Method::GET, &list, None).await?.unwrap_or_default();
        let current = self.read().await?.plan.revision;
        for job in jobs["items"].as_array().into_iter().flatten() {
            let metadata = &job["metadata"];
            let name = metadata["name"].as_str().unwrap_or_default();
            let revision = metadata["labels"][REVISION_LABEL].as_str().unwrap_or_default();
            if revision == current || !is_selected(revision) {
                continue;
            }
            let (resource, uid) = (format!("jobs/{name}"), &metadata["uid"]);
            let options =
                json!({ "propagationPolicy": "Background", "preconditions": { "uid": uid } });
            // A tool that prunes old objects may have deleted the Role that permits this request.
            // That tool also deletes the Job.
            if let Err(error) = self.namespace.call(Method::DELETE, &resource, Some(options)).await
            {
                outln!("warning: {error:#}");
            }
        }
        Ok(())
    }
}

/// Fails if the StatefulSet `name` has more than `replicas` pods.
pub(super) async fn check_rollback(
    namespace: &impl Namespace,
    name: &str,
    replicas: u64,
) -> anyhow::Result<()> {
    let current = plan::replicas(&get_stateful_set(namespace, name).await?)?;
    ensure!(
        current <= replicas,
        "the rollback would go from {current} to {} without decommissioning any node: unlock the \
         release with `helm rollback` to the revision that `helm history` lists as deployed, and \
         then run `helm upgrade` with the earlier values",
        plural(replicas, "pod")
    );
    Ok(())
}

async fn get_stateful_set(namespace: &impl Namespace, name: &str) -> anyhow::Result<Value> {
    let object = namespace.call(Method::GET, &format!("statefulsets/{name}"), None).await?;
    object.with_context(|| format!("the StatefulSet {name} does not exist"))
}
