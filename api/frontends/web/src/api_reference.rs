//! The interactive API reference at `/docs`, on the client port and on the admin port.
//!
//! The page shows its port's `/openapi.json` in Swagger UI. The viewer's files come from the
//! `utoipa-swagger-ui` crate and are embedded in the binary, so the page needs no other server.

use std::{
    borrow::Cow,
    sync::{Arc, LazyLock},
};

use axum::response::IntoResponse;
use bytes::Bytes;
use heliograph_server::{HttpResponse, Path, Port, Problem, ServerBuilder, codes, page_response};
use http::{StatusCode, header};

use crate::file::StaticFile;

/// Restricts the page to its own origin. Swagger UI's stylesheet embeds icons as `data:` URLs.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
     img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; \
     frame-ancestors 'none'";
/// The route name in metrics.
const ROUTE: &str = "docs";

/// The files that the page loads.
static FILES: LazyLock<Vec<(&str, StaticFile)>> = LazyLock::new(|| {
    let own = [
        ("main.js", Bytes::from_static(include_bytes!("../docs/main.js"))),
        ("examples.js", Bytes::from_static(include_bytes!("../docs/examples.js"))),
        ("style.css", Bytes::from_static(include_bytes!("../docs/style.css"))),
        ("icon.svg", Bytes::from_static(include_bytes!("../files/icon.svg"))),
    ];
    let viewer = ["swagger-ui-bundle.js", "swagger-ui.css"].into_iter();
    let viewer = viewer.filter_map(|name| Some((name, viewer_file(name).ok()?)));
    own.into_iter().chain(viewer).map(|(name, file)| (name, StaticFile::new(name, file))).collect()
});

/// Serves the reference on both ports. Its files contain no secrets, so no token is required.
/// On the admin port, the page asks for the token that `/openapi.json` requires.
pub(crate) fn register(builder: &mut ServerBuilder<'_>) {
    for port in [Port::Client, Port::Admin] {
        builder
            .routes(port)
            .public()
            .page("/docs", ROUTE, &(), index)
            .page("/docs/", ROUTE, &(), redirect_to_index)
            .page("/docs/{file}", ROUTE, &(), async |Path(name): Path<String>| file(&name));
    }
}

async fn index() -> HttpResponse {
    let content = Bytes::from_static(include_bytes!("../docs/index.html"));
    page_response("text/html; charset=utf-8", CONTENT_SECURITY_POLICY, content)
}

/// Redirects `/docs/` to `/docs`, because the page's relative links work only there.
async fn redirect_to_index() -> HttpResponse {
    let empty = page_response("text/plain", CONTENT_SECURITY_POLICY, Bytes::new());
    (StatusCode::SEE_OTHER, [(header::LOCATION, "../docs")], empty).into_response()
}

fn file(name: &str) -> Result<HttpResponse, Problem> {
    let (_, file) = FILES.iter().find(|(known, _)| *known == name).ok_or(codes::NOT_FOUND)?;
    Ok(file.response(CONTENT_SECURITY_POLICY))
}

/// Returns one of Swagger UI's files.
fn viewer_file(name: &str) -> Result<Bytes, Problem> {
    let file = utoipa_swagger_ui::serve(name, Arc::default()).ok().flatten();
    Ok(match file.ok_or(codes::NOT_FOUND)?.bytes {
        Cow::Borrowed(bytes) => Bytes::from_static(bytes),
        Cow::Owned(bytes) => bytes.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_that_the_page_loads_is_embedded() {
        let links = include_str!("../docs/index.html").split("=\"docs/").skip(1);
        let names = Vec::from_iter(links.map(|link| link.split('"').next().unwrap()));
        assert_eq!(names.len(), 5);
        for name in names {
            assert!(file(name).is_ok(), "{name}");
        }
    }

    /// The crate's own start page and OAuth redirect page would add unused attack surface.
    #[test]
    fn other_files_of_the_viewer_are_not_served() {
        for name in ["index.html", "oauth2-redirect.html"] {
            assert!(viewer_file(name).is_ok() && file(name).is_err(), "{name}");
        }
    }
}
