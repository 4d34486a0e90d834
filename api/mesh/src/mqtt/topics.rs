//! Topics of Meshtastic, `ROOT/2/e/CHANNEL/GATEWAY`, those of bridges whose radios send texts in their own name, and the
//! filters by which gateways ask for them.

use std::sync::Arc;

use heliograph_mesh_wire::{
    NodeNumber, PKI_CHANNEL,
    documents::{INBOUND, OUTBOUND, STATUS},
};

/// Filters of one gateway. A node has eight channels, and one filter for what is sealed.
const FILTERS_MAX: usize = 32;
/// The longest filter. Nodes have at most 31 bytes before the channel.
const FILTER_BYTES_MAX: usize = 128;
/// What stands before the channel.
const ENVELOPES: &str = "/2/e/";
/// What nodes publish beside envelopes, today or before: the same packets as JSON, or that they are there.
const OTHERS: [&str; 3] = ["/2/json/", "/2/stat/", "/2/c/"];
const MAP: &str = "/2/map/";
/// Where nodes publish that are as they came out of the box and have no region.
const DEFAULT_ROOT: &str = "msh";

/// How topics begin whose second part tells what they are, and filters for many of them.
const FIRST_LEVELS: [&str; 5] = ["#", "+", DEFAULT_ROOT, "mesh", "kosmo"];
/// What is in all topics of nodes, whatever they have before it.
const VERSION: &str = "/2/";

/// What a gateway publishes under a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Topic {
    /// What it heard; the topic names it.
    Envelope(NodeNumber),
    /// What it tells a map.
    Map,
    /// A text that was written to it.
    Text,
    /// What became of a text that it sent in its own name.
    Outcome,
    /// What nobody needs.
    Unused,
}

impl Topic {
    /// Reads a topic. None: no node publishes there.
    pub(super) fn read(topic: &str) -> Option<Self> {
        if let Some((_, rest)) = topic.split_once(ENVELOPES) {
            let (channel, gateway) = rest.rsplit_once('/')?;
            return gateway.parse().ok().filter(|_| !channel.is_empty()).map(Self::Envelope);
        }
        match topic {
            INBOUND => return Some(Self::Text),
            STATUS => return Some(Self::Outcome),
            _ if topic.ends_with(MAP) => return Some(Self::Map),
            _ => {}
        }
        OTHERS.iter().any(|other| topic.contains(other)).then_some(Self::Unused)
    }
}

/// Why somebody cannot subscribe to a filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unfit {
    /// It is none.
    NoFilter,
    /// It would be shared with others.
    Shared,
    /// Nothing is published there.
    Foreign,
    /// There are too many.
    TooMany,
}

/// One subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Wish {
    /// Whether what is sent there is acknowledged.
    pub(crate) is_acknowledged: bool,
    /// Whether what the gateway publishes itself comes back to it.
    pub(crate) comes_back: bool,
}

/// What a gateway has subscribed to. Cloning shares it.
#[derive(Clone, Default)]
pub(crate) struct Filters(Arc<[(Box<str>, Wish)]>);

impl Filters {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a filter, in place of the same one before.
    pub(crate) fn add(&mut self, filter: &str, wish: Wish) -> Result<(), Unfit> {
        if filter.starts_with("$share/") {
            return Err(Unfit::Shared);
        }
        if filter.len() > FILTER_BYTES_MAX || !is_filter(filter) {
            return Err(Unfit::NoFilter);
        }
        let first = filter.split('/').next().unwrap_or_default();
        if !FIRST_LEVELS.contains(&first) && !filter.contains(VERSION) {
            return Err(Unfit::Foreign);
        }
        if let Some(at) = self.0.iter().position(|(known, _)| **known == *filter) {
            Arc::make_mut(&mut self.0)[at].1 = wish;
            return Ok(());
        }
        if self.0.len() >= FILTERS_MAX {
            return Err(Unfit::TooMany);
        }
        self.0 = self.0.iter().cloned().chain([(filter.into(), wish)]).collect();
        Ok(())
    }

    /// Whether the gateway sends texts in its own name, to any radio. Who wants everything does not say so.
    pub(crate) fn take_texts(&self) -> bool {
        let all = format!("{OUTBOUND}+");
        self.0.iter().any(|(filter, _)| filter.starts_with(OUTBOUND) && matches(filter, &all))
    }

    /// Whether the gateway takes what is sealed, and on this channel who wrote it and what is acknowledged.
    pub(crate) fn take_sealed(&self, channel: &str) -> bool {
        // As a sender that only a wildcard fits.
        let takes = |channel| self.address(&format!("{ENVELOPES}{channel}/+")).is_some();
        takes(PKI_CHANNEL) && takes(channel)
    }

    /// What the gateway has before its topics, as far as it says so.
    pub(crate) fn root(&self) -> Option<&str> {
        self.0.iter().find_map(|(filter, _)| Some(filter.split_once(ENVELOPES)?.0))
    }

    /// Whether it was there.
    pub(super) fn remove(&mut self, filter: &str) -> bool {
        let before = self.0.len();
        self.0 = self.0.iter().filter(|(known, _)| **known != *filter).cloned().collect();
        self.0.len() < before
    }

    /// What is wished for a topic: acknowledged where one filter asks for it, and back where one allows it.
    pub(super) fn wish(&self, topic: &str) -> Option<Wish> {
        let fitting = self.0.iter().filter(|(filter, _)| matches(filter, topic));
        fitting.map(|(_, wish)| *wish).reduce(|one, other| Wish {
            is_acknowledged: one.is_acknowledged || other.is_acknowledged,
            comes_back: one.comes_back || other.comes_back,
        })
    }

