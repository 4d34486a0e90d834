//! Admission control for stored data.
//!
//! Two mechanisms keep untrusted clients from filling the disk:
//!
//! - Anonymous data has a cluster-wide quota and expires (`lease`). It consists of blobs uploaded
//!   without a key, and author-only records that their author did not submit.
//! - As the disk fills, data is rejected in the order of [`DataClass`]. Keys cost nothing to
//!   create, so only users that the operator has added may use the last part of Mosaic's share.
//!
//! Operators list and remove stored data with the routes in `usage`.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{
    Cluster, Feature, QuotaCheck, Relay,
    admin::{AlarmKind, Alarms},
    entities::Entities,
    model::DeviceId,
};
use heliograph_mosaic_wire::{DuplicateHandling, Kind, PublicKey, ReadAccess, Record, ResultCode};
use metrics::gauge;

use crate::{
    client::Client,
    config::{MosaicConfig, StorageLimits},
    error::{MosaicError, error_to_outcome},
    lease,
    limits::write::WriteLimiter,
    metrics::ANONYMOUS_BYTES,
    timeout::ClusterTimeout,
    users::UserService,
};

/// The part of the disk, in percent, that is reserved for each class above [`DataClass::Bulk`].
const RESERVE_PERCENT: u8 = 5;
/// The largest key schedule that is accepted on a full disk. The 200 subkeys that a schedule may
/// list take 38 KiB.
const MAX_SCHEDULE_BYTES: usize = 40 * 1024;
/// The interval between checks of the disk. The cluster updates its figure equally often.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A class of permanent data. Earlier classes are rejected first.
#[derive(Clone, Copy)]
pub(crate) enum DataClass {
    /// Blobs and author-only records.
    Bulk,
    /// Public records and private messages.
    Posts,
    /// All data of a user that the operator has added.
    AddedUser,
}

/// Decides whether there is space for new data.
pub(crate) struct StorageAdmission {
    relay: Arc<dyn Relay>,
    entities: Entities,
    timeout: ClusterTimeout,
    limits: StorageLimits,
    write_limiter: Arc<WriteLimiter>,
    users: Arc<UserService>,
}

impl StorageAdmission {
    pub(crate) fn new(
        cluster: &Cluster,
        config: &MosaicConfig,
        write_limiter: &Arc<WriteLimiter>,
        users: &Arc<UserService>,
    ) -> Self {
        Self {
            relay: Arc::clone(&cluster.relay),
            entities: cluster.entities.clone(),
            timeout: ClusterTimeout(config.cluster_timeout),
            limits: config.storage,
            write_limiter: Arc::clone(write_limiter),
            users: Arc::clone(users),
        }
    }

    /// Checks that there is space for a record, and returns its retention if it is anonymous.
    pub(crate) async fn admit_to_storage(
        &self,
        client: &Client,
        record: &Record,
    ) -> Result<Option<Duration>, ResultCode> {
        let (author, kind, bytes) = (record.author(), record.kind(), record.bytes().len());
        self.check_relay_space(&author.to_string(), bytes).await?;
        if kind.duplicate_handling() == DuplicateHandling::Ephemeral {
            return Ok(None);
        }
        let is_author_only = kind.read_access() == Some(ReadAccess::AuthorOnly);
        let class = if is_author_only { DataClass::Bulk } else { DataClass::Posts };
        if !self.has_disk_share(class, Some(&author)).await.map_err(error_to_outcome)? {
            // Any key schedule may revoke a key, if only by leaving it out. Its size and its rate
            // limit keep this exception from filling the disk.
            let is_revocation = kind == Kind::KEY_SCHEDULE && bytes <= MAX_SCHEDULE_BYTES;
            if !(is_revocation && self.write_limiter.try_charge_schedule(&client.addr)) {
                return Err(ResultCode::TEMPORARY_ERROR);
            }
        }
        let is_from_author =
            client.key.get().is_some_and(|key| [author, record.signer()].contains(key));
        if !is_author_only
            || is_from_author
            || self.users.is_any_added(&[author]).await.map_err(error_to_outcome)?
        {
            return Ok(None);
        }
        self.check_anonymous_quota(lease::record_cost(record)).await?;
        Ok(self.anonymous_retention())
    }

