//! Builds the node's protocol frontends from the configuration.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use heliograph_acme as acme;
pub(crate) use heliograph_acme::{AcmeFrontend, CertificateState, OrderFailure};
use heliograph_admin::{self as admin, AdminFrontend, AdminToken, AuditOutput, OidcConfig};
pub(crate) use heliograph_admin::{ClusterCa, METRICS};
use heliograph_cluster_api::entities::HandlerRegistry;
use heliograph_mesh::{self as mesh, BillingConfig, ExternalIssuer, IssuerKeys, MeshFrontend};
pub(crate) use heliograph_mesh::{ChannelConfig, Plan, WebAccess};
use heliograph_mosa::{self as mosa, MosaFrontend, TurnSecret};
use heliograph_mosaic::{self as mosaic, MosaicFrontend};
pub(crate) use heliograph_mosaic::{FailurePolicy, InboxPolicy, StorageLimits, UserPolicy};
use heliograph_server::{Frontend, HealthFrontend, Security};
pub(crate) use heliograph_web::OperatorInfo;
use heliograph_web::{EnabledFrontends, WebFrontend};
use metrics_exporter_prometheus::PrometheusHandle;
use zeroize::Zeroizing;

use crate::{
    config::{BillingSection, ChannelSection, Config, IssuerSection, MosaicSection, OidcSection},
    exit::{ExitError, ExitReason, OrExit as _},
    pki::certificate,
};

/// Names of the frontends' histogram metrics that measure durations of up to a day, and therefore
/// need larger buckets.
pub(crate) const LONG_DURATION_HISTOGRAMS: &[&str] = mesh::LONG_DURATION_HISTOGRAMS;

/// Builds all frontends (the servers for the individual protocols) that the configuration enables.
///
/// `recorder` provides the metrics. `acme` obtains TLS certificates. `security` returns the TLS
/// settings for the ports that clients connect to. `write_audit_line` outputs audit records.
pub(crate) fn build(
    config: &Config,
    recorder: PrometheusHandle,
    acme: Option<AcmeFrontend>,
    security: impl Fn() -> Security,
    write_audit_line: fn(&str),
) -> Result<Vec<Box<dyn Frontend>>, ExitError> {
    let health = HealthFrontend::new(recorder, config.metrics.allowed_cidrs.clone());
    let mut frontends: Vec<Box<dyn Frontend>> =
        vec![Box::new(health), Box::new(build_mosa(config)?), Box::new(build_web_app(config)?)];
    if let Some(token) = load_admin_token(config)? {
        let output = AuditOutput { node: config.node.id, write_line: write_audit_line };
        let admin = AdminFrontend::new(token).with_oidc(load_oidc(&config.admin.oidc)?);
        frontends.push(Box::new(admin.with_audit_output(output)));
    }
    if let Some(acme) = acme {
        frontends.push(Box::new(acme));
    }
    if let Some(mut mesh) = mesh_config(config)? {
        mesh.security = security();
        frontends.push(Box::new(build_mesh(mesh)?));
    }
    if let Some(listen) = config.mosaic.listen {
        let MosaicSection { roles, users, inbox, urls, dht_bootstrap_nodes, .. } =
            config.mosaic.clone();
        let storage = config.mosaic.storage_limits();
        let config = mosaic::MosaicConfig {
            roles,
            users,
            inbox,
            urls,
            dht_bootstrap_nodes,
            storage,
            admission_webhook: load_admission_webhook(config)?,
            ..mosaic::MosaicConfig::new(listen)
        };
        frontends.push(Box::new(MosaicFrontend(config)));
    }
    Ok(frontends)
}

/// Collects the handlers that apply changes to the frontends' replicated objects (entities), such
/// as accounts and uploads.
///
/// The handlers of disabled frontends are included. Another node may have such a frontend enabled,
/// and this node may lead a shard that the frontend uses.
pub(crate) fn entity_handlers(
    frontends: &[Box<dyn Frontend>],
) -> Result<HandlerRegistry, ExitError> {
    let mut handlers: Vec<_> =
        frontends.iter().flat_map(|frontend| frontend.entity_handlers()).collect();
    for fallback in [
        acme::entity_handlers(),
        admin::entity_handlers(),
        mesh::entity_handlers(),
        mosaic::entity_handlers(),
    ]
    .concat()
    {
        if handlers.iter().all(|handler| handler.kind() != fallback.kind()) {
            handlers.push(fallback);
        }
    }
    HandlerRegistry::new(handlers).or_exit(ExitReason::Configuration)
}

