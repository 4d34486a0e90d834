//! The cookies of the console's single sign-on.

use std::time::Duration;

use http::{HeaderMap, HeaderValue, header};

/// A cookie that scripts cannot read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cookie {
    name: &'static str,
    same_site: &'static str,
    is_https: bool,
}

impl Cookie {
    /// Returns the cookie that holds a session's secret.
    pub(crate) fn session(is_https: bool) -> Self {
        Self { name: "heliograph-session", same_site: "Strict", is_https }
    }

    /// Returns the cookie that holds an unfinished sign-in. The browser must also send it when it
    /// returns from the identity provider, which is another site.
    pub(crate) fn sign_in(is_https: bool) -> Self {
        Self { name: "heliograph-sign-in", same_site: "Lax", is_https }
    }

    /// Returns the cookie's value in a request.
    pub(crate) fn read(self, headers: &HeaderMap) -> Option<&str> {
        let prefix = format!("{}=", self.full_name());
        let lines = headers.get_all(header::COOKIE).into_iter().map(HeaderValue::as_bytes);
        // The cookies of other applications on this host may contain any bytes.
        let pairs = lines.flat_map(|line| line.split(|byte| *byte == b';'));
        pairs
            .filter_map(|pair| str::from_utf8(pair).ok())
            .find_map(|pair| pair.trim().strip_prefix(&prefix))
    }

    /// Returns the `Set-Cookie` header that stores `value`, which must be URL-safe ASCII.
    pub(crate) fn set(self, value: &str, lifetime: Duration) -> HeaderValue {
        let (name, seconds) = (self.full_name(), lifetime.as_secs());
        let (same_site, secure) = (self.same_site, if self.is_https { "; Secure" } else { "" });
        let text = format!(
            "{name}={value}; Max-Age={seconds}; Path=/; HttpOnly; SameSite={same_site}{secure}"
        );
        text.try_into().expect("the cookie is ASCII")
    }

    /// Returns the `Set-Cookie` header that deletes the cookie.
    pub(crate) fn clear(self) -> HeaderValue {
        self.set("", Duration::ZERO)
    }

    /// Browsers do not let other subdomains set a cookie whose name starts with `__Host-`.
    fn full_name(self) -> String {
        format!("{}{}", if self.is_https { "__Host-" } else { "" }, self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn https_cookie_is_secure_and_cannot_be_set_by_other_hosts() {
        let cookie = Cookie::session(true);
        assert_eq!(
            cookie.set("a", Duration::from_secs(60)),
            "__Host-heliograph-session=a; Max-Age=60; Path=/; HttpOnly; SameSite=Strict; Secure"
        );
        let sent = b"other=\xff; heliograph-session=planted; __Host-heliograph-session=a";
        let headers =
            HeaderMap::from_iter([(header::COOKIE, HeaderValue::from_bytes(sent).unwrap())]);
        assert_eq!(cookie.read(&headers), Some("a"));
    }
}
