//! Creates the services and connects them to each other.

use std::sync::Arc;

use heliograph_server::FrontendContext;
use heliograph_tasks::Supervisor;

use crate::{
    admin::{devices::DeviceAdminService, import::ImportService},
    auth::{
        challenge::ChallengeService,
        code_attempts::CodeAttemptLimiter,
        delegation::DelegationVerifier,
        invitations::InvitationService,
        key_proof::KeyVerifier,
        recovery_codes::RecoveryService,
        registration::RegistrationService,
        takeover_requests::{self, TakeoverService},
    },
    bandwidth::DeviceBandwidth,
    config::MosaConfig,
    device_cleanup::DeviceCleanup,
    devices::{api_keys::ApiKeyService, contacts::ContactService, push::PushService},
    files::{self, DownloadService, FileStore, SentFiles, UploadMatcher, UploadService},
    groups::GroupService,
    key_package_claims::ClaimService,
    key_packages::KeyPackageService,
    messages::{builder::MessageBuilder, routes::MessageService},
    public_urls::PublicUrlCache,
    request_checks::Authorizer,
    socket::{SocketService, SseService},
    status::StatusService,
    users::UserService,
};

/// The services that have routes. Only the route table uses this type.
pub(crate) struct Services {
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) status: Arc<StatusService>,
    pub(crate) challenges: Arc<ChallengeService>,
    pub(crate) registration: Arc<RegistrationService>,
    pub(crate) recovery: Arc<RecoveryService>,
    pub(crate) invitations: Arc<InvitationService>,
    pub(crate) takeovers: Arc<TakeoverService>,
    pub(crate) api_keys: Arc<ApiKeyService>,
    pub(crate) contacts: Arc<ContactService>,
    pub(crate) push: Arc<PushService>,
    pub(crate) key_packages: Arc<KeyPackageService>,
    pub(crate) claims: Arc<ClaimService>,
    pub(crate) users: Arc<UserService>,
    pub(crate) messages: Arc<MessageService>,
    pub(crate) uploads: Arc<UploadService>,
    pub(crate) downloads: Arc<DownloadService>,
    pub(crate) groups: Arc<GroupService>,
    pub(crate) sse: Arc<SseService>,
    pub(crate) sockets: Arc<SocketService>,
    pub(crate) device_admin: Arc<DeviceAdminService>,
    pub(crate) imports: Arc<ImportService>,
}

impl Services {
    /// Creates the services and starts their background tasks, which run until the server stops.
    pub(crate) fn start(config: &MosaConfig, context: &FrontendContext) -> Self {
        let FrontendContext { cluster, drain, tasks } = context;
        let bandwidth = Arc::new(DeviceBandwidth::new(cluster.relay.clone()));
        let attempts = Arc::new(CodeAttemptLimiter::new());
        let store = FileStore::new(cluster, config.request_timeout);
        let upload_matcher = Arc::new(UploadMatcher::new(store.clone()));
        let auth = Arc::new(Authorizer::new(cluster, config, &bandwidth));
        let urls =
            Arc::new(PublicUrlCache::new(config.public_url.clone(), config.websocket_url.clone()));
        let challenges = Arc::new(ChallengeService::new(cluster, config, &auth));
        let verifier = Arc::new(KeyVerifier::new(config, &challenges));
        let key_packages = Arc::new(KeyPackageService::new(cluster, config));
        let users = Arc::new(UserService::new(cluster, config));
        let delegations = DelegationVerifier::new(cluster, &challenges, &users);
        let cleanup = Arc::new(DeviceCleanup::new(cluster, &key_packages, &users));
        let recovery =
            Arc::new(RecoveryService::new(cluster, config, &verifier, &attempts, &cleanup));
        let takeovers = Arc::new(TakeoverService::new(cluster, config, &cleanup));
        let contacts = Arc::new(ContactService::new(cluster, config));
        let push = Arc::new(PushService::new(cluster, config, &contacts));
        let sent = Arc::new(SentFiles::new(cluster, config));
        let builder = Arc::new(MessageBuilder::new(cluster, &upload_matcher));
        let downloads = Arc::new(DownloadService::new(config, store.clone()));
        let groups = Arc::new(GroupService::new(cluster, config, &users, &store, &downloads));
        let members = (&users, &groups);
        let registration = RegistrationService::new(
            cluster, config, &auth, &verifier, &recovery, &takeovers, members,
        );

        watch_entity_lists(context, upload_matcher, takeovers.clone());
        spawn_background_tasks(tasks, &push, &bandwidth);

        Self {
            status: StatusService::new(cluster, config, &urls, drain).into(),
            registration: Arc::new(registration),
            invitations: InvitationService::new(cluster, config).into(),
            api_keys: ApiKeyService::new(cluster, config, &auth, &push).into(),
            messages: MessageService::new(cluster, config, &urls, &sent, &builder, drain).into(),
            uploads: UploadService::new(cluster, &auth, &contacts, store).into(),
            sse: SseService::new(cluster, config, &urls, drain).into(),
            sockets: SocketService::new(
                cluster,
                config,
                (&auth, delegations),
                &bandwidth,
                &urls,
                &builder,
                &groups,
            )
            .into(),
            device_admin: DeviceAdminService::new(cluster, config, &sent, &users, &groups).into(),
            imports: ImportService::new(cluster, config).into(),
            claims: ClaimService::new(cluster, config, &key_packages, &users).into(),
            authorizer: auth,
            key_packages,
            users,
            challenges,
            downloads,
            groups,
            recovery,
            takeovers,
            contacts,
            push,
        }
    }
}

fn spawn_background_tasks(
    tasks: &Supervisor,
    push: &Arc<PushService>,
    bandwidth: &Arc<DeviceBandwidth>,
) {
    let state = (push.clone(), tasks.clone());
    tasks.spawn_restarting("mosa-push-dispatcher", state, |(push, tasks)| push.run(tasks));
    let watch = DeviceBandwidth::watch_settings;
    tasks.spawn_restarting("bandwidth-settings", bandwidth.clone(), watch);
}

/// Starts watching two replicated lists for changes. The first lists the devices that upload files
/// without naming a recipient. The second lists the requests to move a device id to a new key.
fn watch_entity_lists(
    context: &FrontendContext,
    upload_matcher: Arc<UploadMatcher>,
    takeovers: Arc<TakeoverService>,
) {
    context.watch_entity("upload-senders", files::sender_list_entity(), move || {
        let upload_matcher = Arc::clone(&upload_matcher);
        async move { upload_matcher.refresh_senders().await }
    });
    context.watch_entity("takeover-gauge", takeover_requests::list_entity(), move || {
        let takeovers = Arc::clone(&takeovers);
        async move { takeovers.update_takeover_gauge().await }
    });
}
