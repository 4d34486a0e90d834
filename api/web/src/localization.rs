//! Renders the web app in each language at startup. Translations are in `files/locales`.

use std::collections::BTreeMap;

use bytes::Bytes;
use heliograph_server::escape_html;
use serde_json::json;

use crate::{OperatorInfo, OperatorInfoError, assets};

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
const INDEX_TEMPLATE: &str = include_str!("../files/index.html");
const MESSAGES_TEMPLATE: &str = include_str!("../files/messages/index.html");
const SERVICE_WORKER_JS: &str = include_str!("../files/worker.js");

/// The rendered files of the web app for one language.
#[derive(Debug)]
pub(crate) struct LocalizedPage {
    pub(crate) language: &'static str,
    pub(crate) index: Bytes,
    /// The page for sending messages to radios.
    pub(crate) messages: Bytes,
    /// The web app manifest, which lets browsers install the app.
    pub(crate) manifest: Bytes,
    /// The service worker script.
    pub(crate) service_worker: Bytes,
}

impl LocalizedPage {
    /// Renders the web app in every supported language.
    pub(crate) fn render_all(
        operator: &OperatorInfo,
        mesh_enabled: bool,
    ) -> Result<Vec<Self>, OperatorInfoError> {
        let texts = TRANSLATIONS.into_iter();
        texts.map(|(language, texts)| Self::new(language, texts, operator, mesh_enabled)).collect()
    }

    fn new(
        language: &'static str,
        file: &str,
        operator: &OperatorInfo,
        mesh_enabled: bool,
    ) -> Result<Self, OperatorInfoError> {
        let texts = parse_translations(file);
        let name = operator.name.as_deref().unwrap_or(DEFAULT_NAME);
        let variables = BTreeMap::from([
            ("language_code", language.to_owned()),
            ("name", escape_html(name)),
            ("language_links", language_links(language)),
            // Escape `<` so that a translation cannot close the `<script>` element.
            ("translations", file.replace('<', "\\u003c")),
            ("operator", operator.render_html(&texts["contact"], &texts["terms"])?),
            ("map_tiles", data_attribute("tiles", operator.map_tiles.as_deref())),
            ("map_credit", escape_html(operator.map_attribution.as_deref().unwrap_or_default())),
            (
                "messaging_section",
                if mesh_enabled { messaging_section(language, &texts) } else { String::new() },
            ),
        ]);
        let value =
            |key: &str| variables.get(key).cloned().unwrap_or_else(|| escape_html(&texts[key]));
        let manifest = json!({
            "id": "heliograph",
            "name": name,
            "description": texts["tagline"],
            "lang": language,
            "start_url": format!("../?language={language}"),
            "scope": "../",
            "display": "standalone",
            "background_color": "#faf8f5",
            "icons": [
                { "src": "icon-192.png", "sizes": "192x192", "type": "image/png" },
                { "src": "icon-512.png", "sizes": "512x512", "type": "image/png" },
                { "src": "icon-full.png", "sizes": "512x512", "type": "image/png", "purpose": "maskable" },
            ],
        });
        let pages = ["./", "messages"].into_iter().take(1 + usize::from(mesh_enabled));
        let files = assets(mesh_enabled).map(|(file, ..)| format!("page/{file}"));
        let files: Vec<String> = pages.map(String::from).chain(files).collect();
        let page = json!({ "name": name, "notification": texts["notification"], "files": files });
        Ok(Self {
            language,
            index: render_template(INDEX_TEMPLATE, value).into(),
            messages: render_template(MESSAGES_TEMPLATE, value).into(),
            manifest: manifest.to_string().into(),
            service_worker: format!("const page = {page};\n{SERVICE_WORKER_JS}").into(),
        })
    }
}

fn parse_translations(file: &str) -> BTreeMap<String, String> {
    serde_json::from_str(file).expect("a test checks that all translation files are valid")
}

/// Returns an HTML `data-*` attribute, or an empty string if there is no value.
fn data_attribute(name: &str, value: Option<&str>) -> String {
    value.map(|value| format!(" data-{name}=\"{}\"", escape_html(value))).unwrap_or_default()
}

