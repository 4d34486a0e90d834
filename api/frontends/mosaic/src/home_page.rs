//! The HTML page at `/mosaic`, from which visitors find a user's posts and learn how to publish.

use std::sync::Arc;

use askama::Template;
use axum::{extract::State, response::IntoResponse};
use bytes::Bytes;
use heliograph_mosaic_wire::PublicKey;
use heliograph_server::{HttpResponse, Problem, Query, page_response};
use http::{StatusCode, header, request::Parts};
use serde::Deserialize;

use crate::{html::translate, identity::ServerIdentity};

/// Allows same-origin styles and images and the page's own form, but no scripts.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; style-src 'self'; img-src 'self'; \
     base-uri 'none'; form-action 'self'; frame-ancestors 'none'";

/// Page labels by language: the summary, the instruction for publishing, the label of the key
/// field, its button, its error message, the label of the server's key, and the link to the
/// server's home page.
const TRANSLATIONS: [(&str, [&str; 7]); 5] = [
    (
        "en",
        [
            "This server stores public posts that their authors have signed.",
            "To publish a post and print your public key, run:",
            "Public key of an author",
            "Read posts",
            "This is not a public key. A public key starts with mopub0.",
            "Public key of this server:",
            "Home",
        ],
    ),
    (
        "de",
        [
            "Dieser Server speichert öffentliche Beiträge, die ihre Verfasser signiert haben.",
            "Einen Beitrag veröffentlichen und den eigenen öffentlichen Schlüssel anzeigen:",
            "Öffentlicher Schlüssel eines Verfassers",
            "Beiträge lesen",
            "Das ist kein öffentlicher Schlüssel. Ein öffentlicher Schlüssel beginnt mit mopub0.",
            "Öffentlicher Schlüssel dieses Servers:",
            "Startseite",
        ],
    ),
    (
        "es",
        [
            "Este servidor guarda publicaciones públicas firmadas por sus autores.",
            "Para publicar y mostrar tu clave pública, ejecuta:",
            "Clave pública de un autor",
            "Leer publicaciones",
            "No es una clave pública. Una clave pública empieza por mopub0.",
            "Clave pública de este servidor:",
            "Inicio",
        ],
    ),
    (
        "fr",
        [
            "Ce serveur conserve des publications publiques signées par leurs auteurs.",
            "Pour publier et afficher votre clé publique, exécutez :",
            "Clé publique d’un auteur",
            "Lire les publications",
            "Ce n’est pas une clé publique. Une clé publique commence par mopub0.",
            "Clé publique de ce serveur :",
            "Accueil",
        ],
    ),
    (
        "uk",
        [
            "Цей сервер зберігає публічні дописи, підписані їхніми авторами.",
            "Щоб опублікувати допис і побачити свій відкритий ключ, виконайте:",
            "Відкритий ключ автора",
            "Читати дописи",
            "Це не відкритий ключ. Відкритий ключ починається з mopub0.",
            "Відкритий ключ цього сервера:",
            "Головна",
        ],
    ),
];

/// The public key and URLs with which clients connect to the Mosaic server.
pub(crate) struct ServerInfo {
    pub(crate) identity: Arc<ServerIdentity>,
    pub(crate) urls: Vec<String>,
}

#[derive(Template)]
#[template(path = "home.html")]
struct HomePage<'a> {
    language: &'static str,
    labels: [&'static str; 7],
    server_key: PublicKey,
    /// A URL of the server that `heliograph mosaic` can connect to, if one is configured.
    server_url: Option<&'a String>,
    is_key_invalid: bool,
}

/// The query parameters of the home page.
#[derive(Deserialize)]
pub(crate) struct HomeParams {
    /// The text that the visitor entered as an author's public key.
    key: Option<String>,
}

/// Serves the home page, or redirects to the posts of the author whose key the visitor entered.
pub(crate) async fn serve(
    State(info): State<Arc<ServerInfo>>,
    Query(params): Query<HomeParams>,
    request: Parts,
) -> Result<HttpResponse, Problem> {
    let html =
        |body: Bytes| page_response("text/html; charset=utf-8", CONTENT_SECURITY_POLICY, body);
    let author = params.key.map(|key| key.trim().parse::<PublicKey>());
    if let Some(Ok(author)) = &author {
        let location = [(header::LOCATION, format!("mosaic/{author}"))];
        return Ok((StatusCode::SEE_OTHER, location, html(Bytes::new())).into_response());
    }
    let (language, labels) = translate(&request, &TRANSLATIONS);
    let page = HomePage {
        language,
        labels,
        server_key: info.identity.public_key()?,
        server_url: info.urls.iter().find(|url| !url.starts_with("mosaicwss:")),
        is_key_invalid: author.is_some(),
    };
    Ok(html(page.to_string().into()))
}