/// Validates the configuration of every frontend.
pub(crate) fn validate_config(config: &Config) -> Result<(), ExitError> {
    build_mosa(config)?;
    build_web_app(config)?;
    build_acme(config)?;
    mesh_config(config)?.map(build_mesh).transpose()?;
    load_admission_webhook(config)?;
    load_oidc(&config.admin.oidc)?;
    load_admin_token(config).map(drop)
}

/// Builds the ACME frontend. Returns `None` if `acme.names` is empty.
pub(crate) fn build_acme(config: &Config) -> Result<Option<AcmeFrontend>, ExitError> {
    let acme = &config.acme;
    if acme.names.is_empty() {
        return Ok(None);
    }
    let roots_pem = acme.ca_file.as_ref().map(fs::read).transpose();
    let acme = acme::AcmeConfig {
        names: acme.names.iter().map(|name| name.to_ascii_lowercase()).collect(),
        directory_url: acme.directory.clone(),
        contact: acme.contact.clone(),
        roots_pem: roots_pem
            .context("`acme.ca-file`")
            .or_exit(ExitReason::Configuration)?
            .unwrap_or_default(),
        http_listen: acme.http_listen,
        public_url: config.client.public_url.clone().filter(|url| url.starts_with("https:")),
        is_only_node: config.cluster.seeds.is_empty()
            && matches!(&config.cluster.members[..], [only] if only.id == config.node.id),
    };
    AcmeFrontend::new(acme).context("`acme.ca-file`").or_exit(ExitReason::Configuration).map(Some)
}

/// Returns the host names of the client certificate. An unreadable certificate is reported later,
/// when the listener starts.
fn certificate_hosts(config: &Config) -> Vec<String> {
    let pem = config.client.certificate_file.as_ref().and_then(|path| fs::read(path).ok());
    let hosts = pem.and_then(|pem| certificate::hosts(&pem).ok());
    hosts.unwrap_or_else(|| match config.acme.names.is_empty() && config.https_issuer().is_some() {
        true => config.https_names(),
        false => config.acme.names.clone(),
    })
}

fn build_mosa(config: &Config) -> Result<MosaFrontend, ExitError> {
    let client = &config.client;
    let mut mosa_config = mosa::MosaConfig {
        signature_texts: client.registration_signature_texts.clone(),
        public_url: client.public_url.clone(),
        hosts: certificate_hosts(config),
        websocket_url: client.websocket_url.clone(),
        ..mosa::MosaConfig::default()
    };
    mosa_config.turn_secret = load_turn_secret(config)?;
    let push = &config.push;
    mosa_config.push.networks.clone_from(&push.allowed_private_networks);
    mosa_config.push.contact = push_contact(config);
    MosaFrontend::new(mosa_config).context("`client`").or_exit(ExitReason::Configuration)
}

/// Builds the Meshtastic configuration without TLS settings. Returns `None` if Meshtastic is
/// disabled.
fn mesh_config(config: &Config) -> Result<Option<mesh::MeshConfig>, ExitError> {
    let section = &config.mesh;
    let Some(listen) = section.listen else { return Ok(None) };
    let mut mesh = mesh::MeshConfig::new(listen);
    let has_single_channel = section.channel != mesh.channel || section.channel_key_file.is_some();
    if has_single_channel && !section.channels.is_empty() {
        let message = "`mesh.channels` cannot be combined with `mesh.channel` or \
             `mesh.channel-key-file`; move that channel into the list";
        return Err(anyhow::anyhow!(message)).or_exit(ExitReason::Configuration);
    }
    let load = |channel| load_channel(channel, &mesh.channel_key);
    mesh.channels = section.channels.iter().map(load).collect::<Result<_, _>>()?;
    mesh.channel.clone_from(&section.channel);
    if let Some(path) = &section.channel_key_file {
        mesh.channel_key = read_config_file("mesh.channel-key-file", path)?;
    }
    mesh.trusted_networks.clone_from(&section.trusted_networks);
    mesh.networks.clone_from(&section.allowed_private_networks);
    mesh.max_hops = section.max_hops;
    mesh.blocked_words.clone_from(&section.blocked_words);
    mesh.spam_filter = section.spam_filter;
    mesh.plans.clone_from(&section.plans);
    mesh.issuers = section.issuers.iter().map(load_issuer).collect::<Result<_, _>>()?;
    mesh.contact = push_contact(config);
    mesh.billing = load_billing(&section.billing)?;
    mesh.public_url.clone_from(&config.client.public_url);
    Ok(Some(mesh))
}

