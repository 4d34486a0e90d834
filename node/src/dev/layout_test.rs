//! The directory of `dev`: remembered across starts, refused when it does not fit.

use super::*;
use crate::config;

fn args(dir: &Path, nodes: u16, http_port: u16) -> DevArgs {
    DevArgs { nodes, data_dir: dir.to_owned(), http_port }
}

fn open_error(dir: &Path, nodes: u16, http_port: u16) -> (ExitReason, String) {
    let failure = DevLayout::open(&args(dir, nodes, http_port)).unwrap_err();
    (failure.reason(), failure.to_string())
}

#[test]
fn reopen_keeps_cluster_and_applies_new_http_ports() {
    let dir = tempfile::tempdir().unwrap();
    let first = DevLayout::open(&args(dir.path(), 3, 8080)).unwrap();
    let second = DevLayout::open(&args(dir.path(), 3, 9000)).unwrap();
    assert_eq!(first.cluster_id, second.cluster_id);
    for (a, b) in first.nodes.iter().zip(&second.nodes) {
        assert_eq!((a.id, a.peer, &a.dir), (b.id, b.peer, &b.dir));
    }
    assert_eq!(second.nodes[2].http_url(), "http://127.0.0.1:9002");
}

#[test]
fn missing_ports_are_assigned_and_persisted() {
    let dir = tempfile::tempdir().unwrap();
    let first = DevLayout::open(&args(dir.path(), 3, 8080)).unwrap();
    let path = dir.path().join(STATE_FILE);
    let mut state: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    for node in state["nodes"].as_array_mut().unwrap() {
        for name in ["admin_port", "mqtt_port", "mosaic_port"] {
            node.as_object_mut().unwrap().remove(name).unwrap();
        }
    }
    fs::write(&path, state.to_string()).unwrap();
    let second = DevLayout::open(&args(dir.path(), 3, 8080)).unwrap();
    let third = DevLayout::open(&args(dir.path(), 3, 8080)).unwrap();
    let ports = |layout: &DevLayout| -> Vec<_> {
        layout.nodes.iter().flat_map(|node| [node.admin, node.mqtt, node.mosaic]).collect()
    };
    assert_eq!(ports(&second), ports(&third));
    for node in &second.nodes {
        assert!(node.admin.port() > 0 && node.mqtt.port() > 0 && node.mosaic.port() > 0);
        assert!(first.nodes.iter().all(|other| other.peer.port() != node.admin.port()));
    }
    let token = fs::read_to_string(first.token_path()).unwrap();
    assert_eq!(token, fs::read_to_string(third.token_path()).unwrap());
    assert_eq!(token.trim().len(), 64);
}

#[test]
fn generated_configs_pass_validation() {
    let dir = tempfile::tempdir().unwrap();
    for (count, replicas, shards) in [(1, 1, 3), (2, 1, 3), (3, 3, 3), (5, 3, 5)] {
        let dir = dir.path().join(count.to_string());
        fs::create_dir(&dir).unwrap();
        let layout = DevLayout::open(&args(&dir, count, 8080)).unwrap();
        layout.write_configs().unwrap();
        for node in &layout.nodes {
            let config = config::load(&node.config_path(), []).unwrap();
            assert_eq!(config.node.id, node.id);
            assert_eq!((config.cluster.replicas, config.cluster.shards), (replicas, shards));
            assert_eq!(config.client.listen, node.http);
        }
    }
}

#[test]
fn different_node_count_is_rejected_with_fix() {
    let dir = tempfile::tempdir().unwrap();
    DevLayout::open(&args(dir.path(), 3, 8080)).unwrap();
    for requested in [1, 2, 4] {
        let (reason, text) = open_error(dir.path(), requested, 8080);
        assert_eq!(reason, ExitReason::Configuration);
        assert!(text.contains("holds a cluster of 3 nodes"), "{text}");
        assert!(text.contains("start it with --nodes 3"), "{text}");
    }
}

#[test]
fn incomplete_certificates_are_regenerated() {
    let dir = tempfile::tempdir().unwrap();
    DevLayout::open(&args(dir.path(), 1, 8080)).unwrap();
    let tls = dir.path().join("tls");
    fs::remove_file(tls.join("cluster.toml")).unwrap();
    fs::remove_file(tls.join("node-1.crt")).unwrap();
    DevLayout::open(&args(dir.path(), 1, 8080)).unwrap();
    assert!(tls.join("cluster.toml").exists() && tls.join("node-1.crt").exists());
}

#[test]
fn foreign_directory_is_rejected_and_left_intact() {
    let dir = tempfile::tempdir().unwrap();
    let tls = dir.path().join("tls");
    fs::create_dir(&tls).unwrap();
    let (reason, text) = open_error(dir.path(), 3, 8080);
    assert_eq!(reason, ExitReason::DataDirectory);
    assert!(text.contains("this is not a directory of `heliograph dev`"), "{text}");
    assert!(tls.exists());
}

#[test]
fn corrupt_state_file_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let id = "00".repeat(16);
    let corrupt_states = [
        String::new(),
        "{}".to_owned(),
        format!(r#"{{"format":2,"cluster_id":"{id}","nodes":[]}}"#),
        r#"{"format":1,"cluster_id":"zz","nodes":[]}"#.to_owned(),
        format!(r#"{{"format":1,"cluster_id":"{id}","nodes":[{{"id":2,"peer_port":1}}]}}"#),
    ];
    for content in corrupt_states {
        fs::write(dir.path().join(STATE_FILE), content).unwrap();
        let (reason, text) = open_error(dir.path(), 1, 8080);
        assert_eq!(reason, ExitReason::DataDirectory);
        assert!(text.contains("dev.json is damaged"), "{text}");
    }
}

#[test]
fn http_port_range_overflow_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let (reason, text) = open_error(dir.path(), 3, 65_534);
    assert_eq!(reason, ExitReason::Configuration);
    assert!(text.contains("--http-port 65534 leaves no room for 3 ports"), "{text}");
    DevLayout::open(&args(dir.path(), 2, 65_534)).unwrap();
}

#[test]
fn oversized_log_is_rotated() {
    let dir = tempfile::tempdir().unwrap();
    let layout = DevLayout::open(&args(dir.path(), 1, 8080)).unwrap();
    layout.write_configs().unwrap();
    let node = &layout.nodes[0];
    node.open_log().unwrap().set_len(MAX_LOG_BYTES + 1).unwrap();
    assert_eq!(node.open_log().unwrap().metadata().unwrap().len(), 0);
    let rotated = fs::metadata(node.dir.join("log.1")).unwrap();
    assert_eq!(rotated.len(), MAX_LOG_BYTES + 1);
}
