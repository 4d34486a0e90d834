//! Tests saved contexts, and that commands find a running `heliograph dev` by themselves.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path};

use heliograph_testkit::{eventually_blocking, secs};
use tempfile::TempDir;

use crate::support::{self, DevCluster, DevNode, HttpClient, utf8};

/// A user with an empty home directory, which is also the working directory of their commands.
struct User(TempDir);

impl User {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn home(&self) -> &Path {
        self.0.path()
    }

    /// Starts a single-node cluster in the directory `name`, and waits until it is ready.
    fn start_dev(&self, name: &str) -> (DevCluster, DevNode) {
        let mut dev = DevCluster::start_in_home(self.home(), &self.home().join(name), 1, &[]);
        let node = dev.wait_until_ready().remove(0);
        (dev, node)
    }

    /// Runs a command line, in which leading `NAME=VALUE` words are environment variables. Returns
    /// the exit code, standard output and standard error.
    fn try_run(&self, line: &str) -> (Option<i32>, String, String) {
        let variables = Vec::from_iter(line.split(' ').map_while(|word| word.split_once('=')));
        let mut command = support::command_in_home(self.home());
        command.args(line.split(' ').skip(variables.len())).envs(variables);
        let output = command.current_dir(self.home()).output().unwrap();
        (output.status.code(), utf8(&output.stdout), utf8(&output.stderr))
    }

    #[track_caller]
    fn assert_prints(&self, line: &str, expected: &str) -> String {
        let (code, stdout, stderr) = self.try_run(line);
        assert!(code == Some(0) && stdout.contains(expected), "{line}: {stdout}{stderr}");
        stdout
    }

    #[track_caller]
    fn assert_refuses(&self, line: &str, expected: &str) {
        let (code, stdout, stderr) = self.try_run(line);
        assert!(code == Some(3) && stderr.contains(expected), "{line}: {code:?} {stdout}{stderr}");
    }
}

#[test]
#[ignore = "slow"]
fn commands_find_only_the_users_running_dev_cluster() {
    let user = User::new();
    user.assert_refuses("send bob hello", "no cluster specified");
    let (mut dev, node) = user.start_dev("one");
    user.assert_prints("send bob hello", "accepted");
    // An unencrypted message would be marked as such before its text.
    user.assert_prints("receive --device bob --ack", "from \"alice\": hello\n");
    user.assert_prints(&format!("HELIOGRAPH_DEVICE=bob send --url {} alice hi", node.url), "");
    user.assert_prints("receive --ack", "from \"bob\": hi\n");
    user.assert_refuses("send carol hello", "\"carol\", which is not a contact");
    user.assert_prints("devices show bob", "bob");
    #[cfg(feature = "mosaic")]
    user.assert_prints("mosaic publish --key-file me.key hello", "accepted");
    User::new().assert_refuses("send bob hello", "no cluster specified");

    fs::write(user.home().join("photo"), "pixels").unwrap();
    user.assert_prints("file send bob --timeout 1m photo", "accepted");
    let notice = user.assert_prints("receive --device bob", "heliograph file get");
    let get = notice.trim().split_once("heliograph ").unwrap().1;
    user.assert_prints(get, "encrypted by \"alice\"");

    let (_second, second_node) = user.start_dev("two");
    for line in [
        "send bob hello",
        "cluster settings",
        #[cfg(feature = "mesh")]
        "radio",
    ] {
        user.assert_refuses(line, "several development clusters are running");
    }
    user.assert_prints("context show --data-dir one", &node.url);
    // A killed cluster cannot clean up its files, but it must no longer be found.
    dev.kill();
    eventually_blocking(secs(10), || match user.try_run("context show") {
        (_, stdout, _) if stdout.contains(&second_node.url) => Ok(()),
        other => Err(other),
    });
    user.assert_refuses("send bob hello --data-dir one", "is not running in one");
}

