//! Finds the topic root to which a gateway listens.
//!
//! A radio subscribes and publishes under the same root. A broker's subscription, such as `msh/#`,
//! says nothing about the radios behind it, so only the gateway's own packets reveal the root. The
//! relay never guesses a root, because a broker also acknowledges a packet that no radio receives.

use heliograph_mesh_wire::PKI_CHANNEL;

use crate::mqtt::TopicFilters;

/// The evidence about one gateway's topic root.
#[derive(Default)]
pub(super) struct TopicRoot {
    /// The subscriptions of the connection.
    pub(super) filters: TopicFilters,
    /// The root of the gateway's last packet on this connection.
    pub(super) published: Option<Box<str>>,
    /// The root that the gateway had on its previous connection.
    pub(super) remembered: Option<String>,
    /// Whether the subscriptions are those of a broker, instead of the gateway's own.
    pub(super) is_broker: bool,
}

impl TopicRoot {
    /// Returns the subscriptions with the gateway's root, if that is known.
    pub(super) fn resolve(&self) -> TopicFilters {
        if let Some(root) = &self.published {
            return self.filters.with_root(Some(root));
        }
        let remembered = self.filters.with_root(self.remembered.as_deref());
        match self.filters.subscribed_root() {
            Some(root) if !self.is_broker && !remembered.accepts_encrypted(PKI_CHANNEL) => {
                self.filters.with_root(Some(root))
            }
            _ => remembered,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mqtt::SubscriptionOptions;

    #[test]
    fn root_comes_from_subscription_only_if_radio_subscribed_itself() {
        let (old, new) = (Some("msh/US"), Some("msh/EU_868"));
        for (filter, is_broker, remembered, published, expected) in [
            ("msh/EU_868/2/e/#", false, None, None, new),
            ("msh/EU_868/2/e/#", false, old, None, new),
            ("msh/+/2/e/#", false, None, None, None),
            ("msh/#", false, None, None, None),
            ("msh/EU_868/2/e/#", true, None, None, None),
            ("msh/EU_868/2/e/#", true, old, None, old),
            ("msh/#", true, old, None, old),
            ("msh/#", true, old, new, new),
            ("msh/US/2/e/#", false, old, new, new),
        ] {
            let mut root = TopicRoot {
                published: published.map(Into::into),
                remembered: remembered.map(Into::into),
                is_broker,
                ..TopicRoot::default()
            };
            let options = SubscriptionOptions { requires_ack: true, echo: true };
            root.filters.add(filter, options).unwrap();
            assert_eq!(root.resolve().root(), expected, "{filter} {is_broker} {remembered:?}");
        }
    }
}
