//! The web console on the admin port, which shows cluster health and suggests fixes.
//!
//! The console is a set of static files embedded in the binary. It calls the same API as
//! `heliograph cluster`, with a token that the user enters or with a single sign-on session.

use std::sync::LazyLock;

use bytes::Bytes;
use heliograph_cluster_api::settings::{Allowed, DEFINITIONS};
use heliograph_server::{HttpResponse, Path, Port, Problem, ServerBuilder, codes, page_response};
use serde_json::{Value, json};

use crate::runbooks;

/// Restricts the console to scripts, resources and requests from its own origin.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

macro_rules! files {
    ($($name:literal)*) => { &[$(($name, include_bytes!(concat!("../files/", $name)))),*] };
}

const FILES: &[(&str, &[u8])] = files! {
    "index.html" "style.css" "icon.svg" "main.js" "actions.js" "api.js" "audit.js" "availability.js"
    "dead-letters.js" "desired.js" "devices.js" "elements.js" "findings.js" "format.js" "groups.js"
    "maintenance.js" "moves.js" "node-state.js" "nodes.js" "settings.js" "shards.js" "verdict.js"
    "chart.js" "node-rows.js" "traffic.js"
    "session.js" "tokens.js" "zones.js" "alarms.js" "invitations.js" "markdown.js" "navigation.js"
    "overview.js" "runbooks.js" "errors.js" "device.js" "secret-form.js"
};

/// JavaScript modules that export data from other parts of the project.
static DATA_MODULES: LazyLock<[(&str, Bytes); 3]> = LazyLock::new(|| {
    [
        ("setting-definitions.js", setting_definitions()),
        ("alarm-definitions.js", runbooks::alarm_definitions()),
        ("runbook-pages.js", runbooks::pages()),
    ]
    .map(|(name, data)| (name, format!("export default {data};\n").into()))
});

/// Serves the console's static files. They contain no secrets, so no token is required.
pub(crate) fn register(builder: &mut ServerBuilder<'_>) {
    builder
        .routes(Port::Admin)
        .public()
        .page("/", "console", &(), async || file("index.html"))
        .page("/{file}", "console", &(), async |Path(name): Path<String>| file(&name));
}

fn file(path: &str) -> Result<HttpResponse, Problem> {
    let content = match FILES.iter().find(|(name, _)| *name == path) {
        Some((_, content)) => Bytes::from_static(content),
        None => {
            let module = DATA_MODULES.iter().find(|(name, _)| *name == path);
            module.ok_or(codes::NOT_FOUND)?.1.clone()
        }
    };
    let content_type = match path.rsplit('.').next() {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/html; charset=utf-8",
    };
    Ok(page_response(content_type, CONTENT_SECURITY_POLICY, content))
}

/// Returns the data that tells `settings.js` how to show each cluster setting.
fn setting_definitions() -> Value {
    let definitions = DEFINITIONS.iter().map(|definition| {
        let (unit, can_be_unlimited) = match definition.allowed {
            Allowed::Range { unit, can_be_unlimited, .. } => (Some(unit), can_be_unlimited),
            _ => (None, false),
        };
        json!({
            "name": definition.name(),
            "summary": definition.summary(),
            "unit": unit,
            "canBeUnlimited": can_be_unlimited,
        })
    });
    definitions.collect()
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs};

    use super::*;

    #[test]
    fn every_console_file_is_embedded() {
        let files = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/files")).unwrap();
        let files = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        let served = FILES.iter().map(|(name, _)| (*name).to_owned());
        assert_eq!(files.collect::<BTreeSet<_>>(), served.collect());
    }
}
