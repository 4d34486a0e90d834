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
/// Maximum length of the root of a published topic. A radio's root has at most 31 bytes, and a
/// broker can add a prefix.
const MAX_ROOT_BYTES: usize = 96;

/// Allowed values for the first level of an MQTT topic filter, which is the part before the first
/// `/`. A filter that starts with another value is accepted only if it contains `VERSION_INFIX`, or
/// if it comes from a broker.
const ALLOWED_FIRST_LEVELS: [&str; 5] = ["#", "+", "msh", "mesh", "kosmo"];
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
    /// A copy of a packet in the firmware's JSON format, from the gateway with this node number.
    FirmwareJson(NodeNum),
    /// A valid Meshtastic topic whose messages the relay does not need. Such messages are accepted
    /// and discarded.
    Ignored,
}

impl Topic {
    /// Parses a topic. Returns `None` if no radio or bridge publishes to it.
    pub(super) fn parse(topic: &str) -> Option<Self> {
        if let Some((root, rest)) = topic.split_once(ENVELOPE_INFIX) {
            let (channel, gateway) = rest.rsplit_once('/')?;
            let is_valid = !channel.is_empty() && root.len() <= MAX_ROOT_BYTES;
            return gateway.parse().ok().filter(|_| is_valid).map(Self::Envelope);
        }
        if let Some(gateway) = topic.strip_prefix(KNOWN_NODE_TOPIC_PREFIX) {
            return gateway.parse().ok().map(Self::KnownNode);
        }
        match topic {
            INBOUND_TOPIC => Some(Self::Text),
            STATUS_TOPIC => Some(Self::TextStatus),
            _ if topic.ends_with(MAP_SUFFIX) => Some(Self::Map),
            _ if topic.contains(JSON_INFIX) => {
                let gateway = topic.rsplit('/').next()?.parse();
                Some(gateway.map_or(Self::Ignored, Self::FirmwareJson))
            }
            _ => IGNORED_INFIXES.iter().any(|other| topic.contains(other)).then_some(Self::Ignored),
        }
    }
}

