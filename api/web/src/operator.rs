//! Who runs the gateway, and what the page says of them.

use serde::{Deserialize, Serialize};

use heliograph_server::escape_html;

/// Who runs the gateway, as far as they want it told.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct OperatorInfo {
    /// What stands over the page, in place of the program's name.
    pub name: Option<String>,
    /// Where they are reached: an e-mail address, or a page that begins with `https://`.
    pub contact: Option<String>,
    /// Under which terms they serve: a text, or a page that begins with `https://`.
    pub terms: Option<String>,
    /// Where a map's tiles are, such as `https://tiles.example.org/{z}/{x}/{y}.png`; without it there is no map.
    pub map_tiles: Option<String>,
    /// Whose map that is: what the server's terms want said beside it.
    pub map_credit: Option<String>,
}

/// What an operator says of themselves cannot be shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OperatorInfoError {
    /// The contact is nothing that a link can lead to.
    #[error("`contact` must be an e-mail address, or begin with \"https://\"")]
    InvalidContact,
    /// No tiles can be found there.
    #[error("`map-tiles` must be like \"https://tiles.example.org/{{z}}/{{x}}/{{y}}.png\"")]
    InvalidMapTiles,
}

impl OperatorInfo {
    /// Their part of the page, with the reader's words: `contact` around `{address}`, and what `terms` are called.
    pub(crate) fn render_html(
        &self,
        contact: &str,
        terms: &str,
    ) -> Result<String, OperatorInfoError> {
        let mut html = String::new();
        if let Some(address) = &self.contact {
            let href = match address {
                url if is_https_url(url) => url.clone(),
                address if is_email(address) => format!("mailto:{address}"),
                _ => return Err(OperatorInfoError::InvalidContact),
            };
            let address = link(&href, address);
            html += &format!("<p>{}</p>", contact.replace("{address}", &address));
        }
        html += &match &self.terms {
            Some(url) if is_https_url(url) => format!("<p>{}</p>", link(url, terms)),
            Some(text) => {
                format!("<details><summary>{terms}</summary><p>{}</p></details>", escape_html(text))
            }
            None => String::new(),
        };
        Ok(html)
    }

    /// The server that has the map's tiles, with its scheme; none where there is no map.
    pub(crate) fn tile_origin(&self) -> Result<Option<&str>, OperatorInfoError> {
        let Some(tiles) = &self.map_tiles else { return Ok(None) };
        let has_placeholders =
            ["{z}", "{x}", "{y}"].iter().all(|placeholder| tiles.contains(placeholder));
        let host = tiles.strip_prefix("https://").and_then(|rest| rest.split_once('/'));
        // It stands in a header beside others.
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

fn link(href: &str, text: &str) -> String {
    format!("<a href=\"{}\">{}</a>", escape_html(href), escape_html(text))
}

fn is_https_url(text: &str) -> bool {
    text.strip_prefix("https://").is_some_and(|rest| !rest.is_empty())
        && !text.contains(char::is_whitespace)
}

/// What leads to a mail and to nothing else: without a `?`, which would begin its subject and more recipients.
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
                .contains("href=\"https://a.org/?a&amp;b\"")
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
        assert!(text.contains("<p>Be kind. &lt;script&gt; https://a.org</p>"), "{text}");
    }
}
