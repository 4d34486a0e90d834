//! Bundles the services that check records and blobs before they are stored.

use std::sync::Arc;

use crate::{
    blocklist::Blocklist, disk_admission::StorageAdmission, limits::write::WriteLimiter,
    publishing_policy::UserService,
};

/// The services that decide whether a client may store data.
#[derive(Clone)]
pub(crate) struct WriteChecks {
    pub(crate) limiter: Arc<WriteLimiter>,
    pub(crate) blocklist: Arc<Blocklist>,
    pub(crate) users: Arc<UserService>,
    pub(crate) storage: Arc<StorageAdmission>,
}
