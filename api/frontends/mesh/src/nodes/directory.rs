//! The lists of public radios: by the time at which they were heard, by name, and by the time of
//! their weather measurements.
//!
//! Each radio keeps its own entries in its shard's index, so no entity grows with the number of
//! radios. A page is read from the indexes, and then from the entities of its radios.
//!
//! ```text
//! h.{inverted time}.{radio}        a packet for everyone was heard at that time
//! n.{name in hexadecimal}.{radio}  the radio has that long name, in lowercase
//! w.{inverted time}.{radio}        the radio measured the weather at that time
//! ```

use std::{sync::Arc, time::Duration};

use heliograph_cache::Cache;
use heliograph_cluster_api::entities::{RowRange, Transaction, TxnError, impl_row};
use serde::{Deserialize, Serialize};
use tokio::{sync::OnceCell, time::Instant};

use crate::{
    cluster::{ClusterClient, ClusterError},
    model::{
        node::{NODE_KIND, NodeRow, NodeUser},
        renumbering::Renumbering,
        weather::WeatherRow,
    },
    txn_helpers::put_or_delete,
};

/// Key prefix of the list that starts with the most recently heard radio.
pub(super) const BY_LAST_HEARD: &str = "h.";
/// Key prefix of the list that starts with the most recent weather measurements.
pub(crate) const BY_WEATHER: &str = "w.";
/// Number of radios in a page. Each radio takes one read.
const PAGE_SIZE: usize = 200;
/// Minimum change of a radio's last reception time that moves the radio in the list. Most packets
/// therefore do not change the index.
const REORDER_INTERVAL_MS: u64 = 10 * 60 * 1000;
/// Number of bytes of a name that a search compares. Radios use at most 39 bytes.
const MAX_NAME_BYTES: usize = 48;
/// Cache lifetime of a page. Every open messaging page requests the first pages once a minute.
const PAGE_TTL: Duration = Duration::from_secs(2);
/// Number of cached pages per list. They use about 4 MB.
const MAX_CACHED_PAGES: usize = 64;
/// Key of the [`ListingRow`] in a radio's entity.
const LISTING_KEY: &str = "listing";

/// The values under which a radio is currently listed. Times are in milliseconds since the Unix
/// epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ListingRow {
    heard_ms: u64,
    long_name: String,
    measured_at_ms: Option<u64>,
}
impl_row!(ListingRow, Client);

impl ListingRow {
    fn index_keys(&self, radio: &str) -> Vec<String> {
        let by_time = |prefix, at_ms: u64| format!("{prefix}{:016x}.{radio}", !at_ms);
        let by_name = format!("{}.{radio}", name_prefix(&self.long_name));
        let by_weather = self.measured_at_ms.map(|at_ms| by_time(BY_WEATHER, at_ms));
        [by_time(BY_LAST_HEARD, self.heard_ms), by_name].into_iter().chain(by_weather).collect()
    }
}

/// Returns the key prefix of the radios whose long name starts with `name`, ignoring case.
pub(super) fn name_prefix(name: &str) -> String {
    let lowercase: String = name.chars().flat_map(char::to_lowercase).collect();
    format!("n.{}", hex::encode(&lowercase.as_bytes()[..lowercase.len().min(MAX_NAME_BYTES)]))
}

/// Updates the radio's index entries. Call this after a change of the radio's name, public
/// sightings or weather.
pub(crate) fn update(txn: &mut Transaction<'_>) -> Result<(), TxnError> {
    let node: NodeRow = txn.get("")?.unwrap_or_default();
    let stored = txn.get::<ListingRow>(LISTING_KEY)?;
    let measured_at_ms = txn.get::<WeatherRow>(WeatherRow::KEY)?.map(|row| row.measured_at_ms);
    let wanted = node.user.filter(NodeUser::is_public).zip(node.public.sightings.first());
    let wanted = wanted.map(|(NodeUser { long_name, .. }, last)| {
        let listed_ms = stored.as_ref().map(|stored| stored.heard_ms);
        let recent_ms = listed_ms.filter(|at_ms| at_ms.abs_diff(last.at_ms) < REORDER_INTERVAL_MS);
        ListingRow { heard_ms: recent_ms.unwrap_or(last.at_ms), long_name, measured_at_ms }
    });
    let is_renumbered = Renumbering::load_if_old(txn)?.is_some();
    let wanted = wanted.filter(|_| !is_renumbered);
    if wanted == stored {
        return Ok(());
    }
    let [old_keys, new_keys] = [&stored, &wanted].map(|listing| {
        listing.as_ref().map(|row| row.index_keys(txn.entity().key.as_str())).unwrap_or_default()
    });
    old_keys.iter().filter(|key| !new_keys.contains(key)).for_each(|key| txn.unindex(key.clone()));
    new_keys.into_iter().filter(|key| !old_keys.contains(key)).for_each(|key| txn.index(key));
    put_or_delete(txn, LISTING_KEY, wanted);
    Ok(())
}

