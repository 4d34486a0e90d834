//! Loads the private certificate authorities (CAs) that outgoing requests trust.

use std::{env, fs, path::Path};

use anyhow::Context as _;

/// The environment variable of the configuration key `outbound.ca-file`.
const VARIABLE: &str = "HELIOGRAPH_OUTBOUND__CA_FILE";

/// Makes all HTTP clients that are created from now on trust the CAs in the PEM file `path`.
pub fn trust(path: &Path) -> anyhow::Result<()> {
    let pem = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let roots = heliograph_egress::parse_roots(&pem).filter(|roots| !roots.is_empty());
    let roots = roots.with_context(|| {
        format!("{} must contain one or more valid certificates in PEM format", path.display())
    })?;
    heliograph_egress::set_private_roots(roots);
    Ok(())
}

/// Trusts the CAs in the file that the environment names, for commands without a configuration.
pub fn trust_from_environment() -> anyhow::Result<()> {
    let path = env::var_os(VARIABLE).filter(|path| !path.is_empty());
    path.map_or(Ok(()), |path| trust(path.as_ref()).context(VARIABLE))
}
