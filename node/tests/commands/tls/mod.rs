//! End-to-end tests of TLS: ACME, certificate rotation and reverse proxies.

mod acme;
mod certificates;
mod ipv6;
mod proxies;
