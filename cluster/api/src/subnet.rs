//! IP networks in CIDR notation, such as `10.0.0.0/8`, or single addresses.

use std::{net::IpAddr, str::FromStr};

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::text::impl_text_conversions;

/// An IPv4 or IPv6 network.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema, Display,
)]
#[display("{address}/{prefix_len}")]
#[serde(try_from = "String", into = "String")]
#[schemars(extend("x-type" = "network", "pattern" = "^[0-9a-fA-F.:]+(/[0-9]+)?$"))]
pub struct Subnet {
    address: IpAddr,
    prefix_len: u8,
}

/// The text is not a valid [`Subnet`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected an IP address or a network such as 10.0.0.0/8 or fd00::/8")]
pub struct ParseSubnetError;

impl Subnet {
    /// The IPv4 and IPv6 loopback networks.
    pub const LOOPBACK: [Self; 2] = [
        Self { address: IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 0)), prefix_len: 8 },
        Self { address: IpAddr::V6(std::net::Ipv6Addr::LOCALHOST), prefix_len: 128 },
    ];

    /// Returns the loopback networks and the private address ranges of RFC 1918, 4193 and 6598.
    pub fn private() -> Vec<Self> {
        let networks =
            ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"];
        let networks = networks.map(|network| {
            network.parse().expect("the hard-coded private address ranges are valid networks")
        });
        Self::LOOPBACK.into_iter().chain(networks).collect()
    }

    /// Returns `true` if the network contains `address`. An IPv4-mapped IPv6 address counts as
    /// IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        match (self.address, address.to_canonical()) {
            (IpAddr::V4(network), IpAddr::V4(other)) => {
                let differing_bits = u32::from(network) ^ u32::from(other);
                differing_bits.leading_zeros() >= u32::from(self.prefix_len)
            }
            (IpAddr::V6(network), IpAddr::V6(other)) => {
                let differing_bits = u128::from(network) ^ u128::from(other);
                differing_bits.leading_zeros() >= u32::from(self.prefix_len)
            }
            // The network itself may be written in IPv4-mapped form. Others, such as `::/0`, contain
            // no IPv4 addresses.
            (IpAddr::V6(network), IpAddr::V4(other)) if self.prefix_len >= 96 => {
                let differing_bits = u128::from(network) ^ u128::from(other.to_ipv6_mapped());
                differing_bits.leading_zeros() >= u32::from(self.prefix_len)
            }
            _ => false,
        }
    }

    /// Returns the prefix length. An IPv4-mapped network counts as IPv4.
    pub(crate) fn prefix_len(&self) -> u8 {
        let is_mapped = self.address.to_canonical().is_ipv4() && self.prefix_len >= 96;
        self.prefix_len - if is_mapped { 96 } else { 0 }
    }

    /// Returns `true` if any of `subnets` contains `address`.
    pub fn any_contains(subnets: &[Self], address: IpAddr) -> bool {
        subnets.iter().any(|subnet| subnet.contains(address))
    }
}

impl FromStr for Subnet {
    type Err = ParseSubnetError;

    fn from_str(text: &str) -> Result<Self, ParseSubnetError> {
        let (address, prefix_len) =
            text.split_once('/').map_or((text, None), |(a, b)| (a, Some(b)));
        let address: IpAddr = address.parse().map_err(|_| ParseSubnetError)?;
        let max_prefix_len = if address.is_ipv4() { 32 } else { 128 };
        let prefix_len = prefix_len.map_or(Ok(max_prefix_len), |prefix_len| {
            prefix_len.parse().map_err(|_| ParseSubnetError)
        })?;
        if prefix_len > max_prefix_len {
            Err(ParseSubnetError)
        } else {
            Ok(Self { address, prefix_len })
        }
    }
}

impl_text_conversions!(Subnet);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnet_contains_only_addresses_with_matching_prefix() {
        let contains = |subnet: &str, address: &str| {
            subnet.parse::<Subnet>().unwrap().contains(address.parse().unwrap())
        };
        assert!(contains("10.1.0.0/16", "10.1.255.255") && !contains("10.1.0.0/16", "10.2.0.0"));
        assert!(contains("10.1.0.1", "10.1.0.1") && !contains("10.1.0.1", "10.1.0.2"));
        assert!(contains("0.0.0.0/0", "255.1.1.1") && !contains("0.0.0.0/0", "::1"));
        assert!(contains("fd00::/8", "fdff::1") && !contains("fd00::/8", "fe00::1"));
        assert!(contains("10.0.0.0/8", "::ffff:10.1.1.1"));
        assert!(contains("::ffff:10.0.0.0/104", "10.1.1.1") && !contains("::/0", "10.1.1.1"));
        assert!(!contains("::ffff:10.0.0.0/104", "11.0.0.1") && !contains("::1", "0.0.0.1"));
        for invalid in ["", "10.0.0.0/33", "10.0.0.0/", "10.0.0.0/-1", "::/129", "localhost"] {
            assert_eq!(invalid.parse::<Subnet>(), Err(ParseSubnetError), "{invalid}");
        }
    }
}
