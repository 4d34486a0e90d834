//! The stored form of the cluster settings, which [`heliograph_cluster_api::settings`] defines.
//!
//! Replicas of different releases must reach the same state, although their tables of settings can
//! differ. These rules keep the table out of the replicated state:
//!
//! - The node that proposes a change checks the names and ranges. The state machine stores the
//!   values unchecked, and keeps those that it does not know.
//! - A new cluster stores a value for every setting, so a later change of a default does not
//!   affect it. Only a setting that a later release adds has no stored value until it is set.
//! - Shards never read the settings. They get their quotas through their own Raft logs.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use heliograph_cluster_api::settings::{InboxPolicy, UserPolicy};
use heliograph_cluster_api::{
    Quota, Secrets, SettingError, SettingValues, Settings, settings::Unit,
};
use serde::{Deserialize, Serialize};

use crate::{
    machine::{ShardConfig, ShardQuotas},
    model::MailboxKey,
};

/// Maximum number of devices with a quota override. Each one adds about 40 bytes to the metadata on
/// every node.
pub(crate) const MAX_DEVICE_QUOTAS: usize = 1_000;

/// Cluster-wide keys, limits and settings, replicated to every node through the metadata group.
///
/// The encoding is positional, so the order of the fields must not change.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// The key for hashing device ids to mailbox keys. It never changes, and authenticates nothing.
    #[serde(with = "serde_bytes")]
    pub routing_key: [u8; 32],
    /// The key for the hashes that identify messages, senders, files, requests and networks. It
    /// never changes, and authenticates nothing.
    #[serde(with = "serde_bytes")]
    pub digest_key: [u8; 32],
    /// Limits for shards, which are fixed when the cluster is formed.
    pub shard_config: ShardConfig,
    /// Desired number of replicas per shard.
    pub replicas: u8,
    /// The settings that operators can change at run time.
    pub stored: StoredSettings,
    /// Quota overrides for individual devices, by mailbox.
    pub device_quotas: BTreeMap<MailboxKey, Quota>,
    /// The replaceable keys that authenticate clients and the relay.
    pub secrets: Secrets,
}

impl fmt::Debug for ClusterSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterSettings")
            .field("shard_config", &self.shard_config)
            .field("replicas", &self.replicas)
            .field("stored", &self.stored.values)
            .field("device_quotas", &self.device_quotas)
            .finish_non_exhaustive()
    }
}

/// The stored values of the settings, and their typed view. Only the values are encoded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "SettingValues", into = "SettingValues")]
pub struct StoredSettings {
    values: SettingValues,
    view: Arc<Settings>,
}

impl From<SettingValues> for StoredSettings {
    fn from(values: SettingValues) -> Self {
        Self { view: Arc::new(Settings::from(&values)), values }
    }
}

impl From<StoredSettings> for SettingValues {
    fn from(stored: StoredSettings) -> Self {
        stored.values
    }
}

impl ClusterSettings {
    /// Returns the settings that are in force.
    pub fn current(&self) -> &Arc<Settings> {
        &self.stored.view
    }

    /// Returns the raw value of every setting that this release knows.
    pub fn all(&self) -> SettingValues {
        SettingValues::from(&**self.current())
    }

    /// Stores `changes` without validating them. Other settings keep their values.
    pub fn set(&mut self, changes: &SettingValues) {
        let mut values = self.stored.values.clone();
        values.0.extend(changes.0.clone());
        self.stored = values.into();
    }

    /// Prepares the settings for a new cluster: stores the default of each setting that has no
    /// value, and the quotas with which the shards start.
    pub fn store_defaults(&mut self) {
        self.set(&self.all());
        self.shard_config.initial_quotas = self.shard_quotas();
    }

    /// Returns the mailbox quotas that shards must enforce.
    pub fn shard_quotas(&self) -> ShardQuotas {
        ShardQuotas::from(&**self.current())
    }

    /// Checks that `changes` are valid, and that they fit the other settings.
    ///
    /// # Errors
    /// Returns a [`SettingError`] for the first unknown name or invalid value.
    pub fn validate_changes(&self, changes: &SettingValues) -> Result<(), SettingError> {
        changes.validate()?;
        let mut changed = self.clone();
        changed.set(changes);
        changed.check_consistency()
    }

