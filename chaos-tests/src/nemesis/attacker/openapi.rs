//! Builds requests from an OpenAPI document, so that the attacker also floods future operations.
//!
//! A parameter or field gets the attacker's real value for its name, such as the id of its group.
//! Other values are guessed from the type. They pass the validation of most operations, but not of
//! those that need a new signature.

use hyper::Method;
use serde_json::{Map, Value, json};

use super::client::random_id;
use crate::workload::random_content;

/// The maximum nesting of a generated value, which ends the recursion of recursive schemas.
const MAX_DEPTH: usize = 12;
/// The length of a long list without `maxItems`. A device stores this many key packages.
const DEFAULT_MAX_ITEMS: u64 = 100;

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
    /// Returns the path and the JSON body of a new request.
    ///
    /// `known` has the real values by name, with an array for alternatives. If `is_large` is set,
    /// the outermost lists have their maximum length.
    pub(super) fn request(&self, known: &Value, is_large: bool) -> (String, Option<String>) {
        let mut path = self.path.to_owned();
        for parameter in self.definition["parameters"].as_array().into_iter().flatten() {
            let name = parameter["name"].as_str().unwrap_or_default();
            let value = self.value(name, &parameter["schema"], known, false, 0).to_string();
            let value = value.trim_matches('"').replace('+', "%2B").replace('/', "%2F");
            if parameter["in"] == "path" {
                path = path.replace(&format!("{{{name}}}"), &value);
            } else if parameter["in"] == "query" && parameter["required"] == true {
                let separator = if path.contains('?') { '&' } else { '?' };
                path = format!("{path}{separator}{name}={value}");
            }
        }
        let schema = self.definition["requestBody"]["content"]["application/json"].get("schema");
        (path, schema.map(|schema| self.value("", schema, known, is_large, 0).to_string()))
    }

    fn value(
        &self,
        name: &str,
        schema: &Value,
        known: &Value,
        is_large: bool,
        depth: usize,
    ) -> Value {
        if depth > MAX_DEPTH {
            return Value::Null;
        }
        let nested =
            |name: &str, schema: &Value| self.value(name, schema, known, is_large, depth + 1);
        let pointer = schema["$ref"].as_str().and_then(|target| target.strip_prefix('#'));
        let referenced = pointer.and_then(|pointer| self.document.pointer(pointer));
        let variant = ["oneOf", "anyOf"].iter().find_map(|key| schema[key].get(0));
        if let Some(schema) = referenced.or(variant) {
            return nested(name, schema);
        }
        if let Some(parts) = schema["allOf"].as_array() {
            let objects = parts.iter().filter_map(|part| nested(name, part).as_object().cloned());
            return Value::Object(objects.flatten().collect());
        }
        if let Some(first) = schema["enum"].get(0) {
            return first.clone();
        }
        // A nullable type is a list, with "null" at its end.
        match (schema["type"].as_str().or(schema["type"][0].as_str()), &known[name]) {
            (Some("object"), _) => {
                let mut object = Map::new();
                for (name, field) in schema["properties"].as_object().into_iter().flatten() {
                    let mut required = schema["required"].as_array().into_iter().flatten();
                    let is_useful = field["items"].is_object() || known.get(name).is_some();
                    if is_useful || required.any(|other| other == name) {
                        object.insert(name.clone(), nested(name, field));
                    }
                }
                Value::Object(object)
            }
            (Some("array"), _) => {
                let max_items = schema["maxItems"].as_u64().unwrap_or(DEFAULT_MAX_ITEMS);
                let length = if is_large { max_items } else { 1 };
                let item = |_| self.value(name, &schema["items"], known, false, depth + 1);
                Value::Array((0..length).map(item).collect())
            }
            (_, Value::Array(values)) => values[rand::random_range(0..values.len())].clone(),
            (_, value) if !value.is_null() => value.clone(),
            (Some("integer" | "number"), _) => schema.get("minimum").cloned().unwrap_or(json!(1)),
            (Some("boolean"), _) => json!(true),
            _ if name.ends_with("node_id") => json!(format!("!{:08x}", rand::random::<u32>())),
            _ if name == "public_key" => json!(random_content(32)),
            _ => json!(random_id()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_has_known_values_required_fields_and_full_lists() {
        let document = json!({
            "paths": {"/inbox/{userId}": {"get": {}, "put": {
                "parameters": [
                    {"name": "userId", "in": "path", "schema": {"type": "string"}},
                    {"name": "limit", "in": "query", "required": true, "schema": {"enum": [5]}},
                    {"name": "wait", "in": "query", "schema": {"type": "integer"}},
                ],
                "requestBody": {"content": {"application/json": {"schema": {"$ref": "#/Body"}}}},
            }}},
            "Body": {"allOf": [
                {"type": "object", "required": ["count"], "properties": {
                    "count": {"type": "integer", "minimum": 3},
                    "note": {"type": "string"},
                }},
                {"type": "object", "properties": {
                    "devices": {"type": ["array", "null"], "maxItems": 2, "items": {}},
                }},
            ]},
        });
        let [get, put] = &operations(&document)[..] else { panic!("expected 2 operations") };
        assert_eq!((&get.method, &put.method), (&Method::GET, &Method::PUT));
        let known = json!({"userId": "eve", "devices": ["d"]});
        for (is_large, devices) in [(false, r#"["d"]"#), (true, r#"["d","d"]"#)] {
            let body = Some(format!(r#"{{"count":3,"devices":{devices}}}"#));
            assert_eq!(put.request(&known, is_large), ("/inbox/eve?limit=5".to_owned(), body));
        }
    }
}