    /// The topic of an envelope as this gateway calls it: what it has before `/2/e/` is its own choice, and phones
    /// look at it. None: it did not ask for that channel.
    pub(super) fn address(&self, topic: &str) -> Option<(String, Wish)> {
        if topic.starts_with(OUTBOUND) {
            return self.wish(topic).map(|wish| (topic.to_owned(), wish));
        }
        let (_, rest) = topic.split_once(ENVELOPES)?;
        let named = self.0.iter().filter_map(|(filter, _)| Some(filter.split_once(ENVELOPES)?.0));
        let mut roots = named.filter(|root| !root.contains(['+', '#'])).chain([DEFAULT_ROOT]);
        roots.find_map(|root| {
            let address = format!("{root}{ENVELOPES}{rest}");
            self.wish(&address).map(|wish| (address, wish))
        })
    }
}

/// `+` and `#` stand for whole levels, `#` at the end alone.
fn is_filter(filter: &str) -> bool {
    let mut levels = filter.split('/').peekable();
    let mut is_right = !filter.is_empty() && !filter.contains('\0');
    while let Some(level) = levels.next() {
        is_right &= match level {
            "+" => true,
            "#" => levels.peek().is_none(),
            _ => !level.contains(['+', '#']),
        };
    }
    is_right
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

    const WISH: Wish = Wish { is_acknowledged: true, comes_back: true };

    #[test]
    fn topics_are_those_of_nodes() {
        let gateway = Some(Topic::Envelope(NodeNumber(0x658e_a130)));
        assert_eq!(Topic::read("msh/EU_868/2/e/LongFast/!658ea130"), gateway);
        assert_eq!(Topic::read("my/own/root/2/e/PKI/!658EA130"), gateway);
        assert_eq!(Topic::read("msh/2/e/a/b/!658ea130"), gateway, "a channel may have a stroke");
        assert_eq!(Topic::read("msh/EU_868/2/map/"), Some(Topic::Map));
        assert_eq!(Topic::read("kosmo/mesh/inbound"), Some(Topic::Text));
        assert_eq!(Topic::read("kosmo/mesh/status"), Some(Topic::Outcome));
        assert_eq!(Topic::read("msh/2/json/mqtt/!658ea130"), Some(Topic::Unused));
        assert_eq!(Topic::read("msh/2/stat/!658ea130"), Some(Topic::Unused));
        for none in [
            "",
            "/will",
            "msh/2/e/!658ea130",
            "msh/2/e//!658ea130",
            "msh/2/e/LongFast/658ea130",
            "home/temperature",
        ] {
            assert_eq!(Topic::read(none), None, "{none}");
        }
    }

    #[test]
    fn filters_match_as_mqtt_says() {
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
    fn what_is_no_filter_is_refused() {
        let mut filters = Filters::default();
        for wrong in ["", "a/#/b", "a+", "a/b#", "a\0", &"a".repeat(FILTER_BYTES_MAX + 1)] {
            assert_eq!(filters.add(wrong, WISH), Err(Unfit::NoFilter), "{wrong}");
        }
        assert_eq!(filters.add("$share/us/msh/#", WISH), Err(Unfit::Shared));
        assert!(filters.is_empty());
        for number in 0..FILTERS_MAX {
            assert_eq!(filters.add(&format!("msh/{number}"), WISH), Ok(()));
        }
        assert_eq!(filters.add("msh/more", WISH), Err(Unfit::TooMany));
        assert_eq!(filters.add("msh/7", WISH), Ok(()), "it was there");
        assert!(filters.remove("msh/7") && !filters.remove("msh/7"));
    }

    #[test]
    fn gateways_ask_for_what_is_of_the_mesh() {
        let mut filters = Filters::default();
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
            assert_eq!(filters.add(filter, WISH), Ok(()), "{filter}");
        }
        for filter in ["home/#", "home/temperature", "$SYS/#", "/will"] {
            assert_eq!(filters.add(filter, WISH), Err(Unfit::Foreign), "{filter}");
        }
    }

    #[test]
    fn envelopes_go_where_the_gateway_looks() {
        let address = |filter: &str, topic: &str| {
            let mut filters = Filters::default();
            filters.add(filter, WISH).unwrap();
            filters.address(topic).map(|(address, _)| address)
        };
        let topic = "/2/e/PKI/!580e288e";
        assert_eq!(address("msh/EU_868/2/e/PKI/+", topic).unwrap(), "msh/EU_868/2/e/PKI/!580e288e");
        assert_eq!(address("#", topic).unwrap(), "msh/2/e/PKI/!580e288e");
        assert_eq!(address("+/2/e/+/+", topic).unwrap(), "msh/2/e/PKI/!580e288e");
        assert_eq!(address("msh/EU_868/2/e/LongFast/+", topic), None);
        let topic = "mesh/outbound/!580e288e";
        assert_eq!(address("mesh/outbound/+", topic).unwrap(), topic);
        assert_eq!(address("msh/EU_868/2/e/PKI/+", topic), None);
    }

    #[test]
    fn who_wants_everything_or_one_radios_takes_no_texts() {
        for (filter, expected) in [
            ("#", false),
            ("+/outbound/+", false),
            ("mesh/outbound/!aabbccdd", false),
            ("mesh/outbound/+", true),
            ("mesh/outbound/#", true),
        ] {
            let mut filters = Filters::default();
            filters.add(filter, WISH).unwrap();
            assert_eq!(filters.take_texts(), expected, "{filter}");
        }
    }
}
