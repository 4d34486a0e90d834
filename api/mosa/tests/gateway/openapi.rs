//! Checks the OpenAPI document against the reference documentation and against real responses.

use serde_json::{Value, json};

use super::support::{
    TestServer,
    http::{Response, get, post, request},
};

/// Describes each way in which `value` violates `schema`.
///
/// Supports only the subset of JSON Schema that the OpenAPI document uses.
fn schema_violations(spec: &Value, schema: &Value, value: &Value, location: &str) -> Vec<String> {
    if let Some(name) = schema["$ref"].as_str() {
        return schema_violations(spec, spec.pointer(&name[1..]).unwrap(), value, location);
    }
    if let Some(variants) = schema["oneOf"].as_array() {
        let violations = variants.iter().map(|kind| schema_violations(spec, kind, value, location));
        // The value must match one of the `oneOf` schemas. Report the violations of the schema that
        // it matches best.
        return violations.min_by_key(Vec::len).unwrap();
    }
    let fits = match schema["type"].as_str().unwrap() {
        "object" => value.is_object(),
        "array" => value.is_array(),
        "string" => value.is_string(),
        "integer" => value.is_u64(),
        "boolean" => value.is_boolean(),
        other => panic!("{other}"),
    };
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

#[tokio::test]
async fn responses_match_openapi_schemas() {
    let server = TestServer::start();
    let spec = get("/openapi.json").send(server.address).await.json();
    assert_eq!(spec["openapi"], "3.1.0");
    let check = |method: &str, path: &str, response: &Response| {
        let responses = &spec["paths"][path][method]["responses"];
        assert!(responses.is_object(), "{method} {path} is missing from the OpenAPI document");
        let (described, kind) = match responses.get(response.status.to_string()) {
            Some(described) => (described, "application/json"),
            None => (&spec["components"]["responses"]["Problem"], "application/problem+json"),
        };
        let schema = &described["content"][kind]["schema"];
        let violations = schema_violations(&spec, schema, &response.json(), path);
        assert_eq!(violations, Vec::<String>::new(), "{method} {path} {}", response.status);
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

#[tokio::test]
async fn openapi_and_reference_list_same_endpoints() {
    let server = TestServer::start();
    let spec = get("/openapi.json").send(server.address).await.json();
    let reference = include_str!("../../../../docs/reference/mosa-http.md");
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
            let parameters = ["{userId}", "{file_id}", "{message_id}", "{device_id}"];
            let path = parameters.iter().fold(path.clone(), |path, name| path.replace(name, "x"));
            let response = request("OPTIONS", &path).send(server.address).await;
            let allow = response.header("allow").unwrap_or_default().to_lowercase();
            assert!(allow.contains(method.as_str()), "{method} {path}: {allow}");
        }
    }
    assert_eq!(described, documented.len(), "{documented:?}");
}

#[test]
fn reference_documents_every_frame_and_close_code() {
    let reference = include_str!("../../../../docs/reference/mosa-http.md");
    let assert_documented = |needle: &str| {
        let mut table_rows =
            reference.lines().filter(|line| line.starts_with("| ") && line.contains(needle));
        assert!(table_rows.any(|row| row.split(" | ").count() == 3), "{needle}");
    };
    let frames = include_str!("../../src/socket/frames.rs").split("\"type\": \"").skip(1);
    let frames = frames.map(|rest| rest.split('"').next().unwrap());
    let frames: Vec<&str> = frames.chain(["accepted", "auth_error", "error", "message"]).collect();
    assert!(frames.len() > 9, "{frames:?}");
    frames.iter().for_each(|frame| assert_documented(&format!("{{\"type\":\"{frame}\"")));
    let codes = include_str!("../../../websocket/src/codec/close_code.rs").split(" => ");
    let codes = codes.filter_map(|rest| rest.split_once(',')?.0.parse().ok());
    let codes: Vec<u16> = codes.collect();
    assert!(codes.len() > 9, "{codes:?}");
    codes.iter().for_each(|code| assert_documented(&format!("| {code} |")));
}
