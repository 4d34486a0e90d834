//! Decides which proxy a request uses.
//!
//! The choice is the same for the whole process, as the environment variables are. No client can
//! therefore miss the operator's proxy.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::{Arc, LazyLock, Mutex, PoisonError},
};

use http::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::{error::ProxyError, policy::parse_address};

/// The name of the setting in messages.
const SETTING: &str = "`outbound.proxy`";
/// The variables for each scheme, in order of precedence.
const HTTP_VARIABLES: [&str; 4] = ["HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"];
const HTTPS_VARIABLES: [&str; 4] = ["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"];

static PROXIES: LazyLock<Mutex<Arc<Proxies>>> = LazyLock::new(|| {
    let proxies = Proxies::new(ProxySettings::default(), |name| std::env::var(name).ok());
    Mutex::new(Arc::new(proxies.expect("only settings are validated")))
});

/// Sets the proxies for all clients that are created from now on.
pub fn set_proxies(proxies: Proxies) {
    *PROXIES.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(proxies);
}

/// Returns the proxies of this process. By default, they are those of its environment.
pub fn proxies() -> Arc<Proxies> {
    Arc::clone(&PROXIES.lock().unwrap_or_else(PoisonError::into_inner))
}

/// The proxy settings of a node, which take precedence over the environment.
#[derive(Clone, Copy, Default)]
pub struct ProxySettings<'a> {
    /// The URL of the proxy, without credentials.
    pub url: Option<&'a str>,
    /// The credentials for `url`, as `USER:PASSWORD`.
    pub credentials: Option<&'a str>,
    /// The hosts that are called directly, in the format of `NO_PROXY`.
    pub no_proxy: Option<&'a str>,
}

/// The proxies for `http` and `https` URLs.
#[derive(Debug, Default)]
pub struct Proxies {
    http: Option<Rule>,
    https: Option<Rule>,
}

/// The proxy for one scheme.
#[derive(derive_more::Debug)]
struct Rule {
    /// The setting or the environment variable that names the proxy.
    #[debug(skip)]
    source: &'static str,
    /// The proxy's host and port. `None` if its URL is unusable.
    address: Option<String>,
    /// `None` if the URL cannot be parsed.
    #[debug(skip)]
    matcher: Option<Matcher>,
}

impl Proxies {
    /// Combines `settings` with the environment, whose variables `variable` returns.
    ///
    /// An unusable variable is not an error here, because it may be meant for other programs. The
    /// requests that would use it fail instead, and never bypass the proxy.
    ///
    /// # Errors
    /// Returns a [`ProxyError`] if one of the `settings` is invalid.
    pub fn new(
        settings: ProxySettings<'_>,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, ProxyError> {
        let first = |names: &[&'static str]| {
            let mut values = names.iter().filter_map(|&name| Some((name, variable(name)?)));
            values.find(|(_, value)| !value.trim().is_empty())
        };
        let setting = settings.url.map(|url| with_credentials(url, settings.credentials));
        let setting = setting.transpose()?.map(|url| (SETTING, url));
        let inherited = || first(&["NO_PROXY", "no_proxy"]).map(|(_, hosts)| hosts);
        let no_proxy = settings.no_proxy.map(str::to_owned).or_else(inherited).unwrap_or_default();
        // The matcher applies this wildcard to names, but not to IP addresses.
        if no_proxy.split(',').any(|host| host.trim() == "*") {
            return Ok(Self::default());
        }
        let [http, https] = [HTTP_VARIABLES, HTTPS_VARIABLES].map(|names| {
            let (source, url) = setting.clone().or_else(|| first(&names))?;
            Some(Rule::new(source, url.trim(), &no_proxy))
        });
        Ok(Self { http, https })
    }

    /// Describes each proxy without its credentials, or says why it is unusable.
    pub fn describe(&self) -> Vec<Result<String, ProxyError>> {
        let mut sources = BTreeSet::new();
        let rules = self.https.iter().chain(&self.http).filter(|rule| sources.insert(rule.source));
        let descriptions = rules.map(|Rule { source, address, .. }| match address {
            Some(address) => Ok(format!("{address}, from {source}")),
            None => Err(ProxyError::InvalidUrl(source)),
        });
        descriptions.collect()
    }

