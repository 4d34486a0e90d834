//! Generates the reference page of error codes, and tests that the committed copy is current.

use std::fmt::Write as _;

use expect_test::expect_file;
use heliograph_server::ProblemCode;

/// The width at which all Markdown in the repository wraps.
const MAX_LINE_CHARS: usize = 100;

const INTRODUCTION: &str = r#"# Errors

<!-- Generated from the code. Do not edit. To regenerate this page, run
UPDATE_EXPECT=1 cargo test -p heliograph-node --test repository error_reference -->

This page is for developers of clients. It lists every error code of the HTTP and WebSocket APIs,
with its HTTP status, its meaning and what the client should do.

## Error format

The body of an HTTP error response is a JSON problem document (RFC 9457):

```json
{
  "type": "urn:heliograph:problem:bad_json",
  "title": "The body is not a JSON object",
  "status": 400,
  "detail": "Send one JSON object in UTF-8.",
  "code": "bad_json"
}
```

Clients should identify an error by its `code`, and handle an unknown code by its HTTP status. The
`title` and `detail` texts are for people and can change. A request that is not valid HTTP may get
an error status without a problem document.

A `validation_failed` response also has an `errors` array, which lists each invalid field as an
object with `field`, `code` and `detail`. The code of a field is `missing`, `wrong_type`, `invalid`,
`too_long`, `too_many`, `out_of_range` or `unknown_value`.

On a WebSocket connection, errors arrive as `error` or `auth_error` frames. These frames have the
same `code` and `detail` as an HTTP error, but no status. The [WebSocket reference](websocket.md)
describes the frames and the close codes.

## Retries

Errors with status 408, 429, 500, 503 or 507 are usually temporary, so the client can retry the
request. If the response has a `Retry-After` header, wait for that many seconds first. Other errors
need a change to the request, or an action by the user or the operator.

After a timeout, a broken connection or a 5xx status, the request may still have taken effect.
Always retry a send with the same `message_id` and content, so that the relay stores the message
only once.
"#;

/// The heading, the introduction and the error codes of each section of the page.
const SECTIONS: [(&str, &str, &[ProblemCode]); 3] = [
    (
        "Common errors",
        "These error codes are shared by the MOSA, Meshtastic, Mosaic and admin HTTP APIs.",
        heliograph_server::codes::ALL,
    ),
    (
        "MOSA errors",
        "The [MOSA API](mosa-http.md), which messenger apps use, also has these error codes. In this\n\
         API, the *gateway* is the Heliograph cluster.",
        heliograph_mosa::codes::ALL,
    ),
    (
        "Meshtastic errors",
        "The [Meshtastic API](mesh-http.md) also has these error codes. In this API, a *node* is a \
         member\nof the radio mesh, and a *gateway* is a radio that connects the mesh to \
         Heliograph.",
        heliograph_mesh::codes::ALL,
    ),
];

fn render() -> String {
    let mut page = INTRODUCTION.to_owned();
    for (heading, introduction, codes) in SECTIONS {
        write!(page, "\n## {heading}\n\n{introduction}\n\n").unwrap();
        let mut codes = codes.to_vec();
        codes.sort_by_key(|code| (code.status(), code.as_str()));
        page.extend(codes.into_iter().map(list_item));
    }
    page
}

/// Renders one error code as a wrapped Markdown list item.
fn list_item(code: ProblemCode) -> String {
    let mut item = String::new();
    let mut line = format!("- **`{}`** ({}).", code.as_str(), code.status().as_u16());
    for word in format!("{}. {}", code.title(), code.default_detail()).split(' ') {
        // Outside a code span, mdBook would replace the quotes of JSON with typographic ones.
        let word = if word.starts_with('{') { format!("`{word}`") } else { word.to_owned() };
        if line.chars().count() + 1 + word.chars().count() > MAX_LINE_CHARS {
            writeln!(item, "{line}").unwrap();
            " ".clone_into(&mut line);
        }
        write!(line, " {word}").unwrap();
    }
    writeln!(item, "{line}").unwrap();
    item
}

#[test]
fn error_reference_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/errors.md");
    expect_file![path].assert_eq(&render());
}

#[test]
fn error_reference_has_section_for_each_list_of_codes() {
    let sources = crate::document_paths::rust_sources("api");
    let lists = sources.iter().filter(|source| source.contains("::codes! {")).count();
    assert_eq!(lists, SECTIONS.len(), "add each use of the `codes!` macro to SECTIONS");
}
