//! Renders the web app in each language at startup. Translations are in `files/locales`.

use std::{collections::BTreeMap, sync::LazyLock};

use askama::Template;
use serde_json::json;

use crate::{Assets, Features, OperatorInfo, OperatorInfoError, file::StaticFile};

/// Language codes (BCP 47) and their translations. The first is the default.
const TRANSLATIONS: [(&str, &str); 5] = [
    ("en", include_str!("../files/locales/en.json")),
    ("de", include_str!("../files/locales/de.json")),
    ("es", include_str!("../files/locales/es.json")),
    ("fr", include_str!("../files/locales/fr.json")),
    ("uk", include_str!("../files/locales/uk.json")),
];
/// The page title if the operator has not configured a name.
const DEFAULT_NAME: &str = "Heliograph";
const SERVICE_WORKER_JS: &str = include_str!("../files/worker.js");
/// The translations that the service worker needs.
const WORKER_TEXTS: [&str; 3] = ["notification", "notification_call", "notification_call_ended"];

/// The values that the page templates use.
struct PageValues<'a> {
    language: &'static str,
    name: &'a str,
    /// The relative URL of the assets' directory.
    assets: String,
    texts: &'a BTreeMap<String, String>,
    /// The translations for scripts. `<` is escaped, so that they cannot close the `<script>`
    /// element.
    translations_json: String,
    operator: &'a OperatorInfo,
    operator_html: String,
    features: Features<'a>,
}

impl PageValues<'_> {
    fn text(&self, key: &str) -> &str {
        &self.texts[key]
    }
}

#[derive(Template)]
#[template(path = "index.html")]
struct IndexPage<'a> {
    page: &'a PageValues<'a>,
}

#[derive(Template)]
#[template(path = "app.html")]
struct MessengerPage<'a> {
    page: &'a PageValues<'a>,
}

#[derive(Template)]
#[template(path = "messages.html")]
struct MessagesPage<'a> {
    page: &'a PageValues<'a>,
}

/// The rendered files of the web app for one language.
#[derive(Debug)]
pub(crate) struct LocalizedPage {
    pub(crate) language: &'static str,
    pub(crate) index: StaticFile,
    pub(crate) messenger: StaticFile,
    /// The page for sending messages to radios.
    pub(crate) messages: StaticFile,
    /// The web app manifest, which lets browsers install the app.
    pub(crate) manifest: StaticFile,
    /// The service worker script.
    pub(crate) service_worker: StaticFile,
}

impl LocalizedPage {
    /// Renders the web app in every supported language.
    pub(crate) fn render_all(
        operator: &OperatorInfo,
        features: Features<'_>,
        assets: &Assets,
    ) -> Result<Vec<Self>, OperatorInfoError> {
        let texts = TRANSLATIONS.into_iter();
        texts
            .map(|(language, texts)| Self::new(language, texts, operator, features, assets))
            .collect()
    }

    fn new(
        language: &'static str,
        file: &str,
        operator: &OperatorInfo,
        features: Features<'_>,
        assets: &Assets,
    ) -> Result<Self, OperatorInfoError> {
        let texts = parse_translations(file);
        let name = operator.name.as_deref().unwrap_or(DEFAULT_NAME);
        let values = PageValues {
            language,
            name,
            assets: format!("page/{}", assets.version),
            texts: &texts,
            translations_json: file.replace('<', "\\u003c"),
            operator,
            operator_html: operator.render_html(&texts["contact"], &texts["terms"])?,
            features,
        };
        let start_page = if features.messenger { "app" } else { "" };
        let manifest = json!({
            "id": "heliograph",
            "name": name,
            "description": texts["tagline"],
            "lang": language,
            "start_url": format!("../{start_page}?language={language}"),
            "scope": "../",
            "display": "standalone",
            "background_color": "#faf8f5",
            "icons": [
                { "src": "icon-192.png", "sizes": "192x192", "type": "image/png" },
                { "src": "icon-512.png", "sizes": "512x512", "type": "image/png" },
                { "src": "icon-full.png", "sizes": "512x512", "type": "image/png", "purpose": "maskable" },
            ],
        });
        let pages = [("./", true), ("app", features.mls), ("messages", features.mesh)];
        let pages = pages.into_iter().filter_map(|(path, is_enabled)| is_enabled.then_some(path));
        let files = assets.files.keys().map(|name| format!("{}/{name}", values.assets));
        // Browsers install the service worker again when its script changes.
        let page = json!({
            "name": name,
            "texts": BTreeMap::from_iter(WORKER_TEXTS.map(|key| (key, &texts[key]))),
            "pages": Vec::from_iter(pages),
            "assets": values.assets,
            "files": Vec::from_iter(files),
        });
        let worker = format!("const page = {page};\n{SERVICE_WORKER_JS}");
        Ok(Self {
            language,
            index: StaticFile::new("index.html", IndexPage { page: &values }.to_string()),
            messenger: StaticFile::new("app.html", MessengerPage { page: &values }.to_string()),
            messages: StaticFile::new("messages.html", MessagesPage { page: &values }.to_string()),
            manifest: StaticFile::new("manifest.json", manifest.to_string()),
            service_worker: StaticFile::new("worker.js", worker),
        })
    }
}

