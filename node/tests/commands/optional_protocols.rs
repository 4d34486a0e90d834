//! Tests that the binary has a protocol's commands and configuration only with its Cargo feature.

use heliograph_testkit::free_addr;
use serde_json::Value;

use crate::support::{self, heliograph, utf8};

/// Each optional protocol's Cargo feature and commands.
const PROTOCOLS: [(&str, &[&str]); 2] = [("mesh", &["mesh", "radio"]), ("mosaic", &["mosaic"])];

/// Returns the Cargo features of the protocols that this build omits.
pub(crate) fn omitted_protocols() -> Vec<&'static str> {
    let features = [("mesh", cfg!(feature = "mesh")), ("mosaic", cfg!(feature = "mosaic"))];
    features.into_iter().filter(|(_, is_enabled)| !is_enabled).map(|(name, _)| name).collect()
}

#[test]
fn commands_and_keys_exist_only_with_their_feature() {
    let help = utf8(&heliograph(&["--help"]).stdout);
    let schema: Value = serde_json::from_slice(&heliograph(&["config-schema"]).stdout).unwrap();
    for (feature, commands) in PROTOCOLS {
        let is_built = !omitted_protocols().contains(&feature);
        assert_eq!(schema["properties"][feature].is_object(), is_built, "{feature}");
        for command in commands {
            assert_eq!(help.contains(&format!("\n  {command} ")), is_built, "{help}");
            assert_eq!(heliograph(&[command, "--help"]).status.success(), is_built, "{command}");
        }
    }
}

#[test]
fn configuration_of_omitted_protocol_is_rejected_with_name_of_feature() {
    let dir = tempfile::tempdir().unwrap();
    support::init_tls(dir.path());
    let check = |sections: &str, variable: Option<(&str, &str)>| {
        let client = format!("[client]\nlisten = \"{}\"\ntls = \"off\"\n", free_addr());
        let config = support::configure_single_node(dir.path(), "", &(client + sections));
        let mut command = support::command();
        command.args(["serve", "--check", "--config", &config]).envs(variable).output().unwrap()
    };
    for (feature, _) in PROTOCOLS {
        let address = free_addr().to_string();
        let variable = format!("HELIOGRAPH_{}__LISTEN", feature.to_uppercase());
        for (output, source) in [
            (check(&format!("[{feature}]\nlisten = \"{address}\"\n"), None), "heliograph.toml:"),
            (check("", Some((&variable, &address))), &variable),
        ] {
            let error = utf8(&output.stderr);
            if omitted_protocols().contains(&feature) {
                let cause = format!("built without the Cargo feature `{feature}`");
                assert!(error.contains(source) && error.contains(&cause), "{error}");
                assert_eq!(output.status.code(), Some(3));
            } else {
                assert!(output.status.success(), "{error}");
            }
        }
    }
}
