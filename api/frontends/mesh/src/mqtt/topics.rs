//! MQTT topics and subscription filters.
//!
//! Covers Meshtastic topics (`ROOT/2/e/CHANNEL/GATEWAY`) and the plaintext topics that bridges use.

use std::sync::Arc;

use heliograph_mesh_wire::{
    NodeNum, PKI_CHANNEL,
    plaintext::{INBOUND_TOPIC, OUTBOUND_TOPIC_PREFIX, STATUS_TOPIC},
    stream::KNOWN_NODE_TOPIC_PREFIX,
};

/// Maximum number of MQTT topic filters that one gateway can subscribe to. A radio needs 8 filters
/// for its channels and 1 for encrypted direct messages.
const MAX_FILTERS: usize = 32;
/// Maximum length of an MQTT topic filter. This is enough for any radio, because the configurable
/// prefix of its topics has at most 31 bytes.
const MAX_FILTER_BYTES: usize = 128;
/// The part of an envelope topic between the root and the channel name.
const ENVELOPE_INFIX: &str = "/2/e/";
/// Substrings that identify MQTT topics whose messages the relay ignores. Radios use these topics
/// for data that the relay does not need, such as their online status. Only older firmware uses
/// them.
const IGNORED_INFIXES: [&str; 2] = ["/2/stat/", "/2/c/"];
const JSON_INFIX: &str = "/2/json/";
const MAP_SUFFIX: &str = "/2/map/";
/// Topic root of radios with factory settings and no region.
const DEFAULT_ROOT: &str = "msh";

/// Allowed values for the first level of an MQTT topic filter, which is the part before the first
/// `/`. A filter that starts with another value is accepted only if it contains `VERSION_INFIX`.
const ALLOWED_FIRST_LEVELS: [&str; 5] = ["#", "+", DEFAULT_ROOT, "mesh", "kosmo"];
/// The protocol version in an MQTT topic. Every Meshtastic topic contains this string after its
/// configurable prefix.
const VERSION_INFIX: &str = "/2/";

/// The kind of message that a gateway publishes, as determined from the MQTT topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Topic {
    /// The topic for mesh packets that a gateway received. Holds the gateway's node number, which
    /// is part of the topic.
    Envelope(NodeNum),
    /// A Meshtastic map report.
    Map,
    /// The topic for plaintext messages that a radio sent to the gateway itself.
    Text,
    /// A delivery report for a plaintext message that the gateway sent.
    TextStatus,
    /// An entry from the node database of the gateway with this node number.
    KnownNode(NodeNum),
    /// A copy of a packet in the firmware's JSON format.
    FirmwareJson,
    /// A valid Meshtastic topic whose messages the relay does not need. Such messages are accepted
    /// and discarded.
    Ignored,
}

impl Topic {
    /// Parses a topic. Returns `None` if no radio or bridge publishes to it.
    pub(super) fn parse(topic: &str) -> Option<Self> {
        if let Some((_, rest)) = topic.split_once(ENVELOPE_INFIX) {
            let (channel, gateway) = rest.rsplit_once('/')?;
            return gateway.parse().ok().filter(|_| !channel.is_empty()).map(Self::Envelope);
        }
        if let Some(gateway) = topic.strip_prefix(KNOWN_NODE_TOPIC_PREFIX) {
            return gateway.parse().ok().map(Self::KnownNode);
        }
        match topic {
            INBOUND_TOPIC => return Some(Self::Text),
            STATUS_TOPIC => return Some(Self::TextStatus),
            _ if topic.ends_with(MAP_SUFFIX) => return Some(Self::Map),
            _ if topic.contains(JSON_INFIX) => return Some(Self::FirmwareJson),
            _ => {}
        }
        IGNORED_INFIXES.iter().any(|other| topic.contains(other)).then_some(Self::Ignored)
    }
}

/// The reason why a subscription is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubscribeError {
    /// The MQTT topic filter is malformed or too long.
    InvalidFilter,
    /// Shared subscriptions (`$share/`) are not supported.
    SharedSubscription,
    /// The MQTT topic filter cannot match any topic that Meshtastic radios or bridges use.
    NotMeshTopic,
    /// The gateway has the maximum number of filters.
    TooManyFilters,
}