/// The items of one page, and the cursor for the next page.
pub(crate) type Page<T> = (Vec<T>, Option<String>);
/// A page, and the time at which it was first requested. Concurrent requests share one read.
type CachedPage<T> = (Instant, Arc<OnceCell<Page<T>>>);
/// Reads the item for a listed radio. Returns `None` if the radio is no longer listed.
type ReadItem<T> = fn(&mut Transaction<'_>) -> Result<Option<T>, TxnError>;

/// Reads and caches the pages of a list of radios.
pub(crate) struct Directory<T> {
    pub(super) cluster: Arc<ClusterClient>,
    read_item: ReadItem<T>,
    pages: Cache<(String, String), CachedPage<T>>,
}

impl<T: Clone> Directory<T> {
    /// Creates a directory. `name` identifies its cache in the metrics.
    pub(crate) fn new(cluster: Arc<ClusterClient>, name: &'static str, read: ReadItem<T>) -> Self {
        Self { cluster, read_item: read, pages: Cache::with_capacity(name, MAX_CACHED_PAGES) }
    }

    /// Returns the page that follows `cursor` in the list with the key prefix `prefix`.
    pub(crate) async fn page(&self, prefix: &str, cursor: &str) -> Result<Page<T>, ClusterError> {
        let key = (prefix.to_owned(), cursor.to_owned());
        let cached = self.pages.get_if(&key, |(cached_at, _)| cached_at.elapsed() < PAGE_TTL);
        let (_, page) = cached.unwrap_or_else(|| {
            let entry = (Instant::now(), Arc::default());
            self.pages.insert(key, entry.clone());
            entry
        });
        page.get_or_try_init(|| self.read_page(prefix, cursor)).await.cloned()
    }

    async fn read_page(&self, prefix: &str, cursor: &str) -> Result<Page<T>, ClusterError> {
        let mut range = RowRange::with_prefix(prefix.as_bytes(), PAGE_SIZE);
        range.from = range.from.max(format!("{cursor}\0").into());
        let entries = self.cluster.scan_index(NODE_KIND, range).await?;
        let next = entries.get(PAGE_SIZE - 1).map(|(key, _)| key.clone());
        let radios = entries.into_iter().map(|(_, radio)| radio).collect();
        let items = self.cluster.read_each(radios, self.read_item).await?;
        Ok((items.into_iter().flatten().collect(), next))
    }
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::entities::HandlerRegistry;
    use heliograph_testkit::{InMemoryEntities, TestEntity};

    use super::*;
    use crate::{
        model::{audience::Audience, message::RxMetadata, node::node_entity},
        nodes::radio_delivery::record_heard,
        packets::UplinkPayload,
    };

    fn hear(txn: &mut Transaction<'_>, name: &str) -> Result<(), TxnError> {
        let user = NodeUser { long_name: name.into(), ..NodeUser::default() };
        let rx = RxMetadata { gateway: 9, hops: 0, rssi: 0, snr: 0.0 };
        record_heard(txn, &UplinkPayload::NodeInfo(user), Audience::Everyone, (rx, false)).map(drop)
    }

    /// Returns a directory of the radios `Hut 0`, `Hut 1` and so on. Its items are their names.
    async fn directory(radios: u32) -> (Directory<String>, Arc<InMemoryEntities>) {
        let backend = Arc::new(InMemoryEntities::new(HandlerRegistry::default()));
        let cluster = Arc::new(ClusterClient::in_memory(&backend));
        for number in 0..radios {
            let name = format!("Hut {number}");
            cluster.transact(&node_entity(number), |txn| hear(txn, &name)).await.unwrap();
        }
        backend.take_rows_read();
        let read: ReadItem<String> =
            |txn| Ok(txn.get::<NodeRow>("")?.and_then(|node| Some(node.user?.long_name)));
        (Directory::new(cluster, "test", read), backend)
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn page_reads_same_number_of_rows_with_more_radios() {
        let mut rows_read = Vec::new();
        for radios in [700, 3_500] {
            let (directory, backend) = directory(radios).await;
            assert_eq!(directory.page(BY_LAST_HEARD, "").await.unwrap().0.len(), PAGE_SIZE);
            let page_rows = backend.take_rows_read();
            let found = directory.page(&name_prefix("hUT 699"), "").await.unwrap();
            assert_eq!(found, (vec!["Hut 699".to_owned()], None));
            rows_read.push((page_rows, backend.take_rows_read()));
        }
        assert_eq!(rows_read[0], rows_read[1]);
    }

    #[tokio::test(start_paused = true)]
    async fn pages_list_each_radio_once_and_are_cached() {
        let (directory, backend) = directory(450).await;
        let (mut names, mut cursor) = (Vec::new(), Some(String::new()));
        while let Some(after) = cursor {
            let (page, next) = directory.page(BY_LAST_HEARD, &after).await.unwrap();
            names.extend(page);
            cursor = next;
        }
        assert_eq!(names.len(), 450);
        assert_eq!(std::collections::BTreeSet::from_iter(names).len(), 450);
        backend.take_rows_read();
        directory.page(BY_LAST_HEARD, "").await.unwrap();
        assert_eq!(backend.take_rows_read(), 0);
        for number in 0..4 * MAX_CACHED_PAGES {
            let page = directory.page(BY_LAST_HEARD, &format!("z{number}")).await.unwrap();
            assert_eq!(page, (Vec::new(), None));
        }
        assert_eq!(directory.pages.len(), MAX_CACHED_PAGES);
        tokio::time::advance(PAGE_TTL).await;
        directory.page(BY_LAST_HEARD, "").await.unwrap();
        assert!(backend.take_rows_read() > 0);
    }

    #[test]
    fn index_changes_only_if_listing_changes() {
        let mut radio = TestEntity::new(node_entity(7));
        let mut hear_after = |delay_ms, name| {
            radio.now_ms += delay_ms;
            let keys = radio.transact(|txn| hear(txn, name)).unwrap().1.index.keys;
            Vec::from_iter(keys.iter().map(|(key, is_added)| (char::from(key[0]), *is_added)))
        };
        assert_eq!(hear_after(0, "Hut"), [('h', true), ('n', true)]);
        assert_eq!(hear_after(REORDER_INTERVAL_MS - 1, "Hut"), []);
        assert_eq!(hear_after(1, "Hut"), [('h', false), ('h', true)]);
        assert_eq!(hear_after(1, "Boat"), [('n', false), ('n', true)]);
        assert_eq!(hear_after(1, ""), [('h', false), ('n', false)]);
    }
}