/// Renders the home page section that links to the messaging page.
fn messaging_section(language: &str, texts: &BTreeMap<String, String>) -> String {
    let [title, text] =
        ["messages_title", "messages_description"].map(|key| escape_html(&texts[key]));
    let link = format!("<a href=\"messages?language={language}\">{title}</a>");
    format!("<section><h2>{link}</h2><p>{text}</p></section>")
}

/// Renders a link to each translation, labeled with the language's native name.
fn language_links(current: &str) -> String {
    let link = |(language, file): &(&str, &str)| {
        let is_current = if *language == current { " aria-current=\"true\"" } else { "" };
        let name = &parse_translations(file)["language"];
        format!(
            "<a href=\"?language={language}\" lang=\"{language}\" hreflang=\"{language}\"{is_current}>{name}</a>"
        )
    };
    TRANSLATIONS.iter().map(link).collect::<Vec<_>>().join(" ")
}

/// Replaces each `{{key}}` placeholder in `template` with `value(key)`.
fn render_template(template: &str, value: impl Fn(&str) -> String) -> String {
    let mut segments = template.split("{{");
    let mut output = segments.next().unwrap_or_default().to_owned();
    for (key, rest) in segments.filter_map(|segment| segment.split_once("}}")) {
        output += &value(key);
        output += rest;
    }
    output
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn render_pages(operator: &OperatorInfo) -> Vec<LocalizedPage> {
        LocalizedPage::render_all(operator, true).unwrap()
    }

    fn text(bytes: &Bytes) -> &str {
        std::str::from_utf8(bytes).unwrap()
    }

    /// Returns every substring of `text` between `start` and the next `end`.
    fn between<'a>(text: &'a str, start: &'a str, end: char) -> impl Iterator<Item = &'a str> {
        text.split(start).skip(1).filter_map(move |rest| rest.split(end).next())
    }

    #[test]
    fn every_language_has_exactly_used_keys_and_placeholders() {
        let variables = [
            "language_code",
            "name",
            "language_links",
            "translations",
            "operator",
            "map_tiles",
            "map_credit",
            "messaging_section",
        ];
        let rust_keys = ["language", "contact", "terms", "notification"];
        let scripts = assets(true).filter(|(name, ..)| name.ends_with(".js"));
        let scripts: Vec<_> =
            scripts.map(|(.., file)| std::str::from_utf8(file).unwrap()).collect();
        let script_keys = scripts.iter().flat_map(|script| between(script, "translate(\"", '"'));
        let template_keys = [INDEX_TEMPLATE, MESSAGES_TEMPLATE]
            .into_iter()
            .flat_map(|page| between(page, "{{", '}'));
        let used = template_keys
            .filter(|key| !variables.contains(key))
            .chain(script_keys)
            .chain(rust_keys);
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
        let pages = [INDEX_TEMPLATE, MESSAGES_TEMPLATE].into_iter();
        for segment in pages.flat_map(|page| between(page, ">", '<')).map(str::trim) {
            let is_text = |text: &str| text.contains(char::is_alphabetic);
            assert!(!is_text(&render_template(segment, |_| String::new())), "{segment}");
        }
    }

    #[test]
    fn messaging_page_is_linked_only_when_mesh_is_enabled() {
        for mesh_enabled in [false, true] {
            for page in LocalizedPage::render_all(&OperatorInfo::default(), mesh_enabled).unwrap() {
                let link = text(&page.index).contains("<a href=\"messages?");
                let cached = text(&page.service_worker).contains("\"page/messages/main.js\"");
                assert_eq!([link, cached], [mesh_enabled; 2], "{}", page.language);
            }
        }
    }

    #[test]
    fn operator_name_appears_in_heading_and_manifest() {
        let name = Some("Sun & <Sons>".to_owned());
        let operator = OperatorInfo { name, ..OperatorInfo::default() };
        for page in render_pages(&operator) {
            assert!(text(&page.index).contains("<h1>Sun &amp; &lt;Sons&gt;</h1>"));
            let manifest: serde_json::Value = serde_json::from_slice(&page.manifest).unwrap();
            assert_eq!(manifest["name"], "Sun & <Sons>");
        }
    }
}
