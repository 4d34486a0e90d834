//! Checks the OpenAPI document against the reference documentation and against real responses.

use heliograph_mosa_wire::messages::Message;
use serde_json::{Map, Value, json};

use super::support::{
    http::{Response, get, post, request},
    start_server,
};

/// Returns `schema` with its reference resolved and the parts of an `allOf` merged into one object.
fn resolve(spec: &Value, schema: &Value) -> Value {
    if let Some(name) = schema["$ref"].as_str() {
        return resolve(spec, spec.pointer(&name[1..]).unwrap());
    }
    let Some(parts) = schema["allOf"].as_array() else { return schema.clone() };
    let (mut properties, mut required) = (Map::new(), Vec::new());
    for part in parts.iter().map(|part| resolve(spec, part)) {
        properties.extend(part["properties"].as_object().cloned().unwrap_or_default());
        required.extend(part["required"].as_array().cloned().unwrap_or_default());
    }
    json!({ "type": "object", "properties": properties, "required": required })
}

/// Describes each way in which `value` violates `schema`.
///
/// Supports only the subset of JSON Schema that the OpenAPI document uses.
fn schema_violations(spec: &Value, schema: &Value, value: &Value, location: &str) -> Vec<String> {
    let schema = &resolve(spec, schema);
    if let Some(variants) = schema["oneOf"].as_array() {
        let violations = variants.iter().map(|kind| schema_violations(spec, kind, value, location));
        // The value must match one of the `oneOf` schemas. Report the violations of the schema that
        // it matches best.
        return violations.min_by_key(Vec::len).unwrap();
    }
    let kinds = schema["type"].as_array().cloned().unwrap_or_else(|| vec![schema["type"].clone()]);
    let fits = kinds.iter().any(|kind| match kind.as_str().unwrap() {
        "null" => value.is_null(),
        "object" => value.is_object(),
        "array" => value.is_array(),
        "string" => value.is_string(),
        "integer" => value.is_u64(),
        "boolean" => value.is_boolean(),
        other => panic!("{other}"),
    });
    let mut violations = Vec::new();
    let violates_const = schema.get("const").is_some_and(|expected| expected != value);
    if !fits
        || violates_const
        || schema["enum"].as_array().is_some_and(|allowed| !allowed.contains(value))
    {
        violations.push(format!("{location} has the invalid value {value}"));
    }
    for name in schema["required"].as_array().into_iter().flatten() {
        if value.get(name.as_str().unwrap()).is_none() {
            violations.push(format!("{location} is missing the required field {name}"));
        }
    }
    for (name, value) in value.as_object().into_iter().flatten() {
        let location = format!("{location}/{name}");
        match (&schema["properties"][name], &schema["additionalProperties"]) {
            (Value::Null, Value::Bool(true)) => {}
            (Value::Null, Value::Null) => {
                violations.push(format!("{location} is not in the schema"))
            }
            (Value::Null, schema) | (schema, _) => {
                violations.extend(schema_violations(spec, schema, value, &location));
            }
        }
    }
    for item in value.as_array().into_iter().flatten() {
        violations.extend(schema_violations(spec, &schema["items"], item, location));
    }
    violations
}

/// Asserts that the OpenAPI document lists the status of `response` and describes its body.
pub(crate) fn assert_described(spec: &Value, method: &str, path: &str, response: &Response) {
    let responses = &spec["paths"][path][method]["responses"];
    assert!(responses.is_object(), "{method} {path} is missing from the OpenAPI document");
    let kind = if response.status < 400 { "application/json" } else { "application/problem+json" };
    let schema = &responses[response.status.to_string()]["content"][kind]["schema"];
    assert!(schema.is_object(), "{method} {path} does not list {}", response.status);
    let violations = schema_violations(spec, schema, &response.json(), path);
    assert_eq!(violations, Vec::<String>::new(), "{method} {path} {}", response.status);
}

