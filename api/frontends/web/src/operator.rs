//! Information about the relay's operator that the web app displays.

use askama::Template;
use serde::{Deserialize, Serialize};

/// Optional operator details and map settings for the web app.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct OperatorInfo {
    /// The name of your service. The web app uses it instead of "Heliograph" in its page heading
    /// and as its app name.
    pub name: Option<String>,
    /// The operator's email address, or an `https://` URL of a contact page.
    pub contact: Option<String>,
    /// Terms of service, as plain text or an `https://` URL.
    pub terms: Option<String>,
    /// URL template for map tiles, such as `https://tiles.example.org/{z}/{x}/{y}.png`. The map of
    /// radios is disabled if this is not set. The tile server sees each visitor's IP address and
    /// the area that they view.
    pub map_tiles: Option<String>,
    /// Attribution shown next to the map, as required by the tile server's terms.
    pub map_attribution: Option<String>,
}

/// An invalid value in [`OperatorInfo`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OperatorInfoError {
    /// The contact is neither an email address nor an HTTPS URL.
    #[error("`contact` must be an email address or a URL that begins with \"https://\"")]
    InvalidContact,
    /// The map tile URL is not an HTTPS template with `{z}`, `{x}` and `{y}`.
    #[error(
        "`map-tiles` must be a URL template such as \
         \"https://tiles.example.org/{{z}}/{{x}}/{{y}}.png\""
    )]
    InvalidMapTiles,
}

/// The operator's section of the home page.
#[derive(Template)]
#[template(path = "operator.html")]
struct OperatorSection<'a> {
    /// The target and the text of the contact link.
    contact: Option<(String, &'a str)>,
    /// The translated text before and after the contact link.
    contact_label: (&'a str, &'a str),
    terms: Option<&'a str>,
    terms_label: &'a str,
}

impl OperatorInfo {
    /// Renders the operator's section of the page. `contact` is a translated text with an
    /// `{address}` placeholder, and `terms` is the translated label for the terms.
    pub(crate) fn render_html(
        &self,
        contact: &str,
        terms: &str,
    ) -> Result<String, OperatorInfoError> {
        let link = match self.contact.as_deref() {
            Some(url) if is_https_url(url) => Some((url.to_owned(), url)),
            Some(address) if is_email(address) => Some((format!("mailto:{address}"), address)),
            Some(_) => return Err(OperatorInfoError::InvalidContact),
            None => None,
        };
        let section = OperatorSection {
            contact: link,
            contact_label: contact.split_once("{address}").unwrap_or((contact, "")),
            terms: self.terms.as_deref(),
            terms_label: terms,
        };
        Ok(section.to_string())
    }

    /// Returns the scheme and host of the tile server, or `None` if no map is configured.
    pub(crate) fn tile_origin(&self) -> Result<Option<&str>, OperatorInfoError> {
        let Some(tiles) = &self.map_tiles else { return Ok(None) };
        let has_placeholders =
            ["{z}", "{x}", "{y}"].iter().all(|placeholder| tiles.contains(placeholder));
        let host = tiles.strip_prefix("https://").and_then(|rest| rest.split_once('/'));
        // The tile server's host is inserted into the Content-Security-Policy header. It must not
        // contain separators such as spaces or semicolons, which would change the policy.
        let is_host = |host: &str| {
            !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-:".contains(c))
        };
        match host {
            Some((host, _)) if has_placeholders && is_host(host) => {
                Ok(Some(&tiles[.."https://".len() + host.len()]))
            }
            _ => Err(OperatorInfoError::InvalidMapTiles),
        }
    }
}

fn is_https_url(text: &str) -> bool {
    text.strip_prefix("https://").is_some_and(|rest| !rest.is_empty())
        && !text.contains(char::is_whitespace)
}

/// Returns `true` for a plain email address. Rejects `?`, which could add a subject or recipients
/// to a `mailto:` link.
fn is_email(text: &str) -> bool {
    let is_allowed = |c: char| c.is_alphanumeric() || ".+-_".contains(c);
    text.split_once('@').is_some_and(|(name, host)| {
        [name, host].iter().all(|part| !part.is_empty() && part.chars().all(is_allowed))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_html(contact: &str, terms: &str) -> Result<String, OperatorInfoError> {
        let non_empty = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
        let operator = OperatorInfo {
            contact: non_empty(contact),
            terms: non_empty(terms),
            ..OperatorInfo::default()
        };
        operator.render_html("Contact: {address}", "Terms")
    }

    #[test]
    fn contact_must_be_https_url_or_email() {
        assert_eq!(render_html("", ""), Ok(String::new()));
        let mail = "<p>Contact: <a href=\"mailto:sun@a.org\">sun@a.org</a></p>";
        assert_eq!(render_html("sun@a.org", "").as_deref(), Ok(mail));
        assert!(
            render_html("https://a.org/?a&b", "")
                .unwrap()
                .contains("href=\"https://a.org/?a&#38;b\"")
        );
        for invalid in
            ["a", "@a.org", "a@b@c", "a@b?cc=c@d", "javascript:a@b", "http://a", "https://"]
        {
            assert_eq!(
                render_html(invalid, ""),
                Err(OperatorInfoError::InvalidContact),
                "{invalid}"
            );
        }
    }

    #[test]
    fn tile_url_requires_fixed_https_host_and_placeholders() {
        let server = |tiles: &str| {
            let operator =
                OperatorInfo { map_tiles: Some(tiles.to_owned()), ..OperatorInfo::default() };
            operator.tile_origin().map(|server| server.unwrap().to_owned())
        };
        let expected = Ok("https://tiles.example.org:8443".to_owned());
        assert_eq!(server("https://tiles.example.org:8443/{z}/{x}/{y}.png?key=1"), expected);
        for invalid in [
            "https://tiles.example.org/{z}/{x}.png",
            "http://tiles.example.org/{z}/{x}/{y}.png",
            "https://{z}.example.org/{x}/{y}.png",
            "https://a.org;script-src/{z}/{x}/{y}",
            "https:///{z}/{x}/{y}",
        ] {
            assert_eq!(server(invalid), Err(OperatorInfoError::InvalidMapTiles), "{invalid}");
        }
        assert_eq!(OperatorInfo::default().tile_origin(), Ok(None));
    }

    #[test]
    fn terms_render_as_link_or_escaped_text() {
        let url = "<p><a href=\"https://a.org/terms\">Terms</a></p>";
        assert_eq!(render_html("", "https://a.org/terms").as_deref(), Ok(url));
        let text = render_html("", "Be kind. <script> https://a.org").unwrap();
        assert!(text.contains("<p>Be kind. &#60;script&#62; https://a.org</p>"), "{text}");
    }
}