/// How the server delivers the messages that match one MQTT subscription of a gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SubscriptionOptions {
    /// Whether the gateway must acknowledge messages that match this subscription (MQTT QoS 1).
    pub(crate) requires_ack: bool,
    /// Whether messages that the gateway publishes are sent back to it when they match this
    /// subscription.
    pub(crate) echo: bool,
}

/// A gateway's subscriptions. Clones share the same allocation.
#[derive(Clone, Default)]
pub(crate) struct TopicFilters(Arc<[(Box<str>, SubscriptionOptions)]>);

impl TopicFilters {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a filter, or updates its options if it already exists.
    pub(crate) fn add(
        &mut self,
        filter: &str,
        options: SubscriptionOptions,
    ) -> Result<(), SubscribeError> {
        if filter.starts_with("$share/") {
            return Err(SubscribeError::SharedSubscription);
        }
        if filter.len() > MAX_FILTER_BYTES || !is_valid_filter(filter) {
            return Err(SubscribeError::InvalidFilter);
        }
        let first = filter.split('/').next().unwrap_or_default();
        if !ALLOWED_FIRST_LEVELS.contains(&first) && !filter.contains(VERSION_INFIX) {
            return Err(SubscribeError::NotMeshTopic);
        }
        if let Some(index) = self.0.iter().position(|(existing, _)| **existing == *filter) {
            Arc::make_mut(&mut self.0)[index].1 = options;
            return Ok(());
        }
        if self.0.len() >= MAX_FILTERS {
            return Err(SubscribeError::TooManyFilters);
        }
        self.0 = self.0.iter().cloned().chain([(filter.into(), options)]).collect();
        Ok(())
    }

    /// Returns `true` if the gateway subscribes to the topics of outgoing plaintext messages for
    /// all target radios. The subscription must name these topics explicitly. A general wildcard
    /// filter such as `#` is not enough.
    pub(crate) fn accepts_text(&self) -> bool {
        let wildcard = format!("{OUTBOUND_TOPIC_PREFIX}+");
        self.0.iter().any(|(filter, _)| {
            filter.starts_with(OUTBOUND_TOPIC_PREFIX) && matches(filter, &wildcard)
        })
    }

    /// Returns `true` if the gateway's subscriptions let it transmit encrypted messages. The
    /// gateway needs two topics. One carries the encrypted messages. The other is the topic of
    /// `channel`, which carries the senders' public keys and the acknowledgments.
    pub(crate) fn accepts_encrypted(&self, channel: &str) -> bool {
        // The gateway must accept packets from every sender. To check this, use a test topic with
        // `+` in place of the sender's id. Only a filter with a wildcard for the sender matches
        // that topic.
        let accepts =
            |channel| self.resolve_topic(&format!("{ENVELOPE_INFIX}{channel}/+")).is_some();
        accepts(PKI_CHANNEL) && accepts(channel)
    }

    /// Returns the prefix of the gateway's MQTT topics, such as `msh/EU_868`. The prefix is taken
    /// from the gateway's subscriptions. Returns `None` if no subscription contains one.
    pub(crate) fn root(&self) -> Option<&str> {
        self.0.iter().find_map(|(filter, _)| Some(filter.split_once(ENVELOPE_INFIX)?.0))
    }

    /// Returns the channel names that the filters spell out, in the order of subscription.
    pub(crate) fn channel_names(&self) -> impl Iterator<Item = &str> {
        let names = self.0.iter().filter_map(|(filter, _)| {
            Some(filter.split_once(ENVELOPE_INFIX)?.1.rsplit_once('/')?.0)
        });
        names.filter(|name| !name.contains('+'))
    }

    /// Removes a filter. Returns `true` if it existed.
    pub(super) fn remove(&mut self, filter: &str) -> bool {
        let before = self.0.len();
        self.0 = self.0.iter().filter(|(existing, _)| **existing != *filter).cloned().collect();
        self.0.len() < before
    }

    /// Merges the options of all filters that match `topic`. An option is set if any filter sets
    /// it.
    pub(super) fn options_for(&self, topic: &str) -> Option<SubscriptionOptions> {
        let matching = self.0.iter().filter(|(filter, _)| matches(filter, topic));
        matching.map(|(_, options)| *options).reduce(|merged, other| SubscriptionOptions {
            requires_ack: merged.requires_ack || other.requires_ack,
            echo: merged.echo || other.echo,
        })
    }