/// Returns the contact URL given to push services: the operator's email address, or else the public
/// HTTPS URL.
fn push_contact(config: &Config) -> Option<String> {
    let contact = config.push.contact.as_ref().map(|contact| format!("mailto:{contact}"));
    contact.or(config.client.public_url.clone().filter(|url| url.starts_with("https:")))
}

/// Loads the settings and the key of a Meshtastic channel.
fn load_channel(section: &ChannelSection, default_key: &str) -> Result<ChannelConfig, ExitError> {
    let key = match &section.key_file {
        Some(path) => read_config_file("mesh.channels.key-file", path)?,
        None => default_key.to_owned(),
    };
    Ok(ChannelConfig {
        id: section.id.as_ref().unwrap_or(&section.name).clone(),
        name: section.name.clone(),
        key,
        modem_preset: section.modem_preset.clone(),
        web_access: section.web_access,
        post_airtime: section.post_airtime,
    })
}

/// Loads the settings of an external identity provider, whose tokens authenticate Meshtastic web
/// users.
fn load_issuer(section: &IssuerSection) -> Result<ExternalIssuer, ExitError> {
    let keys = match (&section.jwks_url, &section.secret_file) {
        (Some(url), None) => IssuerKeys::Url(url.clone()),
        (None, Some(path)) => {
            let secret = read_config_file("mesh.issuers.secret-file", path)?;
            IssuerKeys::Secret(secret.trim().to_owned().into())
        }
        _ => {
            let message = "each entry of `mesh.issuers` must set exactly one of `jwks-url` and \
                 `secret-file`";
            return Err(anyhow::anyhow!(message)).or_exit(ExitReason::Configuration);
        }
    };
    let (issuer, audience) = (section.issuer.clone(), section.audience.clone());
    Ok(ExternalIssuer { issuer, audience, keys })
}

/// Loads the billing settings and secrets. Returns `None` if billing is disabled.
fn load_billing(section: &BillingSection) -> Result<Option<BillingConfig>, ExitError> {
    let Some(url) = section.url.clone() else { return Ok(None) };
    let read_secret = |key: &str, path: &Option<PathBuf>| -> Result<Zeroizing<String>, ExitError> {
        let path = path.as_ref().with_context(|| format!("`{key}` is missing"));
        read_config_file(key, path.or_exit(ExitReason::Configuration)?).map(Zeroizing::new)
    };
    let api_key = read_secret("mesh.billing.api-key-file", &section.api_key_file)?;
    let secrets = read_secret("mesh.billing.webhook-secret-file", &section.webhook_secret_file)?;
    let secrets = secrets.lines().map(str::trim).filter(|line| !line.is_empty());
    Ok(Some(BillingConfig {
        url,
        store_id: section.store.clone(),
        currency: section.currency.clone(),
        api_key,
        webhook_secrets: secrets.map(|line| line.to_owned().into()).collect(),
    }))
}

fn build_mesh(config: mesh::MeshConfig) -> Result<MeshFrontend, ExitError> {
    MeshFrontend::new(config).context("`mesh`").or_exit(ExitReason::Configuration)
}

fn build_web_app(config: &Config) -> Result<WebFrontend, ExitError> {
    let frontends = EnabledFrontends {
        mesh: config.mesh.listen.is_some(),
        mosaic: config.mosaic.listen.is_some(),
    };
    WebFrontend::new(&config.operator, frontends)
        .context("`operator`")
        .or_exit(ExitReason::Configuration)
}

