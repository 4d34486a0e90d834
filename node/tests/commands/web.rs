//! Tests which parts of the web app a node serves, and the demo's route that kills a node.

use std::{fs, io::Read as _};

use heliograph_http_testkit::{Request, Response, raw};
use heliograph_testkit::{eventually_blocking, secs};

use crate::{
    node_process::SingleNode,
    support::{self, DevCluster, HttpClient},
};

const KILL: &str = "/page/demo/kill";
const LOCAL_ORIGIN: &str = "http://localhost:1";
const WASM: &str = "/page/mls/wasm/heliograph_mls_bg.wasm";
const MODULE_HINT: &str = "run api/clients/mls/build-wasm";

/// Sends `prefix`, such as a PROXY protocol header, and then `request`.
fn send_after(node: &HttpClient, prefix: &str, request: Request) -> Response {
    let request = request.header("connection", "close").to_bytes();
    let mut stream = raw::send_blocking(node.address(), [prefix.as_bytes(), &request].concat());
    let mut response = raw::read_head_blocking(&mut stream);
    stream.read_to_end(&mut response.body).unwrap();
    response
}

fn get(node: &HttpClient, path: &str) -> Response {
    send_after(node, "", Request::get(path))
}

fn kill_request(origin: &str) -> Request {
    Request::new("POST", KILL).header("origin", origin)
}

fn kill(node: &HttpClient) -> u16 {
    send_after(node, "", kill_request(LOCAL_ORIGIN)).status
}

fn csp(node: &HttpClient, path: &str) -> String {
    get(node, path).expect_status(200).header("content-security-policy").unwrap().to_owned()
}

fn has_demo(node: &HttpClient) -> bool {
    get(node, "/").text().contains("id=\"demo\"")
}

fn wait_until_live(node: &HttpClient) {
    eventually_blocking(secs(60), || node.get("/livez", "").ok_or("no response"));
}

/// Returns a directory with the files of a fake MLS module.
fn fake_module() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("heliograph_mls.js"), "script").unwrap();
    fs::write(dir.path().join("heliograph_mls_bg.wasm.gz"), "wasm").unwrap();
    dir
}

#[test]
fn server_has_messenger_but_no_demo() {
    let single = SingleNode::start("", "");
    let node = HttpClient::new(&single.url);
    wait_until_live(&node);

    assert_eq!(kill(&node), 405, "only the route for assets should match the path");
    assert!(!has_demo(&node));
    assert!(csp(&node, "/app").contains("frame-ancestors 'none'"));
    assert!(csp(&node, "/app").contains("script-src 'self' 'wasm-unsafe-eval';"));
    assert!(csp(&node, "/").contains("script-src 'self';"));
    assert!(get(&node, "/app?language=de").text().contains("<html lang=\"de\""));
    assert_eq!(get(&node, "/invited/1f").header("location"), Some("../app#invited=1f"));
    let home = get(&node, "/").text();
    let version = home.split("src=\"page/").nth(1).unwrap().split('/').next().unwrap();
    let script = |version| get(&node, &format!("/page/{version}/main.js"));
    assert!(script(version).header("cache-control").unwrap().contains("immutable"));
    assert_eq!(script("0123456789abcdef").status, 404, "another version should not be served");
    let qr_code = |bytes| get(&node, &format!("/page/code.svg?text={}", "a".repeat(bytes))).status;
    assert_eq!([qr_code(384), qr_code(385)], [200, 400]);
}

#[test]
#[ignore = "slow"]
fn disabled_messenger_is_not_served() {
    let (dir, module) = (tempfile::tempdir().unwrap(), fake_module());
    let module = ("HELIOGRAPH_MLS_WASM", module.path().to_str().unwrap());
    let settings = [("HELIOGRAPH_WEB__MESSENGER", "false"), module];
    let mut dev = DevCluster::start_with_env(dir.path(), 1, &settings);
    let node = HttpClient::new(&dev.wait_until_ready()[0].url);

    for path in ["/app", "/page/sdk/index.js", "/page/mls/index.js", WASM] {
        assert_eq!(get(&node, path).status, 404, "{path}");
    }
    assert_eq!(kill(&node), 405);
    assert_eq!(get(&node, "/invited/1f").header("location"), Some("../#invited=1f"));
    dev.wait_for_line("Press Ctrl-C");
    let output = dev.output();
    assert!(!output.contains("Messenger") && !output.contains(MODULE_HINT), "{output}");
}