    /// Returns the proxy for `uri`, or `None` for a direct connection.
    pub(crate) fn select(&self, uri: &Uri) -> Result<Option<Intercept>, ProxyError> {
        let rule = if uri.scheme_str() == Some("https") { &self.https } else { &self.http };
        let rule = rule.as_ref().filter(|_| !is_local(uri.host().unwrap_or_default()));
        let Some(Rule { source, address, matcher }) = rule else { return Ok(None) };
        match matcher.as_ref().map(|matcher| matcher.intercept(uri)) {
            Some(proxy) if proxy.is_none() || address.is_some() => Ok(proxy),
            _ => Err(ProxyError::InvalidUrl(source)),
        }
    }
}

impl Rule {
    fn new(source: &'static str, url: &str, no_proxy: &str) -> Self {
        let proxy = parse_url(url);
        let matcher =
            proxy.as_ref().map(|_| Matcher::builder().all(url).no(no_proxy).build_lossy());
        Self { source, address: proxy.as_ref().and_then(http_address), matcher }
    }
}

/// Parses a proxy's URL as the matcher does, which silently ignores an invalid URL. The result
/// contains no credentials.
fn parse_url(url: &str) -> Option<Uri> {
    // An unescaped character in the password would turn a part of it into the host or the port.
    let authority = url.parse::<Uri>().ok()?.into_parts().authority?;
    if url.matches('@').count() != usize::from(authority.as_str().contains('@')) {
        return None;
    }
    let proxy =
        Matcher::builder().all(url).build_lossy().intercept(&Uri::from_static("http://any/"))?;
    Some(proxy.uri().clone())
}

/// Returns the host and port of an HTTP proxy, or `None` for a SOCKS proxy.
fn http_address(proxy: &Uri) -> Option<String> {
    let is_http = matches!(proxy.scheme_str(), Some("http" | "https"));
    proxy.authority().filter(|_| is_http).map(ToString::to_string)
}

/// Validates the URL of the setting, and inserts the credentials into it.
fn with_credentials(url: &str, credentials: Option<&str>) -> Result<String, ProxyError> {
    if url.contains('@') {
        return Err(ProxyError::CredentialsInUrl);
    }
    let proxy = parse_url(url).ok_or(ProxyError::InvalidUrl(SETTING))?;
    let address = http_address(&proxy).ok_or(ProxyError::InvalidUrl(SETTING))?;
    let Some(credentials) = credentials else { return Ok(url.to_owned()) };
    let line = Some(credentials.trim_end_matches(['\r', '\n'])).filter(|it| !it.contains('\n'));
    let parts = line.and_then(|line| line.split_once(':'));
    let parts: [&str; 2] = parts.ok_or(ProxyError::InvalidCredentials)?.into();
    let [user, password] = parts.map(|part| utf8_percent_encode(part, NON_ALPHANUMERIC));
    Ok(format!("{}://{user}:{password}@{address}", proxy.scheme_str().unwrap_or("http")))
}

