//! The doors of a node: the one place that names them.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use heliograph_acme as acme;
pub(crate) use heliograph_acme::Acme;
use heliograph_admin::{self as admin, Admin, AdminToken};
pub(crate) use heliograph_admin::{Authority, METRICS};
use heliograph_contracts::entities::Domains;
pub(crate) use heliograph_mesh::Plan;
use heliograph_mesh::{self as mesh, Billing, IssuerKeys, Mesh, OutsideIssuer};
use heliograph_mosa::{self as mosa, Mosa, TurnSecret};
use heliograph_mosaic::{self as mosaic, Mosaic};
pub(crate) use heliograph_mosaic::{Inbox, StorageLimits, Users};
pub(crate) use heliograph_page::Operator;
use heliograph_page::Page;
use heliograph_server::{Door, Health, Security};
use metrics_exporter_prometheus::PrometheusHandle;
use zeroize::Zeroizing;

use crate::{
    config::{BillingSection, Config, IssuerSection, MosaicSection},
    exit::{Failure, OrExit as _, Reason},
    pki::certificate,
};

/// The histograms of all doors that measure waits of up to a day.
pub(crate) const LONG_WAITS: &[&str] = mesh::LONG_WAITS;

/// All doors that the configuration asks for. `recorder` has what the process measures, `acme` gets certificates,
/// `security` is that of clients.
pub(crate) fn open(
    config: &Config,
    recorder: PrometheusHandle,
    acme: Option<Acme>,
    security: impl Fn() -> Security,
) -> Result<Vec<Box<dyn Door>>, Failure> {
    let health = Health::new(recorder, config.health.watchers.clone());
    let mut doors: Vec<Box<dyn Door>> =
        vec![Box::new(health), Box::new(mosa(config)?), Box::new(page(config)?)];
    if let Some(token) = admin_token(config)? {
        doors.push(Box::new(Admin::new(token)));
    }
    if let Some(acme) = acme {
        doors.push(Box::new(acme));
    }
    if let Some(mut mesh) = mesh(config)? {
        mesh.security = security();
        doors.push(Box::new(opened(mesh)?));
    }
    if let Some(listen) = config.mosaic.listen {
        let MosaicSection { roles, users, inbox, urls, dht, .. } = config.mosaic.clone();
        let storage = config.mosaic.storage();
        let config = mosaic::Config {
            roles,
            users,
            inbox,
            urls,
            dht,
            storage,
            ..mosaic::Config::at(listen)
        };
        doors.push(Box::new(Mosaic(config)));
    }
    Ok(doors)
}

/// Who receives what entities are told. Also those of doors that are closed here: this node may lead shards that the
/// doors of others use.
pub(crate) fn domains(doors: &[Box<dyn Door>]) -> Result<Domains, Failure> {
    let mut domains: Vec<_> = doors.iter().flat_map(|door| door.domains()).collect();
    for closed in [acme::domains(), admin::domains(), mesh::domains(), mosaic::domains()].concat() {
        if domains.iter().all(|open| open.kind() != closed.kind()) {
            domains.push(closed);
        }
    }
    Domains::new(domains).or_exit(Reason::Configuration)
}

/// Checks what the configuration says of them.
pub(crate) fn check(config: &Config) -> Result<(), Failure> {
    mosa(config)?;
    page(config)?;
    acme(config)?;
    mesh(config)?.map(opened).transpose()?;
    admin_token(config).map(drop)
}

/// Who gets the client port's certificate; nobody where that is in a file.
pub(crate) fn acme(config: &Config) -> Result<Option<Acme>, Failure> {
    let acme = &config.acme;
    if acme.names.is_empty() {
        return Ok(None);
    }
    let roots_pem = acme.ca_file.as_ref().map(fs::read).transpose();
    let acme = acme::Config {
        names: acme.names.iter().map(|name| name.to_ascii_lowercase()).collect(),
        directory: acme.directory.clone(),
        contact: acme.contact.clone(),
        roots_pem: roots_pem
            .context("`acme.ca-file`")
            .or_exit(Reason::Configuration)?
            .unwrap_or_default(),
        plain: acme.http_listen,
        public_url: config.client.public_url.clone().filter(|url| url.starts_with("https:")),
    };
    Acme::new(acme).context("`acme.ca-file`").or_exit(Reason::Configuration).map(Some)
}

/// What the client port's certificate is for. One that cannot be read is reported by whoever opens the port.
fn hosts(config: &Config) -> Vec<String> {
    let pem = config.client.certificate_file.as_ref().and_then(|path| fs::read(path).ok());
    let hosts = pem.and_then(|pem| certificate::hosts(&pem).ok());
    hosts.unwrap_or_else(|| config.acme.names.clone())
}