    /// Checks the rules that involve several settings.
    ///
    /// The state machine repeats this check, because two concurrent changes can each be valid
    /// alone. A new rule therefore needs a [`Feature`](heliograph_cluster_api::Feature).
    pub(super) fn check_consistency(&self) -> Result<(), SettingError> {
        let text = |duration: Duration| {
            Unit::Milliseconds.format(duration.as_millis().try_into().unwrap_or(u64::MAX))
        };
        let at_most = |setting, value: Duration, max: Duration, name: &str| {
            if value <= max {
                return Ok(());
            }
            let allowed = format!("at most {name}, which is {}", text(max));
            Err(SettingError { setting, value: text(value), allowed })
        };
        let settings = self.current();
        if settings.mosaic_inbox != InboxPolicy::Public
            && settings.mosaic_users == UserPolicy::Everyone
            && settings.has_mosaic_role("outbox")
        {
            return Err(SettingError {
                setting: "mosaic-inbox",
                value: format!("{:?}", settings.mosaic_inbox).to_lowercase(),
                allowed: "public while `mosaic-users` is everyone and `mosaic-roles` has outbox"
                    .into(),
            });
        }
        // The shards' limit is fixed when a cluster is formed, so it can be below today's maximum.
        let shard_limit = Duration::from_millis(self.shard_config.max_ttl_ms);
        at_most("max-ttl", settings.max_ttl, shard_limit, "the shards' limit")?;
        at_most("default-ttl", settings.default_ttl, settings.max_ttl, "`max-ttl`")?;
        at_most("pong-retention", settings.pong_retention, shard_limit, "the shards' limit")
    }
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::settings::DEFINITIONS;

    use super::*;
    use crate::machine::SenderShares;

    #[test]
    fn mosaic_inbox_cannot_be_restricted_if_the_restriction_has_no_effect() {
        let is_valid = |other: (&str, &str)| {
            let changes = SettingValues::parse(&[("mosaic-inbox", "private"), other]).unwrap();
            ClusterSettings::default().validate_changes(&changes).is_ok()
        };
        assert!(is_valid(("mosaic-users", "allowlist")) && is_valid(("mosaic-roles", "inbox")));
        assert!(
            !is_valid(("mosaic-users", "everyone")) && !is_valid(("mosaic-roles", "inbox,outbox"))
        );
        assert!(!is_valid(("mosaic-roles", "[]")) && !is_valid(("mosaic-roles", "relay")));
    }

    #[test]
    fn changes_must_be_in_range_and_fit_the_other_settings() {
        let mut settings = ClusterSettings::default();
        settings.shard_config.max_ttl_ms = 100 * 86_400_000;
        let validate = |name, text| {
            let changes = SettingValues::parse(&[(name, text)]).unwrap();
            settings.validate_changes(&changes).map_err(|error| error.setting)
        };
        assert_eq!(validate("sender-share", "0"), Err("sender-share"));
        assert_eq!(validate("default-ttl", "91days"), Err("default-ttl"));
        assert_eq!(validate("max-ttl", "1day"), Err("default-ttl"));
        for name in ["max-ttl", "pong-retention"] {
            assert_eq!((validate(name, "100days"), validate(name, "101days")), (Ok(()), Err(name)));
        }
    }

    #[test]
    fn new_cluster_stores_every_setting_and_the_quotas_of_its_shards() {
        let configured = SettingValues::parse(&[
            ("mailbox-messages", "200"),
            ("mailbox-size", "2MiB"),
            ("sender-share", "12"),
        ]);
        let mut settings = ClusterSettings::default();
        settings.set(&configured.unwrap());
        settings.store_defaults();
        assert_eq!(settings.stored.values.0.len(), DEFINITIONS.len());
        let expected = ShardQuotas {
            mailbox_messages: 200,
            mailbox_size: 2 << 20,
            shares: SenderShares { sender_percent: 12, new_devices_percent: 24 },
            unregistered_messages: 32,
            unregistered_size: 1 << 20,
        };
        assert_eq!(settings.shard_config.initial_quotas, expected);
    }
}