/// Returns `true` for this machine and for the metadata services of clouds. A proxy would reach its
/// own instead, and would see the cloud's credentials.
fn is_local(host: &str) -> bool {
    match parse_address(host).map(|address| address.to_canonical()) {
        Some(address) if address.is_loopback() || address.is_unspecified() => true,
        Some(IpAddr::V4(address)) => address.is_link_local(),
        // The second prefix is that of Amazon's metadata and credential services.
        Some(IpAddr::V6(address)) => {
            address.is_unicast_link_local() || address.segments()[..2] == [0xfd00, 0xec2]
        }
        None => {
            let name = host.trim_end_matches('.').to_ascii_lowercase();
            name.rsplit('.').next() == Some("localhost") || name == "metadata.google.internal"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(settings: ProxySettings<'_>, variables: &[(&str, &str)]) -> Proxies {
        let find = |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
        Proxies::new(settings, find).unwrap()
    }

    /// Returns the host of the proxy for `url`, or `direct`.
    fn route(proxies: &Proxies, url: &str) -> String {
        let proxy = proxies.select(&url.parse().unwrap()).unwrap();
        proxy.map_or("direct".to_owned(), |proxy| proxy.uri().host().unwrap().to_owned())
    }

    #[test]
    fn variables_apply_by_scheme_in_both_cases() {
        for (variables, expected) in [
            (&[][..], ["direct", "direct"]),
            (&[("HTTPS_PROXY", "http://a:1")], ["direct", "a"]),
            (&[("http_proxy", "a:1")], ["a", "direct"]),
            (&[("HTTPS_PROXY", ""), ("https_proxy", "a:1"), ("ALL_PROXY", "b:1")], ["b", "a"]),
            (&[("HTTP_PROXY", "a:1"), ("all_proxy", "b:1")], ["a", "b"]),
            (&[("ALL_PROXY", "a:1"), ("NO_PROXY", "x, .example.org")], ["direct", "direct"]),
            (&[("ALL_PROXY", "a:1"), ("no_proxy", "example.org")], ["direct", "direct"]),
            (&[("ALL_PROXY", "a:1"), ("NO_PROXY", "ample.org")], ["a", "a"]),
        ] {
            let proxies = build(ProxySettings::default(), variables);
            let urls = ["http://pay.example.org/", "https://pay.example.org/"];
            assert_eq!(urls.map(|url| route(&proxies, url)), expected, "{variables:?}");
        }
        let wildcard = build(ProxySettings::default(), &[("ALL_PROXY", "a:1"), ("NO_PROXY", "*")]);
        assert_eq!(route(&wildcard, "https://9.9.9.9/"), "direct");
    }

    #[test]
    fn settings_take_precedence_over_variables() {
        let variables = [("HTTPS_PROXY", "a:1"), ("NO_PROXY", "one.example")];
        let url = ProxySettings { url: Some("http://b:1"), ..ProxySettings::default() };
        let both = ProxySettings { no_proxy: Some("two.example"), ..url };
        for (settings, expected) in [(url, ["direct", "b"]), (both, ["b", "direct"])] {
            let proxies = build(settings, &variables);
            let urls = ["https://one.example/", "https://two.example/"];
            assert_eq!(urls.map(|url| route(&proxies, url)), expected);
        }
    }

    #[test]
    fn loopback_and_cloud_metadata_are_never_proxied() {
        let proxies = build(ProxySettings::default(), &[("ALL_PROXY", "a:1")]);
        let hosts = "localhost LOCALHOST. app.localhost 127.0.0.2 [::1] [::ffff:127.0.0.1] 0.0.0.0 \
                     169.254.169.254 169.254.170.23 [fd00:ec2::254] metadata.google.internal";
        for host in hosts.split(' ') {
            assert_eq!(route(&proxies, &format!("http://{host}:80/")), "direct", "{host}");
        }
        for host in ["10.0.0.1", "notlocalhost", "localhost.example.org"] {
            assert_eq!(route(&proxies, &format!("http://{host}/")), "a", "{host}");
        }
    }

    #[test]
    fn unusable_variable_fails_requests_instead_of_bypassing_the_proxy() {
        let invalid = ProxyError::InvalidUrl("ALL_PROXY");
        for url in ["socks5://a:1", "ftp://a", "a b", "http://u:12/3@a:1", "http://u:1@2@a:1"] {
            let proxies = build(ProxySettings::default(), &[("ALL_PROXY", url)]);
            let result = proxies.select(&Uri::from_static("https://pay.example.org/"));
            assert_eq!(result.unwrap_err(), invalid, "{url}");
            assert_eq!(proxies.describe(), [Err(invalid.clone())]);
            assert_eq!(route(&proxies, "http://127.0.0.1/"), "direct");
        }
    }

    #[test]
    fn invalid_settings_are_rejected() {
        for (url, credentials, expected) in [
            ("socks5://a:1", None, ProxyError::InvalidUrl(SETTING)),
            ("http://user:secret@a:1", None, ProxyError::CredentialsInUrl),
            ("http://a:1", Some("secret"), ProxyError::InvalidCredentials),
        ] {
            let settings = ProxySettings { url: Some(url), credentials, no_proxy: None };
            assert_eq!(Proxies::new(settings, |_| None).unwrap_err(), expected);
        }
    }

    #[test]
    fn credentials_are_sent_but_never_shown() {
        let credentials = Some("user:s3/c@r:t\n");
        let from_file = ProxySettings { url: Some("http://a:1"), credentials, no_proxy: None };
        let variable = [("HTTPS_PROXY", "http://user:s3%2Fc%40r%3At@a:1")];
        for proxies in [build(from_file, &[]), build(ProxySettings::default(), &variable)] {
            let proxy = proxies.select(&Uri::from_static("https://b/")).unwrap().unwrap();
            assert_eq!(proxy.basic_auth().unwrap(), "Basic dXNlcjpzMy9jQHI6dA==");
            let shown = format!("{proxies:?} {:?}", proxies.describe());
            assert!(shown.contains("a:1, from ") && !shown.contains("s3"), "{shown}");
        }
    }
}
