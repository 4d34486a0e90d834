//! Builds requests from an OpenAPI document, so that the attacker also floods future operations.
//!
//! The values are guessed from the types and names of the required fields. They pass the validation
//! of most operations, but not of those that need a signature or an existing object.

use hyper::Method;
use serde_json::{Value, json};

use super::client::random_content;

/// The maximum nesting of a generated value, which ends the recursion of recursive schemas.
const MAX_DEPTH: usize = 8;

/// One operation of an OpenAPI document.
pub(super) struct ApiOperation<'a> {
    pub(super) method: Method,
    /// The path, with placeholders for its parameters.
    pub(super) path: &'a str,
    definition: &'a Value,
    document: &'a Value,
}

/// Lists the operations of `document`.
pub(super) fn operations(document: &Value) -> Vec<ApiOperation<'_>> {
    let mut operations = Vec::new();
    for (path, item) in document["paths"].as_object().into_iter().flatten() {
        for method in [Method::GET, Method::POST, Method::PUT, Method::PATCH, Method::DELETE] {
            if let Some(definition) = item.get(method.as_str().to_lowercase()) {
                operations.push(ApiOperation { method, path, definition, document });
            }
        }
    }
    operations
}

impl ApiOperation<'_> {
    /// Returns the path and the JSON body of a new request by `device`.
    pub(super) fn request(&self, device: &str) -> (String, Option<String>) {
        let mut path = self.path.to_owned();
        for parameter in self.definition["parameters"].as_array().into_iter().flatten() {
            let name = parameter["name"].as_str().unwrap_or_default();
            let value = self.value(name, &parameter["schema"], device, 0).to_string();
            let value = value.trim_matches('"').replace('+', "%2B").replace('/', "%2F");
            if parameter["in"] == "path" {
                path = path.replace(&format!("{{{name}}}"), &value);
            } else if parameter["in"] == "query" && parameter["required"] == true {
                let separator = if path.contains('?') { '&' } else { '?' };
                path = format!("{path}{separator}{name}={value}");
            }
        }
        let schema = self.definition["requestBody"]["content"]["application/json"].get("schema");
        (path, schema.map(|schema| self.value("", schema, device, 0).to_string()))
    }

    fn value(&self, name: &str, schema: &Value, device: &str, depth: usize) -> Value {
        if depth > MAX_DEPTH {
            return Value::Null;
        }
        let nested = |name: &str, schema: &Value| self.value(name, schema, device, depth + 1);
        let pointer = schema["$ref"].as_str().and_then(|target| target.strip_prefix('#'));
        let referenced = pointer.and_then(|pointer| self.document.pointer(pointer));
        let variant = ["oneOf", "anyOf", "allOf"].iter().find_map(|key| schema[key].get(0));
        if let Some(schema) = referenced.or(variant) {
            return nested(name, schema);
        }
        if let Some(first) = schema["enum"].get(0) {
            return first.clone();
        }
        match (schema["type"].as_str(), name) {
            (Some("object"), _) => {
                let required = schema["required"].as_array().into_iter().flatten();
                let names = required.filter_map(Value::as_str);
                names.map(|name| (name, nested(name, &schema["properties"][name]))).collect()
            }
            (Some("array"), _) => json!([nested(name, &schema["items"])]),
            (Some("integer" | "number"), _) => schema.get("minimum").cloned().unwrap_or(json!(1)),
            (Some("boolean"), _) => json!(true),
            (_, "recipient_id" | "userId") => json!(device),
            (_, "node_id") => json!(format!("!{:08x}", rand::random::<u32>())),
            (_, "public_key") => json!(random_content(32)),
            // These digits are valid as an id and as Base64.
            _ => json!(format!("{:032x}", rand::random::<u128>())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_fills_parameters_and_required_fields() {
        let document = json!({
            "paths": {"/inbox/{userId}": {"get": {}, "put": {
                "parameters": [
                    {"name": "userId", "in": "path", "schema": {"type": "string"}},
                    {"name": "limit", "in": "query", "required": true, "schema": {"enum": [5]}},
                    {"name": "wait", "in": "query", "schema": {"type": "integer"}},
                ],
                "requestBody": {"content": {"application/json": {"schema": {"$ref": "#/Body"}}}},
            }}},
            "Body": {"type": "object", "required": ["sizes"], "properties": {
                "sizes": {"type": "array", "items": {"type": "integer", "minimum": 3}},
                "note": {"type": "string"},
            }},
        });
        let [get, put] = &operations(&document)[..] else { panic!("expected 2 operations") };
        assert_eq!((&get.method, &put.method), (&Method::GET, &Method::PUT));
        let body = Some(r#"{"sizes":[3]}"#.to_owned());
        assert_eq!(put.request("eve"), ("/inbox/eve?limit=5".to_owned(), body));
    }
}