fn parse_translations(file: &str) -> BTreeMap<String, String> {
    serde_json::from_str(file).expect("a test checks that all translation files are valid")
}

/// Returns the code and the native name of each language.
fn languages() -> [(&'static str, String); TRANSLATIONS.len()] {
    // Every page of every language lists all languages, so parse the files only once for that.
    static LANGUAGES: LazyLock<[(&str, String); TRANSLATIONS.len()]> = LazyLock::new(|| {
        TRANSLATIONS.map(|(code, file)| (code, parse_translations(file)["language"].clone()))
    });
    LANGUAGES.clone()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::{MlsModule, WebConfig};

    const TEMPLATES: &[&str] = &[
        include_str!("../templates/app.html"),
        include_str!("../templates/head.html"),
        include_str!("../templates/index.html"),
        include_str!("../templates/messages.html"),
        include_str!("../templates/languages.html"),
        include_str!("../templates/operator.html"),
        include_str!("../templates/phrase.html"),
        include_str!("../templates/reply-bar.html"),
    ];

    fn full_config() -> WebConfig {
        let mls = Some(MlsModule { script: "script".into(), wasm: "wasm".into() });
        WebConfig { messenger: true, mls, demo: None, mesh: true, mosaic: true }
    }

    fn render(operator: &OperatorInfo, config: &WebConfig) -> Vec<LocalizedPage> {
        LocalizedPage::render_all(operator, config.features(), &config.assets()).unwrap()
    }

    fn render_pages(operator: &OperatorInfo) -> Vec<LocalizedPage> {
        render(operator, &full_config())
    }

    /// Returns the name and the source of every script.
    fn scripts() -> Vec<(&'static str, String)> {
        let scripts =
            full_config().assets().files.into_iter().filter(|(name, _)| name.ends_with(".js"));
        scripts.map(|(name, file)| (name, text(&file).to_owned())).collect()
    }

    fn text(file: &StaticFile) -> &str {
        std::str::from_utf8(&file.content).unwrap()
    }

    /// Returns every substring of `text` between `start` and the next `end`.
    fn between<'a>(text: &'a str, start: &'a str, end: char) -> impl Iterator<Item = &'a str> {
        text.split(start).skip(1).filter_map(move |rest| rest.split(end).next())
    }

    #[test]
    fn every_language_has_exactly_used_keys_and_placeholders() {
        let rust_keys = ["language", "contact", "terms"].into_iter().chain(WORKER_TEXTS);
        let scripts = scripts();
        let script_keys = scripts.iter().flat_map(|(_, file)| between(file, "translate(\"", '"'));
        let template_keys = TEMPLATES.iter().flat_map(|page| between(page, "page.text(\"", '"'));
        let used = template_keys.chain(script_keys).chain(rust_keys);
        let used: BTreeSet<&str> = used.collect();
        assert!(used.len() > 40, "{used:?}");
        let english = parse_translations(TRANSLATIONS[0].1);
        for (language, file) in TRANSLATIONS {
            let texts = parse_translations(file);
            assert_eq!(
                texts.keys().map(String::as_str).collect::<BTreeSet<_>>(),
                used,
                "{language}"
            );
            for (key, text) in texts {
                let values = |text| between(text, "{", '}').collect::<BTreeSet<_>>();
                assert_eq!(values(&text), values(&english[&key]), "{language}: {key}");
            }
        }
    }

    #[test]
    fn templates_contain_no_hardcoded_text() {
        for segment in TEMPLATES.iter().flat_map(|page| between(page, ">", '<')) {
            // Text is outside the braces of template expressions and statements.
            let mut outside = segment.split('{').filter_map(|part| part.rsplit('}').next());
            assert!(!outside.any(|text| text.contains(char::is_alphabetic)), "{segment}");
        }
    }

    #[test]
    fn hostile_operator_details_cannot_add_markup() {
        let hostile = "'\"><script>alert(1)</script>";
        let url = format!("https://a.org/{{z}}/{{x}}/{{y}}{hostile}");
        for terms in [hostile, &url] {
            let operator = OperatorInfo {
                name: Some(hostile.to_owned()),
                contact: Some(url.clone()),
                terms: Some(terms.to_owned()),
                map_tiles: Some(url.clone()),
                map_attribution: Some(hostile.to_owned()),
            };
            let page = render_pages(&operator).remove(0);
            for (file, uses) in [(&page.index, 5), (&page.messenger, 8), (&page.messages, 4)] {
                let html = text(file);
                let escaped = "&#39;&#34;&#62;&#60;script&#62;alert(1)&#60;/script&#62;";
                assert_eq!(html.matches(escaped).count(), uses, "{html}");
                assert_eq!(html.matches("alert(1)").count(), uses, "{html}");
            }
        }
    }

    #[test]
    fn pages_of_optional_frontends_are_linked_only_when_enabled() {
        for (mesh, mosaic) in [(false, false), (false, true), (true, false), (true, true)] {
            let config = WebConfig { mesh, mosaic, ..full_config() };
            for page in render(&OperatorInfo::default(), &config) {
                let links = ["messages?", "mosaic?", "docs\""]
                    .map(|path| text(&page.index).contains(&format!("<a href=\"{path}")));
                assert_eq!(links, [mesh, mosaic, true], "{}", page.language);
                let cached = text(&page.service_worker).contains("/messages/main.js\"");
                assert_eq!(cached, mesh, "{}", page.language);
            }
        }
    }

    #[test]
    fn messenger_is_cached_and_installed_only_when_enabled() {
        for (messenger, has_module) in [(false, true), (true, false), (true, true)] {
            let mls = full_config().mls.filter(|_| has_module);
            let config = WebConfig { messenger, mls, ..full_config() };
            let page = render(&OperatorInfo::default(), &config).remove(0);
            // The first line lists the files, and the script itself also mentions the messenger.
            let files = text(&page.service_worker).lines().next().unwrap();
            let cached = ["\"app", "/sdk/index.js", "/mls/wasm/heliograph_mls_bg.wasm"]
                .map(|path| files.contains(&format!("{path}\"")));
            assert_eq!(cached, [messenger && has_module, messenger, messenger && has_module]);
            let start_url = if messenger { "../app?language=en" } else { "../?language=en" };
            assert!(text(&page.manifest).contains(&format!("\"start_url\":\"{start_url}\"")));
        }
    }

    #[test]
    fn messenger_without_module_names_command_and_does_not_start() {
        for mls in [None, full_config().mls] {
            let has_module = mls.is_some();
            let page = render(&OperatorInfo::default(), &WebConfig { mls, ..full_config() });
            let found = ["/app/main.js", "api/clients/mls/build-wasm"]
                .map(|part| text(&page[0].messenger).contains(part));
            assert_eq!(found, [has_module, !has_module]);
            assert_eq!(text(&page[0].index).contains("api/clients/mls/build-wasm"), !has_module);
        }
    }

    #[test]
    fn messenger_links_to_source_of_locked_hpke_crates() {
        let page = render_pages(&OperatorInfo::default()).remove(0);
        let html = text(&page.messenger);
        assert!(html.contains("href=\"https://www.mozilla.org/MPL/2.0/\""));
        let packages = include_str!("../../../../Cargo.lock").split("name = \"hpke-rs").skip(1);
        assert_eq!(packages.clone().count(), 4);
        for package in packages {
            let fields: Vec<_> = package.splitn(4, '"').collect();
            let url = format!("https://docs.rs/crate/hpke-rs{}/{}/source/", fields[0], fields[2]);
            assert!(html.contains(&url), "update the link to {url} in templates/app.html");
        }
    }

    #[test]
    fn pages_and_service_worker_change_when_an_asset_changes() {
        let [old, new] = ["old", "new"].map(|wasm| {
            let mls = Some(MlsModule { script: "script".into(), wasm: wasm.into() });
            render(&OperatorInfo::default(), &WebConfig { mls, ..full_config() }).remove(0)
        });
        assert_ne!(old.service_worker.content, new.service_worker.content);
        let scripts = |page| Vec::from_iter(between(text(page), "src=\"page/", '"'));
        for (old, new) in [(&old.messenger, &new.messenger), (&old.messages, &new.messages)] {
            assert!(
                !scripts(old).is_empty()
                    && !scripts(old).iter().any(|url| scripts(new).contains(url))
            );
        }
    }

    #[test]
    fn every_imported_module_is_served_and_cached() {
        let page = render_pages(&OperatorInfo::default()).remove(0);
        let (version, mut imports) = (full_config().assets().version, 0);
        for (name, source) in scripts() {
            // A browser does not load the types that a comment imports.
            let code = source.lines().filter(|line| !line.contains("@import"));
            let paths = code.flat_map(|line| between(line, " from \"", '"'));
            for import in paths.filter(|path| path.starts_with('.')) {
                let mut segments: Vec<_> = name.split('/').collect();
                segments.pop();
                for segment in import.split('/').filter(|segment| *segment != ".") {
                    match segment {
                        ".." => segments.truncate(segments.len() - 1),
                        _ => segments.push(segment),
                    }
                }
                let path = segments.join("/");
                let is_cached = text(&page.service_worker).contains(&format!("{version}/{path}\""));
                assert!(is_cached, "{name} imports {path}, which is not an asset");
                imports += 1;
            }
        }
        assert!(imports > 50, "only {imports} imports were checked");
    }

    #[test]
    fn operator_name_appears_in_heading_and_manifest() {
        let name = Some("Sun & <Sons>".to_owned());
        let operator = OperatorInfo { name, ..OperatorInfo::default() };
        for page in render_pages(&operator) {
            assert!(text(&page.index).contains("<h1>Sun &#38; &#60;Sons&#62;</h1>"));
            let manifest: serde_json::Value = serde_json::from_str(text(&page.manifest)).unwrap();
            assert_eq!(manifest["name"], "Sun & <Sons>");
        }
    }
}