    /// Checks the limits that the relay applies to all data, including messages.
    pub(crate) async fn check_relay_space(
        &self,
        sender: &str,
        bytes: usize,
    ) -> Result<(), ResultCode> {
        let check = QuotaCheck {
            sender: DeviceId::new(sender).expect("an alphanumeric string is a valid device id"),
            // Mosaic has its own limits for unknown keys.
            is_new_device: false,
            recipient: None,
            bytes: bytes as u64,
        };
        let allowed = self.relay.check_quota(check, self.timeout.deadline()).await;
        allowed.map(drop).map_err(|_| ResultCode::TEMPORARY_ERROR)
    }

    /// Returns whether the disk has space for data of this class, or its owner may use the reserve.
    pub(crate) async fn has_disk_share(
        &self,
        class: DataClass,
        owner: Option<&PublicKey>,
    ) -> Result<bool, MosaicError> {
        let used = self.relay.disk_used_percent();
        match owner {
            _ if used < self.disk_limit(class) => Ok(true),
            Some(owner) if used < self.disk_limit(DataClass::AddedUser) => {
                self.users.is_any_added(&[*owner]).await
            }
            _ => Ok(false),
        }
    }

    /// Returns the retention of anonymous data, or `None` while some nodes cannot expire it.
    pub(crate) fn anonymous_retention(&self) -> Option<Duration> {
        self.entities.has_feature(Feature::MosaicExpiry).then_some(self.limits.anonymous_retention)
    }

    /// Checks that the quota has space for anonymous data of this cost.
    ///
    /// The quota is soft. The ledger learns of stored data a moment later, so concurrent
    /// submissions can exceed it.
    pub(crate) async fn check_anonymous_quota(&self, cost: u64) -> Result<(), ResultCode> {
        let used = self.anonymous_bytes().await.map_err(error_to_outcome)?;
        if used.saturating_add(cost) > self.limits.anonymous_bytes {
            return Err(ResultCode::REQUIRES_AUTHENTICATION);
        }
        Ok(())
    }

    /// Updates the gauge of anonymous data after a change to the ledger.
    pub(crate) async fn update_anonymous_gauge(&self) {
        if let Ok(bytes) = self.anonymous_bytes().await {
            gauge!(ANONYMOUS_BYTES).set(bytes as f64);
        }
        // Throttle the gauge updates, because the ledger may change many times per second.
        tokio::time::sleep(CHECK_INTERVAL).await;
    }

    async fn anonymous_bytes(&self) -> Result<u64, MosaicError> {
        Ok(self
            .entities
            .read(&lease::ledger_entity(), self.timeout.deadline(), lease::total)
            .await?)
    }

    /// Returns the disk usage, in percent, from which data of this class is rejected.
    fn disk_limit(&self, class: DataClass) -> u8 {
        self.limits.disk_percent.saturating_add(class as u8 * RESERVE_PERCENT)
    }

    /// Keeps the alarm raised while any class of data is rejected.
    pub(crate) async fn monitor_disk(self: Arc<Self>, alarms: Alarms) {
        let rejected = [
            (DataClass::AddedUser, "all new data except key schedules"),
            (DataClass::Posts, "new data, except key schedules and the data of added users"),
            (DataClass::Bulk, "new blobs and author-only records, except those of added users"),
        ];
        loop {
            let used = self.relay.disk_used_percent();
            match rejected.iter().find(|(class, _)| used >= self.disk_limit(*class)) {
                Some((_, rejected)) => {
                    let detail = format!(
                        "The disk is {used}% full and `mosaic.disk-share` is {}%, so Mosaic \
                         rejects {rejected}. Add disk space, or free some with `heliograph mosaic \
                         usage` and `heliograph mosaic prune`.",
                        self.limits.disk_percent
                    );
                    alarms.raise(AlarmKind::MosaicStorageFull, None, detail);
                }
                None => alarms.clear(AlarmKind::MosaicStorageFull, None),
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}
