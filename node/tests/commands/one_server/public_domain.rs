//! Follows an operator who sets up a public server with the default ports and directories. Pebble,
//! the test server from Let's Encrypt, is the certificate authority.

use std::{fs, process::Command};

use serde_json::json;

use super::{
    Daemon, READY, eventually_succeed, fail,
    machine::{MEMORY_BYTES, Machine},
    succeed,
};

const DOMAIN: &str = "relay.example.org";
const NEW_DOMAIN: &str = "chat.example.org";
/// The log message that starts each order.
const ORDERING: &str = "ordering ACME certificate";

/// Starts Pebble and a DNS server without records. Saves the root of the certificates that Pebble
/// issues as `root.crt`.
fn start_pebble(machine: &Machine) -> [Daemon; 2] {
    succeed(&mut machine.command("heliograph init-tls --dir pebble --node 1=127.0.0.1"));
    let config = json!({ "pebble": {
        "listenAddress": "127.0.0.1:14000",
        "managementListenAddress": "127.0.0.1:15000",
        "certificate": "pebble/node-1-https.crt",
        "privateKey": "pebble/node-1-https.key",
        "httpPort": 80,
        "tlsPort": 443,
    }});
    fs::write(machine.path("pebble.json"), config.to_string()).unwrap();
    let dns = "pebble-challtestsrv -defaultIPv4= -defaultIPv6= -http01= -https01= -tlsalpn01=";
    let pebble = "env PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 \
                  pebble -config pebble.json -dnsserver 127.0.0.1:8053";
    let daemons = [
        Daemon::spawn(&mut machine.command(dns), &machine.path("dns.log")),
        Daemon::spawn(&mut machine.command(pebble), &machine.path("pebble.log")),
    ];
    curl(machine, "--cacert pebble/client-ca.crt -o root.crt https://127.0.0.1:15000/roots/0");
    daemons
}

/// Runs curl until the request succeeds, and returns the response body.
fn curl(machine: &Machine, args: &str) -> String {
    eventually_succeed(&mut machine.command(&format!("curl -fsS --noproxy * {args}")))
}

fn add_dns_record(machine: &Machine, name: &str) {
    let record = json!({ "host": name, "addresses": ["127.0.0.1"] });
    curl(machine, &format!("-d {record} http://127.0.0.1:8055/add-a"));
}

fn serve(machine: &Machine, domain: &str) -> Daemon {
    let mut command = machine.limited_command(&format!("heliograph serve --domain {domain}"));
    Daemon::spawn(use_pebble(machine, &mut command), &machine.path("server.log"))
}

fn use_pebble<'a>(machine: &Machine, command: &'a mut Command) -> &'a mut Command {
    command.env("HELIOGRAPH_ACME__DIRECTORY", "https://127.0.0.1:14000/dir");
    command.env("HELIOGRAPH_OUTBOUND__CA_FILE", machine.path("pebble/client-ca.crt"))
}

/// Runs a client command as `device`, trusting only the certificates that Pebble issues.
fn client(machine: &Machine, domain: &str, device: &str, command: &str) -> String {
    succeed(&mut machine.command(&format!(
        "heliograph {command} --url https://{domain} --ca-file root.crt --device {device} \
         --key-file {device}.key"
    )))
}

/// Registers Alice and Bob, and makes each a contact of the other.
fn introduce_alice_and_bob(machine: &Machine) {
    let contact = |command: &str, device: &str| {
        let line =
            format!("heliograph contact {command} --device {device} --key-file {device}.key");
        succeed(&mut machine.command(&line))
    };
    for (device, other) in [("alice", "bob"), ("bob", "alice")] {
        client(machine, DOMAIN, device, "receive");
        let shown = contact("show", device);
        let link = shown.split_whitespace().find(|word| word.starts_with("heliograph:")).unwrap();
        contact(&format!("add {link}"), other);
    }
}

fn assert_operator_commands_need_no_flags(machine: &Machine) {
    let run = |line: &str| succeed(&mut machine.command(&format!("heliograph {line}")));
    eventually_succeed(&mut machine.command("heliograph cluster status"));
    assert!(run("doctor").contains("relay.example.org points to 127.0.0.1"));
    // The machine reaches its certificate authority, but no push service.
    let doctor = succeed(use_pebble(machine, &mut machine.command("heliograph doctor")));
    for finding in ["ok       acme ", "warning  push ", "warning  user-push "] {
        assert!(doctor.contains(finding), "{doctor}");
    }
    let public_key = run("backup keygen --private-key-file backup.key");
    let backup = run(&format!("backup --into backups --public-key {}", public_key.trim()));
    assert!(backup.contains("2 devices, 1 message"), "{backup}");
    run("cluster set registration invite");
    assert!(curl(machine, "http://127.0.0.1:7401").contains("Admin token"));
}

#[test]
#[ignore = "requires pebble"]
fn interop_public_server_starts_with_one_command_in_one_gigabyte() {
    let machine = Machine::new(&[DOMAIN, NEW_DOMAIN]);
    let _pebble = start_pebble(&machine);

    let unprivileged = "setpriv --bounding-set=-net_bind_service heliograph serve --domain a.org";
    let error = fail(&mut machine.command(unprivileged), 3);
    assert!(error.contains(":443") && error.contains("sudo setcap"), "{error}");

    // The DNS record does not exist yet.
    let server = serve(&machine, DOMAIN);
    let output = server.wait_for("Restart it to try again at once.");
    assert!(output.contains("AAAA") && !output.contains(READY), "{output}");
    assert!(output.contains(&format!("memory_bytes={MEMORY_BYTES}")), "no limit: {output}");
    server.stop();

    add_dns_record(&machine, DOMAIN);
    let server = serve(&machine, DOMAIN);
    let output = server.wait_for(READY);
    for expected in ["https://relay.example.org\n", "/var/lib/heliograph/admin-token", ORDERING] {
        assert!(output.contains(expected), "{output}");
    }
    introduce_alice_and_bob(&machine);
    client(&machine, DOMAIN, "alice", "send --to bob --text before-the-crash");
    assert_operator_commands_need_no_flags(&machine);
    let token = fs::read_to_string(machine.path("lib/heliograph/admin-token")).unwrap();
    assert!(!server.output().contains(token.trim()), "the token should not be printed");

    // Dropping the server kills it with SIGKILL.
    drop(server);
    let server = serve(&machine, DOMAIN);
    server.wait_for(READY);
    assert!(client(&machine, DOMAIN, "bob", "receive --ack").contains("before-the-crash"));
    client(&machine, DOMAIN, "alice", "send --to bob --text before-the-move");
    assert!(!server.output().contains(ORDERING), "{}", server.output());
    server.stop();

    add_dns_record(&machine, NEW_DOMAIN);
    let server = serve(&machine, NEW_DOMAIN);
    assert!(server.wait_for(READY).contains("https://chat.example.org\n"));
    assert!(client(&machine, NEW_DOMAIN, "bob", "receive --ack").contains("before-the-move"));
    server.stop();
}
