//! What can be set of a simulated radio.

use std::time::Duration;

use heliograph_mesh_wire::Channel;

/// The most radios in one simulated mesh.
const MAX_NODES: usize = 50;
/// The longest name: radios have four bytes more for all that they tell of themselves.
const MAX_NAME_BYTES: usize = 36;

/// A simulated radio, and the mesh around it.
#[derive(Clone, Debug)]
pub struct RadioSimConfig {
    /// What it is called.
    pub name: String,
    /// How many radios there are; the first is the gateway.
    pub nodes: usize,
    /// The channel that all share. Its key opens acknowledgements and names.
    pub channel: Channel,
    /// What stands before its topics.
    pub root_topic: String,
    /// Its user name. Where there is a password alone, its id.
    pub username: String,
    /// Its password; 31 bytes at most.
    pub password: String,
    /// How long it waits after its connection is lost and nobody else takes it.
    pub reconnect_delay: Duration,
    /// Whether an application at its cable speaks with the server for it.
    pub proxy_enabled: bool,
    /// Whether they drop what came over MQTT, as new ones in Europe do until somebody changes that.
    pub ignores_mqtt: bool,
}

impl Default for RadioSimConfig {
    fn default() -> Self {
        Self {
            name: "Radio".into(),
            nodes: 1,
            channel: Channel::new("LongFast", &[1]).expect("the key is short"),
            root_topic: "msh/EU_868".into(),
            username: String::new(),
            password: String::new(),
            reconnect_delay: Duration::from_secs(30),
            proxy_enabled: false,
            ignores_mqtt: false,
        }
    }
}

/// A setting that no radio takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RadioSimConfigError {
    /// The name.
    #[error("a radio's name has 1 to {MAX_NAME_BYTES} bytes")]
    Name,
    /// The number of radios.
    #[error("there are 1 to {MAX_NODES} radios")]
    Nodes,
    /// The login.
    #[error("radios take a user name of 63 bytes and a password of 31 at most")]
    Credentials,
    /// What stands before topics.
    #[error("a radio's root topic has 31 bytes at most")]
    RootTopic,
}

impl RadioSimConfig {
    pub(crate) fn validate(&self) -> Result<(), RadioSimConfigError> {
        if self.name.is_empty() || self.name.len() > MAX_NAME_BYTES {
            return Err(RadioSimConfigError::Name);
        }
        if self.nodes == 0 || self.nodes > MAX_NODES {
            return Err(RadioSimConfigError::Nodes);
        }
        if self.username.len() > 63 || self.password.len() > 31 {
            return Err(RadioSimConfigError::Credentials);
        }
        if self.root_topic.len() > 31 {
            return Err(RadioSimConfigError::RootTopic);
        }
        Ok(())
    }
}
