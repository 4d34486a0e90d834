//! The pod of `helm test`: its first containers send through each node, and its last one receives.

use anyhow::{Context as _, Result, ensure};

use super::{
    Pods, RELEASE,
    manifest::{self, PodSpec},
};

impl Pods {
    /// `helm test`.
    ///
    /// # Errors
    /// When a command fails, or a message does not arrive.
    pub async fn test(&mut self) -> Result<()> {
        let spec = self.test_pod()?;
        if self.has_control_plane() {
            return self.helm(&["test", RELEASE], String::new()).await;
        }
        self.run_test(&spec, &self.network.next_uid()).await
    }

    /// The half of the test that sends; answers what [`Self::test_receive`] needs.
    ///
    /// # Errors
    /// When a command fails.
    pub async fn test_send(&mut self) -> Result<String> {
        let (spec, uid) = (self.test_pod()?, self.network.next_uid());
        self.complete(&spec, &spec.init_containers, &uid).await?;
        Ok(uid)
    }

    /// The other half, whatever happened between them.
    ///
    /// # Errors
    /// When a message does not arrive.
    pub async fn test_receive(&mut self, uid: &str) -> Result<()> {
        self.receive(&self.test_pod()?, uid).await
    }

    pub(super) async fn run_test(&mut self, spec: &PodSpec, uid: &str) -> Result<()> {
        self.complete(spec, &spec.init_containers, uid).await?;
        self.receive(spec, uid).await
    }

    fn test_pod(&self) -> Result<PodSpec> {
        self.release.test.clone().context("the chart has no test")
    }

    async fn receive(&mut self, spec: &PodSpec, uid: &str) -> Result<()> {
        let said = self.complete(spec, &spec.containers, uid).await?;
        for number in self.release.numbers() {
            let times = said.matches(&format!("through node {number}")).count();
            ensure!(times == 1, "what went through node {number} arrived {times} times: {said}");
        }
        Ok(())
    }

    /// Runs containers to their ends, one after the other; answers what they print.
    async fn complete(
        &mut self,
        spec: &PodSpec,
        containers: &[manifest::Container],
        uid: &str,
    ) -> Result<String> {
        let (space, _) = self.network.attach(uid)?;
        let mut said = String::new();
        for container in containers {
            said += &self.container(spec, container, &space, (None, uid))?.complete().await?;
        }
        self.network.detach(&space, uid)?;
        Ok(said)
    }
}
