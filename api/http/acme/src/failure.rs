//! Explains a failed order to the operator.

use std::time::Duration;

use crate::AcmeError;

/// The prefix of the problem types in RFC 8555, section 6.7.
const PROBLEM_PREFIX: &str = "urn:ietf:params:acme:error:";

/// A failed attempt to order a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrderFailure {
    /// The error and its causes. It can contain text from the CA.
    pub reason: String,
    /// The change that is most likely to fix the error.
    pub advice: &'static str,
    /// The time until the next attempt.
    pub retry_after: Duration,
}

/// Returns the change that is most likely to fix `error`. `uses_http` says whether the CA validates
/// on port 80 instead of port 443.
pub(crate) fn advice(error: &AcmeError, uses_http: bool) -> &'static str {
    let problem_type = match error {
        AcmeError::ValidationFailed { problem_type, .. } => problem_type,
        AcmeError::Ca(instant_acme::Error::Api(problem)) => &problem.r#type,
        AcmeError::Ca(_) | AcmeError::Timeout => {
            return "Check that this server can reach `acme.directory`, and that its clock is \
                    correct. A private certificate authority also needs `outbound.ca-file`.";
        }
        _ => &None,
    };
    let unreachable = if uses_http {
        "Check that all A and AAAA records of the name point to this server, and that its TCP port \
         80 is open to the Internet."
    } else {
        "Check that all A and AAAA records of the name point to this server, and that its TCP port \
         443 is open to the Internet."
    };
    match problem_type.as_deref().and_then(|name| name.strip_prefix(PROBLEM_PREFIX)) {
        Some("dns") => "Create a DNS record (A or AAAA) that points the name to this server.",
        Some("tls" | "unauthorized" | "incorrectResponse") => {
            "Another server or a proxy probably responded. Check that all A and AAAA records of \
             the name point directly to this server."
        }
        Some("caa") => "Allow this certificate authority in the CAA records of the domain.",
        Some("rateLimited") => "Wait until the rate limit of the certificate authority ends.",
        Some("rejectedIdentifier") => "Use a public DNS name that you control.",
        Some("invalidContact" | "unsupportedContact") => "Correct or remove `acme.contact`.",
        _ if matches!(error, AcmeError::ValidationFailed { .. }) => unreachable,
        _ => {
            "If the error repeats, check the `acme` settings and the status page of the \
              certificate authority."
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_names_the_cause_that_the_ca_reported() {
        for (name, uses_http, expected) in [
            ("dns", false, "DNS record"),
            ("connection", false, "port 443"),
            ("connection", true, "port 80"),
            ("malformed", false, "AAAA records"),
        ] {
            let problem_type = Some(format!("{PROBLEM_PREFIX}{name}"));
            let (name, reason) = (String::new(), String::new());
            let error = AcmeError::ValidationFailed { name, reason, problem_type };
            assert!(advice(&error, uses_http).contains(expected), "{expected}");
        }
    }
}