/// Loads the secret that the nodes share with the TURN servers, which relay audio and video calls.
/// Returns `None` if no secret is configured.
fn load_turn_secret(config: &Config) -> Result<Option<TurnSecret>, ExitError> {
    let Some(path) = &config.calls.turn_secret_file else { return Ok(None) };
    let text = read_config_file("calls.turn-secret-file", path)?;
    Ok(Some(TurnSecret::from_text(&text)))
}

/// Loads the settings of Mosaic's admission webhook. Returns `None` if the webhook is disabled.
fn load_admission_webhook(
    config: &Config,
) -> Result<Option<mosaic::AdmissionWebhookConfig>, ExitError> {
    let (section, key) = (&config.mosaic.admission, "mosaic.admission.secret-file");
    let Some(url) = &section.url else { return Ok(None) };
    let is_http = |url: &http::Uri| matches!(url.scheme_str(), Some("http" | "https"));
    let url = url
        .parse()
        .ok()
        .filter(is_http)
        .context("`mosaic.admission.url` must be a URL that begins with http:// or https://")
        .or_exit(ExitReason::Configuration)?;
    let advice =
        || format!("`{key}` must name a file with the output of `openssl rand -base64 32`");
    let path = section.secret_file.as_ref().with_context(advice);
    let text = Zeroizing::new(read_config_file(key, path.or_exit(ExitReason::Configuration)?)?);
    let secret = mosaic::WebhookSecret::from_text(&text).with_context(advice);
    Ok(Some(mosaic::AdmissionWebhookConfig {
        url,
        secret: secret.or_exit(ExitReason::Configuration)?,
        timeout: section.timeout,
        on_failure: section.on_failure,
    }))
}

/// Loads the admin token. Returns `None` if the admin API is disabled.
fn load_admin_token(config: &Config) -> Result<Option<AdminToken>, ExitError> {
    let Some(path) = &config.admin.token_file else { return Ok(None) };
    let key = "admin.token-file";
    AdminToken::from_text(&read_config_file(key, path)?)
        .with_context(|| format!("`{key}`: {}", path.display()))
        .or_exit(ExitReason::Configuration)
        .map(Some)
}

/// Loads the settings of the console's single sign-on. Returns `None` if it is disabled.
fn load_oidc(section: &OidcSection) -> Result<Option<OidcConfig>, ExitError> {
    let section = section.clone();
    let Some(issuer) = section.issuer else { return Ok(None) };
    let invalid =
        |message: String| Err(anyhow::anyhow!(message)).or_exit(ExitReason::Configuration);
    let (Some(client_id), Some(console_url)) = (section.client_id, section.console_url) else {
        return invalid(
            "`admin.oidc.issuer` requires `admin.oidc.client-id` and `admin.oidc.console-url`"
                .into(),
        );
    };
    for (key, url) in [("issuer", &issuer), ("console-url", &console_url)] {
        if !OidcConfig::is_valid_url(url) {
            return invalid(format!(
                "invalid value `{url}`: `admin.oidc.{key}` must be a URL without a query that begins \
                 with https://, or with http:// on a loopback address"
            ));
        }
    }
    if [&section.admins, &section.operators, &section.viewers].iter().all(|it| it.is_empty()) {
        return invalid(
            "no user could sign in: set `admin.oidc.admins`, `admin.oidc.operators` or \
             `admin.oidc.viewers`"
                .into(),
        );
    }
    let read = |path: PathBuf| read_config_file("admin.oidc.client-secret-file", &path);
    let secret = section.client_secret_file.map(read).transpose()?.map(Zeroizing::new);
    Ok(Some(OidcConfig {
        issuer,
        client_id,
        client_secret: secret.map(|secret| secret.trim().to_owned().into()),
        console_url,
        scopes: section.scopes,
        name_claim: section.name_claim,
        role_claim: section.role_claim,
        admins: section.admins,
        operators: section.operators,
        viewers: section.viewers,
        session_lifetime: section.session_lifetime,
    }))
}

/// Reads the file at `path`. Errors name the configuration key `key`.
fn read_config_file(key: &str, path: &Path) -> Result<String, ExitError> {
    fs::read_to_string(path)
        .with_context(|| format!("`{key}`: {}", path.display()))
        .or_exit(ExitReason::Configuration)
}
