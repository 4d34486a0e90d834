//! Runs the `helm test` pod. Its init containers send a message through each node, and its main
//! container receives them.

use anyhow::{Context as _, Result, ensure};

use super::{
    PodCluster, RELEASE_NAME,
    manifest::{self, PodSpec},
};

impl PodCluster {
    /// Runs the chart's test, like `helm test`.
    ///
    /// # Errors
    /// Returns an error if a command fails or a message does not arrive.
    pub async fn helm_test(&mut self) -> Result<()> {
        let spec = self.test_pod_spec()?;
        if self.has_control_plane() {
            return self.helm(&["test", RELEASE_NAME], String::new()).await;
        }
        self.run_test_pod(&spec, &self.network.next_uid()).await
    }

    /// Runs only the first part of the Helm chart's test, which sends a message through each node.
    /// Returns the test pod's UID, which [`Self::helm_test_receive`] needs.
    ///
    /// # Errors
    /// Returns an error if a command fails.
    pub async fn helm_test_send(&mut self) -> Result<String> {
        let (spec, uid) = (self.test_pod_spec()?, self.network.next_uid());
        self.run_containers(&spec, &spec.init_containers, &uid).await?;
        Ok(uid)
    }

    /// Runs only the second part of the Helm chart's test. It receives the messages that the test
    /// pod with this UID sent earlier.
    ///
    /// # Errors
    /// Returns an error if a message does not arrive exactly once.
    pub async fn helm_test_receive(&mut self, uid: &str) -> Result<()> {
        self.verify_received(&self.test_pod_spec()?, uid).await
    }

    pub(super) async fn run_test_pod(&mut self, spec: &PodSpec, uid: &str) -> Result<()> {
        self.run_containers(spec, &spec.init_containers, uid).await?;
        self.verify_received(spec, uid).await
    }

    fn test_pod_spec(&self) -> Result<PodSpec> {
        self.release.test_pod.clone().context("the chart has no test pod")
    }

    async fn verify_received(&mut self, spec: &PodSpec, uid: &str) -> Result<()> {
        let output = self.run_containers(spec, &spec.containers, uid).await?;
        for ordinal in self.release.ordinals() {
            let count = output.matches(&format!("through node {ordinal}")).count();
            ensure!(
                count == 1,
                "the message sent through node {ordinal} arrived {count} times, expected once: \
                 {output}"
            );
        }
        Ok(())
    }

    /// Runs containers to completion, one after another, and returns their combined output.
    async fn run_containers(
        &mut self,
        spec: &PodSpec,
        containers: &[manifest::Container],
        uid: &str,
    ) -> Result<String> {
        let (netns, _) = self.network.attach(uid)?;
        let mut output = String::new();
        for container in containers {
            output += &self
                .prepare_container(spec, container, &netns, (None, uid))?
                .run_to_completion()
                .await?;
        }
        self.network.detach(&netns, uid)?;
        Ok(output)
    }
}