#[test]
#[ignore = "slow"]
#[cfg(all(debug_assertions, not(feature = "embed-mls")))]
fn development_build_serves_mls_module_if_it_was_built() {
    for (module, is_built) in [(tempfile::tempdir().unwrap(), false), (fake_module(), true)] {
        let dir = tempfile::tempdir().unwrap();
        let module = ("HELIOGRAPH_MLS_WASM", module.path().to_str().unwrap());
        let mut dev = DevCluster::start_with_env(dir.path(), 1, &[module]);
        let node = HttpClient::new(&dev.wait_until_ready()[0].url);
        dev.wait_for_line("Press Ctrl-C");

        assert_eq!(dev.output().contains(MODULE_HINT), !is_built, "{}", dev.output());
        assert_eq!(get(&node, "/worker.js").text().contains(&WASM["/page".len()..]), is_built);
        let wasm = get(&node, WASM).expect_status(if is_built { 200 } else { 404 });
        if is_built {
            assert_eq!(wasm.header("content-type"), Some("application/wasm"));
            assert_eq!((wasm.header("content-encoding"), &*wasm.text()), (Some("gzip"), "wasm"));
            assert_eq!(get(&node, "/page/mls/wasm/heliograph_mls.js").text(), "script");
        }
    }
}

#[test]
#[ignore = "slow"]
fn unchanged_files_are_not_sent_again() {
    let (dir, module) = (tempfile::tempdir().unwrap(), fake_module());
    let module = ("HELIOGRAPH_MLS_WASM", module.path().to_str().unwrap());
    let mut dev = DevCluster::start_with_env(dir.path(), 1, &[module]);
    let node = HttpClient::new(&dev.wait_until_ready()[0].url);
    let revalidate =
        |path, etag: &str| send_after(&node, "", Request::get(path).header("if-none-match", etag));

    let mut other_etag = "\"other\"".to_owned();
    for path in ["/", "/?language=de", "/app", "/worker.js", WASM, "/docs/swagger-ui-bundle.js"] {
        let changed = revalidate(path, &other_etag).expect_status(200);
        let etag = changed.header("etag").unwrap();
        assert!(revalidate(path, etag).expect_status(304).body.is_empty(), "{path}");
        other_etag = etag.to_owned();
    }
}

#[test]
#[ignore = "slow"]
fn node_that_demo_killed_returns_by_itself() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 2);
    let nodes = dev.wait_until_ready();
    let [first, second] = [0, 1].map(|index| HttpClient::new(&nodes[index].url));
    assert!(has_demo(&first));
    support::kill(nodes[1].pid);
    dev.wait_for_line("node 2 exited (signal: 9");

    // The supervisor must wait for the restart, although no node is running.
    assert_eq!(kill(&first), 202);
    dev.wait_for_line("The demo page killed node 1. The node restarts in 10 s.");
    assert!(first.get("/livez", "").is_none());
    let log = fs::read_to_string(dir.path().join("node-1/log")).unwrap();
    assert!(!log.contains("shutting down"), "{log}");

    wait_until_live(&first);
    assert_ne!(dev.nodes()[0].pid, nodes[0].pid);
    assert_eq!(dev.nodes()[1].pid, 0, "a node that got SIGKILL should stay down");
    assert!(second.get("/livez", "").is_none());
}

#[test]
#[ignore = "slow"]
fn only_local_pages_of_open_cluster_can_kill_node() {
    let dir = tempfile::tempdir().unwrap();
    // With the PROXY protocol, the test can connect from any address.
    let settings = [
        ("HELIOGRAPH_PROXY_PROTOCOL__TRUSTED_NETWORKS", r#"["127.0.0.1/32"]"#),
        ("HELIOGRAPH_PROXY_PROTOCOL__OPTIONAL", "true"),
    ];
    let mut dev = DevCluster::start_with_env(dir.path(), 1, &settings);
    let node = HttpClient::new(&dev.wait_until_ready()[0].url);

    for origin in ["", "null", "http://example.org", "http://localhost.example.org:8080"] {
        assert_eq!(send_after(&node, "", kill_request(origin)).status, 403, "{origin}");
    }
    let neighbor = "PROXY TCP4 192.168.1.2 127.0.0.1 5000 8080\r\n";
    assert_eq!(send_after(&node, neighbor, kill_request(LOCAL_ORIGIN)).status, 403);
    assert_eq!(
        send_after(&node, "", Request::get(KILL).header("origin", LOCAL_ORIGIN)).status,
        405
    );

    let data_dir = dir.path().to_str().unwrap();
    let output =
        support::heliograph(&["cluster", "set", "registration", "invite", "--data-dir", data_dir]);
    assert!(output.status.success(), "{output:?}");
    eventually_blocking(secs(30), || (!has_demo(&node)).then_some(()).ok_or("demo"));
    assert_eq!(kill(&node), 404);

    dev.interrupt();
    assert_eq!(dev.wait_for_exit(), Some(0));
    assert!(!dev.output().contains("killed"), "{}", dev.output());
}