/// Returns the root of an envelope's topic or filter, such as `msh/EU_868`.
pub(super) fn envelope_root(topic: &str) -> Option<&str> {
    Some(topic.split_once(ENVELOPE_INFIX)?.0)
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

/// The subscriptions of a connection, optionally as they apply to one gateway. Clones share the
/// same allocation.
#[derive(Clone, Default)]
pub(crate) struct TopicFilters {
    filters: Arc<[(Box<str>, SubscriptionOptions)]>,
    /// The root to which the gateway listens. Without it, no envelope can be sent.
    root: Option<Arc<str>>,
    /// Whether the client is a broker, whose filters can end above any root.
    is_broker: bool,
}

impl TopicFilters {
    /// Creates the empty subscriptions of a new connection.
    pub(super) fn new(is_broker: bool) -> Self {
        Self { is_broker, ..Self::default() }
    }

    /// Returns the subscriptions as they apply to a gateway that listens to `root`.
    pub(crate) fn with_root(&self, root: Option<&str>) -> Self {
        Self { root: root.map(Into::into), ..self.clone() }
    }

    /// Returns the subscriptions without those for plaintext messages.
    pub(crate) fn without_text(&self) -> Self {
        let kept = self.filters.iter().filter(|(it, _)| !it.starts_with(OUTBOUND_TOPIC_PREFIX));
        Self { filters: kept.cloned().collect(), ..self.clone() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.filters.is_empty()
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
        let is_mesh_topic = ALLOWED_FIRST_LEVELS.contains(&first) || filter.contains(VERSION_INFIX);
        // A broker that is not recognized at login still turns the echo off, if it uses MQTT 5.
        if !is_mesh_topic && !self.is_broker && options.echo {
            return Err(SubscribeError::NotMeshTopic);
        }
        if let Some(index) = self.filters.iter().position(|(existing, _)| **existing == *filter) {
            Arc::make_mut(&mut self.filters)[index].1 = options;
            return Ok(());
        }
        if self.filters.len() >= MAX_FILTERS {
            return Err(SubscribeError::TooManyFilters);
        }
        self.filters = self.filters.iter().cloned().chain([(filter.into(), options)]).collect();
        Ok(())
    }

    /// Returns `true` if the gateway subscribes to the topics of outgoing plaintext messages for
    /// all target radios. The subscription must name these topics explicitly. A general wildcard
    /// filter such as `#` is not enough.
    pub(crate) fn accepts_text(&self) -> bool {
        let wildcard = format!("{OUTBOUND_TOPIC_PREFIX}+");
        self.filters.iter().any(|(filter, _)| {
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
        let accepts = |channel| {
            let topic = self.root().map(|root| format!("{root}{ENVELOPE_INFIX}{channel}/+"));
            topic.is_some_and(|topic| self.options_for(&topic).is_some())
        };
        accepts(PKI_CHANNEL) && accepts(channel)
    }

    /// Returns the root to which the gateway listens, such as `msh/EU_868`, if it is known.
    pub(crate) fn root(&self) -> Option<&str> {
        self.root.as_deref()
    }

    /// Returns the first root that a filter spells out.
    pub(crate) fn subscribed_root(&self) -> Option<&str> {
        let mut roots = self.filters.iter().filter_map(|(filter, _)| envelope_root(filter));
        roots.find(|root| !root.contains('+') && root.len() <= MAX_ROOT_BYTES)
    }

    /// Returns the channel names that the filters spell out, in the order of subscription.
    pub(crate) fn channel_names(&self) -> impl Iterator<Item = &str> {
        let names = self.filters.iter().filter_map(|(filter, _)| {
            Some(filter.split_once(ENVELOPE_INFIX)?.1.rsplit_once('/')?.0)
        });
        names.filter(|name| !name.contains('+'))
    }

    /// Removes a filter. Returns `true` if it existed.
    pub(super) fn remove(&mut self, filter: &str) -> bool {
        let before = self.filters.len();
        self.filters =
            self.filters.iter().filter(|(existing, _)| **existing != *filter).cloned().collect();
        self.filters.len() < before
    }

    /// Merges the options of all filters that match `topic`. An option is set if any filter sets
    /// it.
    pub(super) fn options_for(&self, topic: &str) -> Option<SubscriptionOptions> {
        let matching = self.filters.iter().filter(|(filter, _)| matches(filter, topic));
        matching.map(|(_, options)| *options).reduce(|merged, other| SubscriptionOptions {
            requires_ack: merged.requires_ack || other.requires_ack,
            echo: merged.echo || other.echo,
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
        assert_eq!(
            Topic::parse("msh/2/json/mqtt/!658ea130"),
            Some(Topic::FirmwareJson(NodeNum(0x658e_a130)))
        );
        assert_eq!(Topic::parse("msh/2/json/mqtt/"), Some(Topic::Ignored));
        assert_eq!(Topic::parse("msh/2/stat/!658ea130"), Some(Topic::Ignored));
        for invalid in [
            "",
            "/will",
            "msh/2/e/!658ea130",
            "msh/2/e//!658ea130",
            "msh/2/e/LongFast/658ea130",
            "home/temperature",
            &format!("{}/2/e/PKI/!658ea130", "a".repeat(MAX_ROOT_BYTES + 1)),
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
        assert_eq!(TopicFilters::new(true).add("my/own/#", OPTIONS), Ok(()));
    }

    #[test]
    fn encrypted_messages_need_subscription_that_covers_gateways_root() {
        for (filter, root, expected) in [
            ("#", Some("msh/EU_868"), true),
            ("msh/#", Some("msh/EU_868"), true),
            ("msh/EU_868/#", Some("msh/EU_868"), true),
            ("msh/+/2/e/+/+", Some("msh/EU_868"), true),
            ("msh/EU_868/2/e/#", Some("msh/EU_868"), true),
            ("msh/EU_868/2/e/#", Some("msh/EU_868/north"), false),
            ("msh/EU_868/2/e/LongFast/+", Some("msh/EU_868"), false),
            ("msh/#", None, false),
        ] {
            let mut filters = TopicFilters::default();
            filters.add(filter, OPTIONS).unwrap();
            assert_eq!(filters.with_root(root).accepts_encrypted("LongFast"), expected, "{filter}");
        }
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
            assert!(!filters.without_text().accepts_text(), "{filter}");
        }
    }
}
