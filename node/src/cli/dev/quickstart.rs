//! Prints the quickstart instructions when the local cluster is ready.

use std::collections::BTreeMap;

use super::layout::DevLayout;
use crate::cli::console::outln;

/// Prints each node's URL and log path, and an example script that sends a message between two
/// devices.
pub(super) fn print(layout: &DevLayout, pids: &BTreeMap<u16, u32>) {
    outln!("\nThe cluster is ready.\n");
    for node in &layout.nodes {
        let pid = pids.get(&node.id).copied().unwrap_or_default();
        outln!(
            "  node {}  {}  pid {pid:<8} log {}",
            node.id,
            node.http_url(),
            node.log_path().display()
        );
    }
    outln!("\nTo send a test message, paste this into a shell:\n");
    for line in render_script(layout).lines() {
        outln!("  {line}");
    }
    outln!("\nTo test failover, stop a node with kill -9. Accepted messages are still delivered.");
    outln!("To simulate a Meshtastic radio, run `heliograph radio` in a second terminal.");
    outln!("Press Ctrl-C to stop the cluster. Run the same command to restart it with its data.");
}

/// Renders the example script. The two devices register on different nodes, and the recipient reads
/// from a third node if there is one.
fn render_script(layout: &DevLayout) -> String {
    let url = |index: usize| layout.nodes[index % layout.nodes.len()].http_url();
    SCRIPT_TEMPLATE
        .replace("{A}", &url(0))
        .replace("{B}", &url(1))
        .replace("{C}", &url(2))
        .replace("{KEY}", EXAMPLE_PUBLIC_KEY)
}

/// The public key from test 1 of RFC 8032. Arbitrary bytes would not be a valid Ed25519 key.
const EXAMPLE_PUBLIC_KEY: &str = "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a";

/// The example script, for bash, dash and zsh. It uses the `:` no-op for comments, because
/// interactive zsh does not support `#` comments.
const SCRIPT_TEMPLATE: &str = r#"A={A} B={B} C={C} run=$(date +%s)
call() { curl -sS -H 'Content-Type: application/json' -H "X-MOSA-Timestamp: $(date +%s)" "$@"; echo; }
key={KEY}
register() { call $1/api/v1/auth/register -d '{"device_id":"'$2'","public_key":"'$key'"}' | sed 's/.*"api_key":"\([^"]*\)".*/\1/'; }
: register two devices on different nodes, using an example public key
alice=$(register $A alice-$run); bob=$(register $B bob-$run)
: alice sends a message, and "queued" means that a majority of replicas stored it
call $A/api/v1/messages/send -H "Authorization: Bearer $alice" -d '{"recipient_id":"bob-'$run'","message_id":"m1","priority":"normal","content":"'$(printf 'hello bob' | base64)'"}'
: bob can receive the message on any node
call $C/api/v1/messages/receive/bob-$run -H "Authorization: Bearer $bob"
: bob acknowledges the message on another node, which deletes it
call $B/api/v1/messages/acknowledge -H "Authorization: Bearer $bob" -d '{"message_ids":["m1"]}'
call $A/api/v1/messages/receive/bob-$run -H "Authorization: Bearer $bob""#;
