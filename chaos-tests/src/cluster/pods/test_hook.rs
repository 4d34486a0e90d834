//! The pod of `helm test`: its first containers send through each node, and its last one receives.

use anyhow::{Context as _, Result, ensure};

use super::{
    PodCluster, RELEASE_NAME,
    manifest::{self, PodSpec},
};

impl PodCluster {
    /// `helm test`.
    ///
    /// # Errors
    /// When a command fails, or a message does not arrive.
    pub async fn helm_test(&mut self) -> Result<()> {
        let spec = self.test_pod_spec()?;
        if self.has_control_plane() {
            return self.helm(&["test", RELEASE_NAME], String::new()).await;
        }
        self.run_test_pod(&spec, &self.network.next_uid()).await
    }

    /// The half of the test that sends; answers what [`Self::helm_test_receive`] needs.
    ///
    /// # Errors
    /// When a command fails.
    pub async fn helm_test_send(&mut self) -> Result<String> {
        let (spec, uid) = (self.test_pod_spec()?, self.network.next_uid());
        self.run_containers(&spec, &spec.init_containers, &uid).await?;
        Ok(uid)
    }

    /// The other half, whatever happened between them.
    ///
    /// # Errors
    /// When a message does not arrive.
    pub async fn helm_test_receive(&mut self, uid: &str) -> Result<()> {
        self.verify_received(&self.test_pod_spec()?, uid).await
    }

    pub(super) async fn run_test_pod(&mut self, spec: &PodSpec, uid: &str) -> Result<()> {
        self.run_containers(spec, &spec.init_containers, uid).await?;
        self.verify_received(spec, uid).await
    }

    fn test_pod_spec(&self) -> Result<PodSpec> {
        self.release.test_pod.clone().context("the chart has no test")
    }

    async fn verify_received(&mut self, spec: &PodSpec, uid: &str) -> Result<()> {
        let output = self.run_containers(spec, &spec.containers, uid).await?;
        for ordinal in self.release.ordinals() {
            let count = output.matches(&format!("through node {ordinal}")).count();
            ensure!(count == 1, "what went through node {ordinal} arrived {count} times: {output}");
        }
        Ok(())
    }

    /// Runs containers to their ends, one after the other; answers what they print.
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