fn mosa(config: &Config) -> Result<Mosa, Failure> {
    let client = &config.client;
    let mut mosa = mosa::Config {
        signature_texts: client.registration_signature_texts.clone(),
        public_url: client.public_url.clone(),
        hosts: hosts(config),
        websocket_url: client.websocket_url.clone(),
        ..mosa::Config::default()
    };
    mosa.turn_secret = turn_secret(config)?;
    let push = &config.push;
    mosa.push.networks.clone_from(&push.networks);
    mosa.push.contact = contact(config);
    Mosa::new(mosa).context("`client`").or_exit(Reason::Configuration)
}

/// The mesh gateway, without a certificate; `None` where there is none.
fn mesh(config: &Config) -> Result<Option<mesh::Config>, Failure> {
    let section = &config.mesh;
    let Some(listen) = section.listen else { return Ok(None) };
    let mut mesh = mesh::Config::at(listen);
    mesh.channel.clone_from(&section.channel);
    if let Some(path) = &section.channel_key_file {
        mesh.channel_key = text("mesh.channel-key-file", path)?;
    }
    mesh.trusted_networks.clone_from(&section.trusted_networks);
    mesh.networks.clone_from(&section.networks);
    mesh.hops_max = section.hops_max;
    mesh.refused_words.clone_from(&section.refused_words);
    mesh.plans.clone_from(&section.plans);
    mesh.issuers = section.issuers.iter().map(issuer).collect::<Result<_, _>>()?;
    mesh.contact = contact(config);
    mesh.billing = billing(&section.billing)?;
    mesh.public_url.clone_from(&config.client.public_url);
    Ok(Some(mesh))
}

/// What push services may write to: the operator, or else where the gateway is.
fn contact(config: &Config) -> Option<String> {
    let contact = config.push.contact.as_ref().map(|contact| format!("mailto:{contact}"));
    contact.or(config.client.public_url.clone().filter(|url| url.starts_with("https:")))
}

/// Who else says who a web user is.
fn issuer(section: &IssuerSection) -> Result<OutsideIssuer, Failure> {
    let keys = match (&section.keys_url, &section.secret_file) {
        (Some(url), None) => IssuerKeys::Url(url.clone()),
        (None, Some(path)) => {
            let secret = text("mesh.issuers.secret-file", path)?;
            IssuerKeys::Secret(secret.trim().to_owned().into())
        }
        _ => {
            let text = "each of `mesh.issuers` has either `keys-url` or `secret-file`";
            return Err(anyhow::anyhow!(text)).or_exit(Reason::Configuration);
        }
    };
    let (issuer, audience) = (section.issuer.clone(), section.audience.clone());
    Ok(OutsideIssuer { issuer, audience, keys })
}

/// Where plans are paid.
fn billing(section: &BillingSection) -> Result<Option<Billing>, Failure> {
    let Some(url) = section.url.clone() else { return Ok(None) };
    let secret = |key: &str, path: &Option<PathBuf>| -> Result<Zeroizing<String>, Failure> {
        let path = path.as_ref().with_context(|| format!("`{key}` is missing"));
        text(key, path.or_exit(Reason::Configuration)?).map(Zeroizing::new)
    };
    let api_key = secret("mesh.billing.api-key-file", &section.api_key_file)?;
    let secrets = secret("mesh.billing.webhook-secret-file", &section.webhook_secret_file)?;
    let secrets = secrets.lines().map(str::trim).filter(|line| !line.is_empty());
    Ok(Some(Billing {
        url,
        store: section.store.clone(),
        currency: section.currency.clone(),
        api_key,
        webhook_secrets: secrets.map(|line| line.to_owned().into()).collect(),
    }))
}

fn opened(mesh: mesh::Config) -> Result<Mesh, Failure> {
    Mesh::new(mesh).context("`mesh`").or_exit(Reason::Configuration)
}

fn page(config: &Config) -> Result<Page, Failure> {
    let reaches_radios = config.mesh.listen.is_some();
    Page::new(&config.operator, reaches_radios).context("`operator`").or_exit(Reason::Configuration)
}

/// What TURN servers and nodes share.
fn turn_secret(config: &Config) -> Result<Option<TurnSecret>, Failure> {
    let Some(path) = &config.calls.turn_secret_file else { return Ok(None) };
    let text = text("calls.turn-secret-file", path)?;
    Ok(Some(TurnSecret::from_text(&text)))
}

/// The operators' token; none where their port stays closed.
fn admin_token(config: &Config) -> Result<Option<AdminToken>, Failure> {
    let Some(path) = &config.admin.token_file else { return Ok(None) };
    let key = "admin.token-file";
    AdminToken::from_text(&text(key, path)?)
        .with_context(|| format!("`{key}`: {}", path.display()))
        .or_exit(Reason::Configuration)
        .map(Some)
}

/// What is in the file that the setting `key` names.
fn text(key: &str, path: &Path) -> Result<String, Failure> {
    fs::read_to_string(path)
        .with_context(|| format!("`{key}`: {}", path.display()))
        .or_exit(Reason::Configuration)
}
