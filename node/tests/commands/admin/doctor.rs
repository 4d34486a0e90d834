//! Tests `heliograph doctor`.

use std::{fs, net::TcpListener};

use crate::support::{self, heliograph, utf8};

#[test]
fn doctor_reports_port_conflict_and_missing_key_file() {
    let dir = tempfile::tempdir().unwrap();
    support::init_tls(dir.path());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = |address: &str| {
        let keys =
            "certificate-file = \"node-1-https.crt\"\nprivate-key-file = \"node-1-https.key\"";
        format!("[client]\nlisten = \"{address}\"\n{keys}\n")
    };
    let doctor = |sections: &str| {
        let config = support::configure_single_node(dir.path(), "", sections);
        fs::remove_dir_all(dir.path().join("data")).unwrap();
        let output = heliograph(&["doctor", "--config", &config]);
        (output.status.code(), utf8(&output.stdout))
    };
    let (code, output) = doctor(&client("127.0.0.1:0"));
    assert_eq!(code, Some(0), "{output}");
    assert!(output.contains("client: expires in 39") && output.contains("is free"), "{output}");

    let (code, output) = doctor(&client(&listener.local_addr().unwrap().to_string()));
    assert_eq!(code, Some(3), "{output}");
    assert!(output.contains("error    port           client.listen"), "{output}");
    assert!(output.contains("-> find the process with `ss -lnptu"), "{output}");

    fs::remove_file(dir.path().join("tls/node-1-https.key")).unwrap();
    let (code, output) = doctor(&client("127.0.0.1:0"));
    assert_eq!(code, Some(3), "{output}");
    assert!(output.contains("node-1-https.key"), "{output}");
}

#[test]
fn doctor_reports_checks_that_cannot_run_as_skipped() {
    let dir = tempfile::tempdir().unwrap();
    support::init_tls(dir.path());
    let client = "[client]\nlisten = \"127.0.0.1:0\"\ntls = \"off\"\n";
    let config = support::configure_single_node(dir.path(), "", client);
    fs::remove_dir_all(dir.path().join("data")).unwrap();
    // The node has never started, and `timedatectl` is not on the path.
    let doctor = |exit_code, skipped: &[&str]| {
        let args = ["doctor", "--config", &config, "--backups", "local-directory"];
        let output = support::command().args(args).env("PATH", dir.path()).output().unwrap();
        let text = utf8(&output.stdout);
        assert_eq!(output.status.code(), Some(exit_code), "{text}");
        for check in skipped {
            assert!(text.contains(&format!("skipped  {check} ")), "{check}: {text}");
        }
    };
    doctor(0, &["clock", "disk", "drift", "push", "s3"]);
    fs::write(dir.path().join("tls/node-1.crt"), "not a certificate").unwrap();
    doctor(3, &["certificate", "peer"]);
}
