//! The node's OpenAPI document, merged from one fragment per frontend.

use bytes::Bytes;
use http::StatusCode;
use serde_json::{Map, Value, json};

use crate::{HttpResponse, Problem, RequestContext, bytes_response};

/// An OpenAPI document under construction.
pub(crate) struct OpenApiSpec(Value);

impl Default for OpenApiSpec {
    fn default() -> Self {
        let info = json!({
            "title": "Heliograph",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The client API of Heliograph. Any node can serve any client.",
            "license": { "name": "Apache-2.0", "identifier": "Apache-2.0" },
        });
        Self(json!({ "openapi": "3.1.0", "info": info }))
    }
}

impl OpenApiSpec {
    /// Merges a frontend's fragment into the document. On a conflict, returns the location of the
    /// duplicate entry.
    pub(crate) fn add(&mut self, fragment: &str) -> Result<(), String> {
        let fragment: Value =
            serde_json::from_str(fragment).expect("the OpenAPI fragment is valid JSON");
        let Value::Object(fragment) = fragment else {
            panic!("an OpenAPI fragment must be a JSON object")
        };
        let target = self.0.as_object_mut().expect("the document was created as a JSON object");
        merge(target, fragment, 0, "")
    }

    /// Serializes the finished document.
    pub(crate) fn render(self) -> RenderedSpec {
        RenderedSpec(self.0.to_string().into())
    }
}

/// The serialized OpenAPI document, ready to serve.
pub(crate) struct RenderedSpec(Bytes);

impl RenderedSpec {
    pub(crate) async fn serve(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        Ok(bytes_response(StatusCode::OK, "application/json", self.0.clone()))
    }
}

/// Number of JSON nesting levels that are merged when the frontends' OpenAPI fragments are combined
/// into one document. With this depth, two fragments may use the same URL path, but may not define
/// the same operation or component.
const MAX_MERGE_DEPTH: u8 = 2;

fn merge(
    target: &mut Map<String, Value>,
    fragment: Map<String, Value>,
    depth: u8,
    pointer: &str,
) -> Result<(), String> {
    for (name, value) in fragment {
        let pointer = format!("{pointer}/{name}");
        match (target.get_mut(&name), value) {
            (None, value) => drop(target.insert(name, value)),
            (Some(Value::Object(existing)), Value::Object(added)) if depth < MAX_MERGE_DEPTH => {
                merge(existing, added, depth + 1, &pointer)?;
            }
            (Some(Value::Array(existing)), Value::Array(added)) => existing.extend(added),
            _ => return Err(format!("{pointer} of the OpenAPI document")),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fragments_merge_and_duplicates_are_rejected() {
        let mut spec = OpenApiSpec::default();
        spec.add(r#"{"paths": {"/a": {"get": {}}}, "tags": [{"name": "a"}]}"#).unwrap();
        spec.add(r#"{"paths": {"/a": {"post": {}}, "/b": {}}, "tags": [{"name": "b"}]}"#).unwrap();
        let paths = &spec.0["paths"];
        assert_eq!(paths, &json!({ "/a": { "get": {}, "post": {} }, "/b": {} }));
        assert_eq!(spec.0["tags"].as_array().unwrap().len(), 2);
        let duplicate = spec.add(r#"{"paths": {"/a": {"get": {}}}}"#);
        assert_eq!(duplicate, Err("/paths//a/get of the OpenAPI document".into()));
    }
}
