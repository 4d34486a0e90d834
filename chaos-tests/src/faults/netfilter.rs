//! Creates network partitions with nftables rules that drop incoming packets. Used only inside a
//! private network namespace.

use std::{
    io::Write as _,
    net::IpAddr,
    process::{Command, Stdio},
};

use anyhow::{Context as _, Result, ensure};

use crate::{
    address::{node_ip, proxy_ip},
    namespace,
};

/// The nftables table that holds the partition rules.
const TABLE: &str = "inet heliograph_chaos";

/// The traffic that a partition drops.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DropRules {
    /// The cut links, as `(from, to)` node ids. Each pair blocks one direction.
    pub links: Vec<(u16, u16)>,
    /// The client ports to block, as `(node id, port)` pairs.
    pub clients: Vec<(u16, u16)>,
}

/// Checks that partitions can be created, and would affect no other program.
///
/// # Errors
/// Returns an error outside a private network namespace, or if `nft` is missing or fails.
pub fn check_available() -> Result<()> {
    ensure!(namespace::is_inside(), "partitions require a private network namespace");
    nft(&["list", "tables"], "").map(drop)
}

/// Returns the links between two sets of nodes, in both directions.
pub fn links_between(left: &[u16], right: &[u16]) -> Vec<(u16, u16)> {
    left.iter().flat_map(|a| right.iter().flat_map(|b| [(*a, *b), (*b, *a)])).collect()
}

/// Installs `drop_rules`, replacing any previous rules.
///
/// # Errors
/// Returns an error if `nft` is missing or rejects the rules.
pub fn install(drop_rules: &DropRules) -> Result<()> {
    nft(&["-f", "-"], &ruleset(drop_rules)).map(drop)
}

/// Removes all partition rules.
///
/// # Errors
/// Returns an error if `nft` is missing or fails.
pub fn remove() -> Result<()> {
    nft(&["-f", "-"], &format!("add table {TABLE}\ndelete table {TABLE}\n")).map(drop)
}

/// Returns the number of packets dropped since the rules were installed.
///
/// # Errors
/// Returns an error if `nft` fails or no rules are installed.
pub fn dropped_packets() -> Result<u64> {
    let table: Vec<&str> = ["list", "table"].into_iter().chain(TABLE.split(' ')).collect();
    Ok(sum_packet_counters(&nft(&table, "")?))
}

fn sum_packet_counters(listing: &str) -> u64 {
    let mut words = listing.split_whitespace();
    let mut sum = 0;
    while words.by_ref().any(|word| word == "packets") {
        sum += words.next().and_then(|word| word.parse::<u64>().ok()).unwrap_or(0);
    }
    sum
}

/// Returns an nftables script that replaces the rules in one transaction, so that no packet slips
/// through in between.
fn ruleset(drop_rules: &DropRules) -> String {
    let drop_rule =
        |from: IpAddr, to: IpAddr| format!("    ip saddr {from} ip daddr {to} counter drop\n");
    let mut rules = String::new();
    for &(from, to) in &drop_rules.links {
        rules += &drop_rule(node_ip(from), node_ip(to));
        // Traffic between nodes may pass through proxies, so block that path too. Drop packets that
        // node `from` sends to the proxy of node `to`. Also drop replies that the proxy of node
        // `from` sends to node `to`.
        rules += &drop_rule(node_ip(from), proxy_ip(to));
        rules += &drop_rule(proxy_ip(from), node_ip(to));
    }
    for &(node, port) in &drop_rules.clients {
        rules += &format!("    ip daddr {} tcp dport {port} counter drop\n", node_ip(node));
    }
    format!(
        "add table {TABLE}\ndelete table {TABLE}\ntable {TABLE} {{\n  chain input {{\n    \
         type filter hook input priority 0; policy accept;\n{rules}  }}\n}}\n"
    )
}

fn nft(args: &[&str], input: &str) -> Result<String> {
    let mut child = Command::new("nft")
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("cannot run `nft`: install the Debian package nftables")?;
    let mut stdin = child.stdin.take().context("the stdin of `nft` is not a pipe")?;
    stdin.write_all(input.as_bytes())?;
    drop(stdin);
    let output = child.wait_with_output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "nft: {stderr}");
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_rules_are_directional_and_counters_are_summed() {
        let rules = ruleset(&DropRules { links: vec![(1, 2)], clients: vec![(3, 12_000)] });
        assert!(rules.contains("ip saddr 127.20.0.1 ip daddr 127.20.0.2 counter drop"), "{rules}");
        assert!(!rules.contains("ip saddr 127.20.0.2"), "{rules}");
        assert!(rules.contains("ip daddr 127.20.0.3 tcp dport 12000 counter drop"), "{rules}");
        let listing = "counter packets 3 bytes 180 drop\n  counter packets 4 bytes 1 drop";
        assert_eq!(sum_packet_counters(listing), 7);
    }
}