    /// Returns the MQTT topic on which to send a message to this gateway, and the options of the
    /// matching subscription. Returns `None` if no subscription matches.
    ///
    /// The result is `topic` with its prefix replaced by the prefix that the gateway subscribed to.
    /// This is needed because the Meshtastic phone app checks the prefix.
    pub(super) fn resolve_topic(&self, topic: &str) -> Option<(String, SubscriptionOptions)> {
        if topic.starts_with(OUTBOUND_TOPIC_PREFIX) {
            return self.options_for(topic).map(|options| (topic.to_owned(), options));
        }
        let (_, rest) = topic.split_once(ENVELOPE_INFIX)?;
        let declared_roots =
            self.0.iter().filter_map(|(filter, _)| Some(filter.split_once(ENVELOPE_INFIX)?.0));
        let mut roots =
            declared_roots.filter(|root| !root.contains(['+', '#'])).chain([DEFAULT_ROOT]);
        roots.find_map(|root| {
            let resolved = format!("{root}{ENVELOPE_INFIX}{rest}");
            self.options_for(&resolved).map(|options| (resolved, options))
        })
    }
}

/// Returns `true` if a published topic contains `+` or `#` anywhere but in a channel's name.
///
/// MQTT forbids these characters in topics. However, stock firmware copies a channel name such as
/// `#hiking` into its topics, and a gateway with such a channel must stay connected.
pub(super) fn has_wildcard_outside_channel(topic: &str) -> bool {
    let around_channel = [ENVELOPE_INFIX, "/2/json/"].iter().find_map(|infix| {
        let (root, rest) = topic.split_once(infix)?;
        Some([root, rest.rsplit_once('/')?.1])
    });
    around_channel.unwrap_or([topic, ""]).iter().any(|part| part.contains(['+', '#']))
}

/// Returns `true` if `+` and `#` appear only as whole levels, and `#` only as the last level.
fn is_valid_filter(filter: &str) -> bool {
    let mut levels = filter.split('/').peekable();
    let mut is_valid = !filter.is_empty() && !filter.contains('\0');
    while let Some(level) = levels.next() {
        is_valid &= match level {
            "+" => true,
            "#" => levels.peek().is_none(),
            _ => !level.contains(['+', '#']),
        };
    }
    is_valid
}

