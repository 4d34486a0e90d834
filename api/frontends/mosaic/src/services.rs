//! Creates the services and connects them to each other.

use std::sync::Arc;

use heliograph_cluster_api::ClusterServices;
use heliograph_tasks::Supervisor;

use crate::{
    admission_webhook::AdmissionWebhook,
    blobs::{store::BlobStore, upload::BlobUploader},
    blocklist::Blocklist,
    config::MosaicConfig,
    dht::{client::DhtClient, lookup::DhtLookup, publish::DhtPublisher},
    disk_admission::StorageAdmission,
    html::PageService,
    identity::ServerIdentity,
    limits::{read::ReadLimiter, write::WriteLimiter},
    moderation::{approval::ApprovalQueue, routes::ModerationService},
    net::stream::Handlers,
    publishing_policy::UserService,
    read_access::AccessControl,
    records::store::RecordStore,
    requests::{
        get::GetHandler, inbox::InboxHandler, query::QueryHandler, submit::SubmissionHandler,
        subscribe::SubscriptionHandler, withdraw::WithdrawalHandler,
    },
    usage_routes::UsageService,
    write_services::WriteChecks,
};

/// The services that routes, listeners and background tasks use.
pub(crate) struct Services {
    pub(crate) identity: Arc<ServerIdentity>,
    pub(crate) blocklist: Arc<Blocklist>,
    pub(crate) users: Arc<UserService>,
    pub(crate) storage: Arc<StorageAdmission>,
    pub(crate) publisher: Arc<DhtPublisher>,
    pub(crate) pages: Arc<PageService>,
    pub(crate) moderation: Arc<ModerationService>,
    pub(crate) approvals: Arc<ApprovalQueue>,
    pub(crate) usage: Arc<UsageService>,
    pub(crate) handlers: Arc<Handlers>,
}

impl Services {
    pub(crate) fn new(config: &MosaicConfig, tasks: &Supervisor, cluster: ClusterServices) -> Self {
        // Mosaic's entities can be very large, so use the storage interface for large entities. One
        // entity holds all records of an author, and an author can have a million records.
        let cluster =
            &ClusterServices { entities: cluster.entities.for_large_entities(), ..cluster };
        let identity = Arc::new(ServerIdentity::new(cluster));
        let dht = Arc::new(DhtClient::new(&config.dht_bootstrap_nodes));
        let read_limiter = Arc::new(ReadLimiter::new(cluster));
        let write_limiter = Arc::new(WriteLimiter::new());
        let blocklist = Arc::new(Blocklist::new(cluster, config));
        let records = Arc::new(RecordStore::new(cluster, config, tasks));
        let access =
            Arc::new(AccessControl::new(cluster, config, &read_limiter, &blocklist, &records));
        let users = Arc::new(UserService::new(cluster, config, &write_limiter));
        let storage = Arc::new(StorageAdmission::new(cluster, config, &write_limiter, &users));
        let blobs =
            Arc::new(BlobStore::new(cluster, config, &read_limiter, &blocklist, &records, &access));
        let publisher =
            Arc::new(DhtPublisher::new(cluster, config, &identity, &dht, &blocklist, &users));
        let queries = Arc::new(QueryHandler::new(
            cluster,
            config,
            &identity,
            &read_limiter,
            &records,
            &access,
        ));
        let webhook = config.admission_webhook.clone();
        let checks = WriteChecks {
            limiter: write_limiter,
            blocklist: Arc::clone(&blocklist),
            users: Arc::clone(&users),
            storage: Arc::clone(&storage),
            webhook: webhook.map(|webhook| AdmissionWebhook::new(webhook, &cluster.env).into()),
        };
        let (reads, stores) = (&read_limiter, (&records, &blobs));
        let withdrawals =
            WithdrawalHandler::new(cluster, config, &identity, reads, stores, &publisher, &checks);
        let inboxes =
            Arc::new(InboxHandler::new(cluster, config, reads, &records, &access, &checks));
        let submissions =
            SubmissionHandler::new(cluster, &records, &publisher, withdrawals, &inboxes, &checks);

        Self {
            pages: PageService::new(&read_limiter, &blocklist, &records, &access, &queries).into(),
            moderation: ModerationService::new(&blocklist, &records, &blobs).into(),
            approvals: ApprovalQueue::new(&blocklist, &records).into(),
            usage: UsageService::new(cluster, config, &records, &users).into(),
            handlers: Arc::new(Handlers {
                gets: GetHandler::new(&read_limiter, &records, &access),
                subscriptions: SubscriptionHandler::new(cluster, config, &read_limiter, &queries),
                submissions,
                inboxes,
                uploads: BlobUploader::new(cluster, config, &records, &access, &checks),
                lookups: DhtLookup::new(config, &identity, &dht, &read_limiter, &publisher),
                blocklist: Arc::clone(&blocklist),
                read_limiter,
                queries,
                blobs,
            }),
            identity,
            blocklist,
            users,
            storage,
            publisher,
        }
    }
}
