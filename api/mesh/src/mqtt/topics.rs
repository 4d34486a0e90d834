//! Topics of Meshtastic, `ROOT/2/e/CHANNEL/GATEWAY`, those of bridges whose radios send texts in their own name, and the
//! filters by which gateways ask for them.

use std::sync::Arc;

use heliograph_mesh_wire::{
    NodeNum, PKI_CHANNEL,
    plaintext::{INBOUND_TOPIC, OUTBOUND_TOPIC_PREFIX, STATUS_TOPIC},
};

/// Filters of one gateway. A node has eight channels, and one filter for what is sealed.
const MAX_FILTERS: usize = 32;
/// The longest filter. Nodes have at most 31 bytes before the channel.
const MAX_FILTER_BYTES: usize = 128;
/// What stands before the channel.
const ENVELOPE_INFIX: &str = "/2/e/";
/// What nodes publish beside envelopes, today or before: the same packets as JSON, or that they are there.
const IGNORED_INFIXES: [&str; 3] = ["/2/json/", "/2/stat/", "/2/c/"];
const MAP_SUFFIX: &str = "/2/map/";
/// Where nodes publish that are as they came out of the box and have no region.
const DEFAULT_ROOT: &str = "msh";

/// How topics begin whose second part tells what they are, and filters for many of them.
const ALLOWED_FIRST_LEVELS: [&str; 5] = ["#", "+", DEFAULT_ROOT, "mesh", "kosmo"];
/// What is in all topics of nodes, whatever they have before it.
const VERSION_INFIX: &str = "/2/";

/// What a gateway publishes under a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Topic {
    /// What it heard; the topic names it.
    Envelope(NodeNum),
    /// What it tells a map.
    Map,
    /// A text that was written to it.
    Text,
    /// What became of a text that it sent in its own name.
    TextStatus,
    /// What nobody needs.
    Ignored,
}

impl Topic {
    /// Reads a topic. None: no node publishes there.
    pub(super) fn parse(topic: &str) -> Option<Self> {
        if let Some((_, rest)) = topic.split_once(ENVELOPE_INFIX) {
            let (channel, gateway) = rest.rsplit_once('/')?;
            return gateway.parse().ok().filter(|_| !channel.is_empty()).map(Self::Envelope);
        }
        match topic {
            INBOUND_TOPIC => return Some(Self::Text),
            STATUS_TOPIC => return Some(Self::TextStatus),
            _ if topic.ends_with(MAP_SUFFIX) => return Some(Self::Map),
            _ => {}
        }
        IGNORED_INFIXES.iter().any(|other| topic.contains(other)).then_some(Self::Ignored)
    }
}

/// Why somebody cannot subscribe to a filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubscribeError {
    /// It is none.
    InvalidFilter,
    /// It would be shared with others.
    SharedSubscription,
    /// Nothing is published there.
    NotMeshTopic,
    /// There are too many.
    TooManyFilters,
}

/// One subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SubscriptionOptions {
    /// Whether what is sent there is acknowledged.
    pub(crate) requires_ack: bool,
    /// Whether what the gateway publishes itself comes back to it.
    pub(crate) echo: bool,
}

/// What a gateway has subscribed to. Cloning shares it.
#[derive(Clone, Default)]
pub(crate) struct TopicFilters(Arc<[(Box<str>, SubscriptionOptions)]>);

impl TopicFilters {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a filter, in place of the same one before.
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

    /// Whether the gateway sends texts in its own name, to any radio. Who wants everything does not say so.
    pub(crate) fn accepts_text(&self) -> bool {
        let wildcard = format!("{OUTBOUND_TOPIC_PREFIX}+");
        self.0.iter().any(|(filter, _)| {
            filter.starts_with(OUTBOUND_TOPIC_PREFIX) && matches(filter, &wildcard)
        })
    }

    /// Whether the gateway takes what is sealed, and on this channel who wrote it and what is acknowledged.
    pub(crate) fn accepts_encrypted(&self, channel: &str) -> bool {
        // As a sender that only a wildcard fits.
        let accepts =
            |channel| self.resolve_topic(&format!("{ENVELOPE_INFIX}{channel}/+")).is_some();
        accepts(PKI_CHANNEL) && accepts(channel)
    }

    /// What the gateway has before its topics, as far as it says so.
    pub(crate) fn root(&self) -> Option<&str> {
        self.0.iter().find_map(|(filter, _)| Some(filter.split_once(ENVELOPE_INFIX)?.0))
    }

    /// Whether it was there.
    pub(super) fn remove(&mut self, filter: &str) -> bool {
        let before = self.0.len();
        self.0 = self.0.iter().filter(|(existing, _)| **existing != *filter).cloned().collect();
        self.0.len() < before
    }

    /// What is wished for a topic: acknowledged where one filter asks for it, and back where one allows it.
    pub(super) fn options_for(&self, topic: &str) -> Option<SubscriptionOptions> {
        let matching = self.0.iter().filter(|(filter, _)| matches(filter, topic));
        matching.map(|(_, options)| *options).reduce(|merged, other| SubscriptionOptions {
            requires_ack: merged.requires_ack || other.requires_ack,
            echo: merged.echo || other.echo,
        })
    }

    /// The topic of an envelope as this gateway calls it: what it has before `/2/e/` is its own choice, and phones
    /// look at it. None: it did not ask for that channel.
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

/// `+` and `#` stand for whole levels, `#` at the end alone.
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
    // What is the broker's own is no answer to a wildcard.
    if topic.starts_with('$') && filter.starts_with(['+', '#']) {
        return false;
    }
    let mut topic = topic.split('/');
    for level in filter.split('/') {
        match (level, topic.next()) {
            // Also of the level above.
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
        assert_eq!(Topic::parse("msh/2/e/a/b/!658ea130"), gateway, "a channel may have a stroke");
        assert_eq!(Topic::parse("msh/EU_868/2/map/"), Some(Topic::Map));
        assert_eq!(Topic::parse("kosmo/mesh/inbound"), Some(Topic::Text));
        assert_eq!(Topic::parse("kosmo/mesh/status"), Some(Topic::TextStatus));
        assert_eq!(Topic::parse("msh/2/json/mqtt/!658ea130"), Some(Topic::Ignored));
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
        assert_eq!(filters.add("msh/7", OPTIONS), Ok(()), "it was there");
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