#[test]
#[ignore = "slow"]
fn example_device_is_not_invented_if_another_key_owns_its_id() {
    let user = User::new();
    let (_dev, node) = user.start_dev("data");
    let (app, bob) = (User::new(), "--device bob --key-file bob.key");
    app.assert_prints(&format!("receive --url {} {bob}", node.url), "");
    user.assert_refuses("send bob hello", "\"bob\", which is not a contact");

    let link = app.assert_prints(&format!("contact show {bob}"), "heliograph:contact/v2/bob/");
    user.assert_prints(&format!("contact add {}", link.trim()), "added contact");
    user.assert_prints("send bob hello", "accepted");
    let link = user.assert_prints("contact show", "heliograph:contact/v2/alice/");
    app.assert_prints(&format!("contact add {bob} {}", link.trim()), "added contact");
    app.assert_prints(&format!("receive --url {} {bob}", node.url), "from \"alice\": hello\n");
}

#[test]
#[ignore = "slow"]
fn saved_context_provides_options_only_for_its_own_cluster() {
    let (operator, user) = (User::new(), User::new());
    let (_remote, remote) = operator.start_dev("data");
    let (_dev, local) = user.start_dev("data");
    let token = operator.home().join("data/admin-token");
    let add = format!(
        "context add work --url {} --device carol --admin-url {} --token-file {}",
        remote.url,
        remote.admin_url,
        token.display()
    );
    user.assert_prints(&add, "Saved context");
    user.assert_refuses(&add, "already exists");
    user.assert_prints("context show", &local.url);
    user.assert_prints("context use work", "current context");
    user.assert_prints("context list", "* work");

    let bob = HttpClient::new(&remote.url).register("bob");
    user.assert_refuses("send bob hello", "not a contact");
    user.assert_prints("send bob hello --unencrypted", "accepted");
    let mailbox = HttpClient::new(&remote.url).get("/api/v1/messages/receive/bob", &bob).unwrap().1;
    assert_eq!(mailbox[0]["sender_id"], "carol");
    user.assert_prints(&format!("devices show carol --url {}", remote.admin_url), "carol");
    user.assert_prints("contact show --device dave", "heliograph:contact/v2/dave/");
    user.assert_prints("HELIOGRAPH_CONTEXT=dev contact show", "heliograph:contact/v2/alice/");
    user.assert_prints("HELIOGRAPH_CONTEXT=dev context show --context work", &remote.url);

    // The context's credentials are not sent to another cluster.
    user.assert_refuses(&format!("receive --url {}", local.url), "pass --device and --key-file");
    user.assert_refuses(&format!("devices list --url {}", local.admin_url), "pass --token-file");
    let mixed = format!("HELIOGRAPH_ADMIN_URL={} devices list --context work", local.admin_url);
    user.assert_refuses(&mixed, "is not a URL of context \"work\"");
    // Credentials from other clusters are not sent to the current context.
    user.assert_refuses("devices list --token-file data/admin-token", "add --context work");
    user.assert_prints("receive --device erin --key-file erin.key", "");
    #[cfg(feature = "mesh")]
    user.assert_refuses("radio", "context \"work\" has no settings for this command");
    user.assert_refuses("receive --context wrok", "context \"wrok\" does not exist");

    let dir = user.home().join("config/heliograph/contexts/work");
    let files = ["devices/carol.key", "devices/carol.key.api-key", "admin-token", "context.toml"];
    for name in files.into_iter().chain(["", "devices"]) {
        let mode = fs::metadata(dir.join(name)).unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{name}");
    }
    user.assert_prints("context remove work", "There is no current context");
    assert_eq!(files.map(|name| dir.join(name).exists()), [true, false, false, false]);
}

#[test]
fn invalid_context_is_not_saved() {
    let user = User::new();
    user.assert_refuses("context add a --url relay.example.org", "--url relay.example.org");
    user.assert_refuses("context add a --url https://a --ca-file none.crt", "cannot read none.crt");
    user.assert_refuses("context add dev --url https://a", "is reserved");
    user.assert_refuses("context use a", "does not exist");
    assert_eq!(user.assert_prints("context list", "not running").lines().count(), 2);
}
