//! The files of the `heliograph` command, most of which the Rust client reads and writes.

use std::{fs, process::Command};

use serde_json::{Value, json};

use super::fixture::{CONTEXT, Fixture, decode_text};
use crate::support::{self, utf8};

fn heliograph(line: &str) -> Command {
    let mut command = support::command();
    command.args(line.split(' '));
    command
}

#[test]
fn format_2_contexts_keep_their_settings_and_admin_token() {
    let fixture = Fixture::copy();
    let current = fixture.run(&mut heliograph("context show"));
    for row in ["context         family", "device          alice"] {
        assert!(current.contains(row), "{current}");
    }
    assert_eq!(
        Vec::from_iter(fixture.run(&mut heliograph("context show --context work")).lines()),
        [
            "context         work",
            "URLs            https://node-1.example.org,https://node-2.example.org",
            "gateway name    relay.example.org",
            "CA file         /etc/ssl/certs/ca-certificates.crt",
            "device          laptop",
            "key file        /home/alice/laptop.key",
        ]
    );
    // The relay has no admin API, so only the request matters.
    fixture.output(&mut heliograph("cluster status"));
    assert_eq!(fixture.relay.received("")[0].token, fixture.text("/admin_token"));
}

#[test]
fn format_2_key_and_contacts_give_the_same_links() {
    let fixture = Fixture::copy();
    let links = fixture.run_json(&mut heliograph("contact list"));
    let link = |contact: &Value| {
        (contact["device_id"].as_str().unwrap().to_owned(), contact["contact"].clone())
    };
    let mut expected = fixture.expected["contacts"].clone();
    expected["alice"] = fixture.expected["contact"].clone();
    assert_eq!(Value::Object(links.iter().map(link).collect()), expected);

    // The command derives this link from the key, and does not connect to the URL.
    let mut show =
        heliograph(&format!("contact show --device alice --url {}", fixture.text("/url")));
    let own = fixture.run_json(show.arg("--key-file").arg(fixture.device_file("")));
    assert_eq!(own[0]["contact"], fixture.expected["contact"]);
}

#[test]
fn format_2_replay_records_hide_only_acknowledged_entries() {
    let fixture = Fixture::copy();
    let receive = || {
        let mut entries = fixture.expected["acknowledged"].as_array().unwrap().clone();
        entries.push(fixture.expected["unread"].clone());
        fixture.relay.deliver(entries);
        let printed = fixture.run_json(&mut heliograph("receive"));
        Vec::from_iter(printed.iter().map(|entry| decode_text(&entry["content"])))
    };
    assert_eq!(receive(), ["Sent after the upgrade"]);
    let requests = fixture.relay.received("");
    assert!(requests.iter().all(|request| request.token == fixture.text("/api_key")));

    fs::remove_dir_all(fixture.device_file(".replay")).unwrap();
    let all = ["Read before the upgrade", "Read from the phone", "", "Sent after the upgrade"];
    assert_eq!(receive(), all);
}

#[test]
fn format_2_unsent_message_is_sent_with_its_first_envelope() {
    let fixture = Fixture::copy();
    fixture.run(heliograph("send bob --message-id unsent").arg("Not accepted yet"));
    let sent = &fixture.relay.received("messages/send")[0].body;
    assert_eq!(sent["content"], fixture.expected["unsent_envelope"]);
}

#[test]
fn format_2_announcement_decrypts_its_file() {
    let fixture = Fixture::copy();
    let line = format!("file get {} copy", fixture.text("/file_id"));
    let file = &fixture.run_json(&mut heliograph(&line))[0];
    assert_eq!([&file["sealed_by"], &file["file_name"]], [&json!("bob"), &json!("map.txt")]);
    assert_eq!(fs::read_to_string(fixture.path("copy")).unwrap(), "The hut is north of the lake.");
}

#[test]
#[cfg(feature = "mosaic")]
fn format_2_mosaic_key_file_gives_the_same_public_key() {
    let fixture = Fixture::copy();
    let key = fixture.run(&mut heliograph("mosaic key --key-file mosaic.key"));
    assert_eq!(key.trim(), fixture.text("/mosaic_key"));
}

#[test]
#[cfg(feature = "mesh")]
fn format_2_key_of_simulated_radio_gives_the_same_node_id() {
    use std::{
        io::{BufRead as _, BufReader},
        process::Stdio,
    };

    let fixture = Fixture::copy();
    let mut command = heliograph("radio --listen 127.0.0.1:0 --data-dir");
    command.arg(fixture.path("radio")).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut radio = support::TestProcess(command.spawn().unwrap());
    let mut lines = BufReader::new(radio.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    // The node id is in the banner, which has fewer lines than this.
    let line = lines.by_ref().take(5).find(|line| line.contains("node id")).unwrap();
    assert!(line.ends_with(fixture.text("/radio_node_id")), "{line}");
}

#[test]
fn files_of_newer_format_are_refused_and_kept() {
    let fixture = Fixture::copy();
    for (path, text) in [
        (fixture.device_file(""), "format 40\nsecret\n"),
        (fixture.path(CONTEXT).join("context.toml"), "format = 40\nurls = 1\n"),
    ] {
        fs::write(&path, text).unwrap();
        let output = fixture.output(&mut heliograph("receive"));
        let error = utf8(&output.stderr);
        assert!(error.contains("format 40, which a newer release has written"), "{error}");
        assert!(error.contains(path.to_str().unwrap()), "{error}");
        assert_eq!(output.status.code(), Some(3));
        assert_eq!(fs::read_to_string(&path).unwrap(), text);
    }
    assert!(fixture.relay.received("").is_empty());
}