fn matches(filter: &str, topic: &str) -> bool {
    // In MQTT, a leading wildcard does not match topics that start with `$`.
    if topic.starts_with('$') && filter.starts_with(['+', '#']) {
        return false;
    }
    let mut topic = topic.split('/');
    for level in filter.split('/') {
        match (level, topic.next()) {
            // The wildcard `#` matches even if the topic has no more levels. For example, `a/#`
            // matches `a`.
            ("#", _) => return true,
            ("+", Some(_)) => {}
            (level, Some(other)) if level == other => {}
            _ => return false,
        }
    }
    topic.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPTIONS: SubscriptionOptions = SubscriptionOptions { requires_ack: true, echo: true };

    #[test]
    fn only_meshtastic_and_bridge_topics_parse() {
        let gateway = Some(Topic::Envelope(NodeNum(0x658e_a130)));
        assert_eq!(Topic::parse("msh/EU_868/2/e/LongFast/!658ea130"), gateway);
        assert_eq!(Topic::parse("my/own/root/2/e/PKI/!658EA130"), gateway);
        assert_eq!(
            Topic::parse("msh/2/e/a/b/!658ea130"),
            gateway,
            "a channel name may contain a slash"
        );
        assert_eq!(Topic::parse("msh/EU_868/2/map/"), Some(Topic::Map));
        assert_eq!(Topic::parse("kosmo/mesh/inbound"), Some(Topic::Text));
        assert_eq!(Topic::parse("kosmo/mesh/status"), Some(Topic::TextStatus));
        assert_eq!(Topic::parse("msh/2/json/mqtt/!658ea130"), Some(Topic::FirmwareJson));
        assert_eq!(Topic::parse("msh/2/stat/!658ea130"), Some(Topic::Ignored));
        for invalid in [
            "",
            "/will",
            "msh/2/e/!658ea130",
            "msh/2/e//!658ea130",
            "msh/2/e/LongFast/658ea130",
            "home/temperature",
        ] {
            assert_eq!(Topic::parse(invalid), None, "{invalid}");
        }
    }

    /// MQTT 3.1.1 and 5: 4.7.2-1, 4.7.3-4.
    #[test]
    fn filter_matching_follows_mqtt_spec() {
        for (filter, topic, expected) in [
            ("msh/2/e/LongFast/+", "msh/2/e/LongFast/!658ea130", true),
            ("msh/2/e/LongFast/+", "msh/2/e/LongFast", false),
            ("msh/2/e/LongFast/+", "msh/2/e/LongFast/a/b", false),
            ("msh/2/e/LongFast/+", "msh/2/e/longfast/a", false),
            ("msh/#", "msh", true),
            ("msh/#", "msh/a/b", true),
            ("#", "msh/a", true),
            ("#", "$SYS/a", false),
            ("+/a", "/a", true),
            ("a", "a/", false),
        ] {
            assert_eq!(matches(filter, topic), expected, "{filter} {topic}");
        }
    }

    #[test]
    fn invalid_shared_and_excess_filters_are_rejected() {
        let mut filters = TopicFilters::default();
        for invalid in ["", "a/#/b", "a+", "a/b#", "a\0", &"a".repeat(MAX_FILTER_BYTES + 1)] {
            assert_eq!(
                filters.add(invalid, OPTIONS),
                Err(SubscribeError::InvalidFilter),
                "{invalid}"
            );
        }
        assert_eq!(
            filters.add("$share/us/msh/#", OPTIONS),
            Err(SubscribeError::SharedSubscription)
        );
        assert!(filters.is_empty());
        for number in 0..MAX_FILTERS {
            assert_eq!(filters.add(&format!("msh/{number}"), OPTIONS), Ok(()));
        }
        assert_eq!(filters.add("msh/more", OPTIONS), Err(SubscribeError::TooManyFilters));
        assert_eq!(
            filters.add("msh/7", OPTIONS),
            Ok(()),
            "an existing filter should not count against the limit"
        );
        assert!(filters.remove("msh/7") && !filters.remove("msh/7"));
    }

    #[test]
    fn only_mesh_topic_filters_are_accepted() {
        let mut filters = TopicFilters::default();
        for filter in [
            "msh/EU_868/2/e/LongFast/+",
            "msh/EU_868/2/json/mqtt/+",
            "my/own/root/2/e/#",
            "hikers/2/c/#",
            "+/2/e/+/+",
            "msh/#",
            "#",
            "mesh/outbound/+",
            "kosmo/mesh/status",
        ] {
            assert_eq!(filters.add(filter, OPTIONS), Ok(()), "{filter}");
        }
        for filter in ["home/#", "home/temperature", "$SYS/#", "/will"] {
            assert_eq!(filters.add(filter, OPTIONS), Err(SubscribeError::NotMeshTopic), "{filter}");
        }
    }

    #[test]
    fn downlink_topic_uses_subscribed_root() {
        let resolve = |filter: &str, topic: &str| {
            let mut filters = TopicFilters::default();
            filters.add(filter, OPTIONS).unwrap();
            filters.resolve_topic(topic).map(|(resolve, _)| resolve)
        };
        let topic = "/2/e/PKI/!580e288e";
        assert_eq!(resolve("msh/EU_868/2/e/PKI/+", topic).unwrap(), "msh/EU_868/2/e/PKI/!580e288e");
        assert_eq!(resolve("#", topic).unwrap(), "msh/2/e/PKI/!580e288e");
        assert_eq!(resolve("+/2/e/+/+", topic).unwrap(), "msh/2/e/PKI/!580e288e");
        assert_eq!(resolve("msh/EU_868/2/e/LongFast/+", topic), None);
        let topic = "mesh/outbound/!580e288e";
        assert_eq!(resolve("mesh/outbound/+", topic).unwrap(), topic);
        assert_eq!(resolve("msh/EU_868/2/e/PKI/+", topic), None);
    }

    #[test]
    fn text_support_requires_explicit_outbound_wildcard() {
        for (filter, expected) in [
            ("#", false),
            ("+/outbound/+", false),
            ("mesh/outbound/!aabbccdd", false),
            ("mesh/outbound/+", true),
            ("mesh/outbound/#", true),
        ] {
            let mut filters = TopicFilters::default();
            filters.add(filter, OPTIONS).unwrap();
            assert_eq!(filters.accepts_text(), expected, "{filter}");
        }
    }
}