#[tokio::test]
async fn responses_match_openapi_schemas() {
    let server = start_server();
    let spec = get("/openapi.json").send(server.address).await.json();
    assert_eq!(spec["openapi"], "3.1.0");
    let check = |method: &str, path: &str, response: &Response| {
        assert_described(&spec, method, path, response);
    };
    let (status, register) = ("/api/v1/gateway/status", "/api/v1/auth/register");
    check("get", status, &get(status).send(server.address).await);
    let challenge = "/api/v1/auth/challenge";
    let challenge_response =
        get(&format!("{challenge}?device_id=carol")).send(server.address).await;
    check("get", challenge, &challenge_response);
    let device = json!({ "device_id": "carol", "public_key": "ab".repeat(32) });
    check("post", register, &post(register, &device).send(server.address).await);
    check("post", register, &post(register, &json!({ "device_id": 7 })).send(server.address).await);

    let bob = server.relay.device("bob");
    let send = "/api/v1/messages/send";
    let message = json!({ "recipient_id": "bob", "content": "aGk=", "message_id": "m" });
    for _ in 0..2 {
        check("post", send, &post(send, &message).bearer(&bob).send(server.address).await);
    }
    let received = get("/api/v1/messages/receive/bob").bearer(&bob).send(server.address).await;
    assert_eq!(received.json().as_array().unwrap().len(), 1);
    check("get", "/api/v1/messages/receive/{userId}", &received);
    let acknowledge = "/api/v1/messages/acknowledge";
    let ids = json!({ "message_ids": ["m"] });
    check("post", acknowledge, &post(acknowledge, &ids).bearer(&bob).send(server.address).await);
    let (send, chunk) = ("/api/v1/files/send", "/api/v1/files/chunk");
    let file = json!({ "recipient_id": "bob", "file_data": "aGk=", "message_id": "f" });
    check("post", send, &post(send, &file).bearer(&bob).send(server.address).await);
    for index in [1, 0] {
        let part = json!({
            "recipient_id": "bob", "message_id": "c", "chunk_data": "aGk=",
            "chunk_index": index, "total_chunks": 2, "is_last": index == 1,
        });
        check("post", chunk, &post(chunk, &part).bearer(&bob).send(server.address).await);
    }
    let received = get("/api/v1/messages/receive/bob").bearer(&bob).send(server.address).await;
    assert_eq!(received.json().as_array().unwrap().len(), 2);
    check("get", "/api/v1/messages/receive/{userId}", &received);
    let (contact_path, policy_path) = ("/api/v1/contacts/{device_id}", "/api/v1/contacts/policy");
    for (described, path, body) in [
        (policy_path, policy_path, json!({ "accept": "known" })),
        (contact_path, "/api/v1/contacts/ben", json!({ "state": "approved" })),
    ] {
        let put = request("PUT", path).header("content-type", "application/json");
        check(
            "put",
            described,
            &put.body(body.to_string()).bearer(&bob).send(server.address).await,
        );
        let delete = request("DELETE", path).bearer(&bob);
        check("delete", described, &delete.send(server.address).await);
    }
    let status = get("/api/v1/messages/m/status?recipient_id=bob").bearer(&bob);
    check("get", "/api/v1/messages/{message_id}/status", &status.send(server.address).await);
    let cancel = request("DELETE", "/api/v1/messages/m?recipient_id=bob").bearer(&bob);
    check("delete", "/api/v1/messages/{message_id}", &cancel.send(server.address).await);
    let revoke = "/api/v1/auth/revoke";
    let request = post(revoke, &json!({ "scope": "key" })).bearer(&bob);
    check("post", revoke, &request.send(server.address).await);
}

/// The gateway writes received messages by hand, so only this test ties them to their types.
#[tokio::test]
async fn every_kind_of_received_message_matches_its_type_and_schema() {
    let server = start_server();
    let spec = get("/openapi.json").send(server.address).await.json();
    let bob = server.relay.device("bob");
    let file = json!({
        "recipient_id": "bob", "message_id": "file", "file_data": "aGk=",
        "file_name": "a.txt", "mime_type": "text/plain",
    });
    let text = |id, receipt| json!({ "recipient_id": "bob", "message_id": id, "content": "aGk=", "receipt": receipt });
    for (path, body) in [
        ("/api/v1/messages/send", text("confirmed", true)),
        ("/api/v1/messages/acknowledge", json!({ "message_id": "confirmed" })),
        ("/api/v1/messages/send", text("text", false)),
        ("/api/v1/files/send", file),
    ] {
        assert!(post(path, &body).bearer(&bob).send(server.address).await.status < 300, "{path}");
        // Only a message that was offered to the device can be acknowledged.
        get("/api/v1/messages/receive/bob").bearer(&bob).send(server.address).await;
    }
    let received = get("/api/v1/messages/receive/bob?after=0.0.0.0.0").bearer(&bob);
    let received = received.send(server.address).await;
    assert_described(&spec, "get", "/api/v1/messages/receive/{userId}", &received);
    let messages: Vec<Message> = serde_json::from_value(received.json()).unwrap();
    assert!(
        matches!(messages[..], [Message::Text(_), Message::File(_), Message::Receipt(_)]),
        "{}",
        received.json()
    );
}

#[tokio::test]
async fn openapi_and_reference_list_same_endpoints() {
    let server = start_server();
    let spec = get("/openapi.json").send(server.address).await.json();
    let reference = include_str!("../../../../../docs/reference/mosa-http.md");
    let table_rows =
        reference.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    let endpoints = table_rows
        .filter_map(|endpoint| endpoint.split_once(' '))
        .filter(|(_, path)| path.starts_with("/api"));
    let documented: Vec<(String, &str)> =
        endpoints.map(|(method, path)| (method.to_lowercase(), path)).collect();
    let mut described = 0;
    for (path, methods) in spec["paths"].as_object().unwrap() {
        for method in methods.as_object().unwrap().keys() {
            described += 1;
            assert!(documented.contains(&(method.clone(), path)), "{method} {path}");
            let parameters =
                ["{userId}", "{file_id}", "{message_id}", "{device_id}", "{user}", "{group_id}"];
            let path = parameters.iter().fold(path.clone(), |path, name| path.replace(name, "x"));
            let response = request("OPTIONS", &path).send(server.address).await;
            let allow = response.header("allow").unwrap_or_default().to_lowercase();
            assert!(allow.contains(method.as_str()), "{method} {path}: {allow}");
        }
    }
    assert_eq!(described, documented.len(), "{documented:?}");
}
