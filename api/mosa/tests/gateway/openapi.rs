//! The OpenAPI document against the reference and against what is really answered.

use serde_json::{Value, json};

use super::support::{
    Rig,
    http::{Response, get, post, request},
};

/// What in `value` is not as `schema` says, in words; of JSON Schema what the document uses.
fn wrong(document: &Value, schema: &Value, value: &Value, place: &str) -> Vec<String> {
    if let Some(name) = schema["$ref"].as_str() {
        return wrong(document, document.pointer(&name[1..]).unwrap(), value, place);
    }
    if let Some(kinds) = schema["oneOf"].as_array() {
        let found = kinds.iter().map(|kind| wrong(document, kind, value, place));
        // What is nearest is what was meant.
        return found.min_by_key(Vec::len).unwrap();
    }
    let fits = match schema["type"].as_str().unwrap() {
        "object" => value.is_object(),
        "array" => value.is_array(),
        "string" => value.is_string(),
        "integer" => value.is_u64(),
        "boolean" => value.is_boolean(),
        other => panic!("{other}"),
    };
    let mut found = Vec::new();
    let is_other = schema.get("const").is_some_and(|only| only != value);
    if !fits || is_other || schema["enum"].as_array().is_some_and(|all| !all.contains(value)) {
        found.push(format!("{place} is {value}"));
    }
    for name in schema["required"].as_array().into_iter().flatten() {
        if value.get(name.as_str().unwrap()).is_none() {
            found.push(format!("{place} lacks {name}"));
        }
    }
    for (name, value) in value.as_object().into_iter().flatten() {
        let place = format!("{place}/{name}");
        match (&schema["properties"][name], &schema["additionalProperties"]) {
            (Value::Null, Value::Bool(true)) => {}
            (Value::Null, Value::Null) => found.push(format!("{place} is not described")),
            (Value::Null, schema) | (schema, _) => {
                found.extend(wrong(document, schema, value, &place));
            }
        }
    }
    for item in value.as_array().into_iter().flatten() {
        found.extend(wrong(document, &schema["items"], item, place));
    }
    found
}

#[tokio::test]
async fn answers_are_as_the_document_says() {
    let rig = Rig::start();
    let document = get("/openapi.json").send(rig.address).await.json();
    assert_eq!(document["openapi"], "3.1.0");
    let check = |method: &str, path: &str, response: &Response| {
        let answers = &document["paths"][path][method]["responses"];
        assert!(answers.is_object(), "{method} {path} is not described");
        let (described, kind) = match answers.get(response.status.to_string()) {
            Some(described) => (described, "application/json"),
            None => (&document["components"]["responses"]["Problem"], "application/problem+json"),
        };
        let schema = &described["content"][kind]["schema"];
        let found = wrong(&document, schema, &response.json(), path);
        assert_eq!(found, Vec::<String>::new(), "{method} {path} {}", response.status);
    };
    let (status, register) = ("/api/v1/gateway/status", "/api/v1/auth/register");
    check("get", status, &get(status).send(rig.address).await);
    let challenge = "/api/v1/auth/challenge";
    let asked = get(&format!("{challenge}?device_id=carol")).send(rig.address).await;
    check("get", challenge, &asked);
    let device = json!({ "device_id": "carol", "public_key": "ab".repeat(32) });
    check("post", register, &post(register, &device).send(rig.address).await);
    check("post", register, &post(register, &json!({ "device_id": 7 })).send(rig.address).await);

    let bob = rig.relay.device("bob");
    let send = "/api/v1/messages/send";
    let message = json!({ "recipient_id": "bob", "content": "aGk=", "message_id": "m" });
    for _ in 0..2 {
        check("post", send, &post(send, &message).key(&bob).send(rig.address).await);
    }
    let received = get("/api/v1/messages/receive/bob").key(&bob).send(rig.address).await;
    assert_eq!(received.json().as_array().unwrap().len(), 1);
    check("get", "/api/v1/messages/receive/{userId}", &received);
    let acknowledge = "/api/v1/messages/acknowledge";
    let ids = json!({ "message_ids": ["m"] });
    check("post", acknowledge, &post(acknowledge, &ids).key(&bob).send(rig.address).await);
    let (send, chunk) = ("/api/v1/files/send", "/api/v1/files/chunk");
    let file = json!({ "recipient_id": "bob", "file_data": "aGk=", "message_id": "f" });
    check("post", send, &post(send, &file).key(&bob).send(rig.address).await);
    for index in [1, 0] {
        let part = json!({
            "recipient_id": "bob", "message_id": "c", "chunk_data": "aGk=",
            "chunk_index": index, "total_chunks": 2, "is_last": index == 1,
        });
        check("post", chunk, &post(chunk, &part).key(&bob).send(rig.address).await);
    }
    let received = get("/api/v1/messages/receive/bob").key(&bob).send(rig.address).await;
    assert_eq!(received.json().as_array().unwrap().len(), 2);
    check("get", "/api/v1/messages/receive/{userId}", &received);
    let (of_one, of_all) = ("/api/v1/contacts/{device_id}", "/api/v1/contacts/policy");
    for (described, path, body) in [
        (of_all, of_all, json!({ "accept": "known" })),
        (of_one, "/api/v1/contacts/ben", json!({ "state": "approved" })),
    ] {
        let put = request("PUT", path).header("content-type", "application/json");
        check("put", described, &put.body(body.to_string()).key(&bob).send(rig.address).await);
        let forget = request("DELETE", path).key(&bob);
        check("delete", described, &forget.send(rig.address).await);
    }
    let status = get("/api/v1/messages/m/status?recipient_id=bob").key(&bob);
    check("get", "/api/v1/messages/{message_id}/status", &status.send(rig.address).await);
    let back = request("DELETE", "/api/v1/messages/m?recipient_id=bob").key(&bob);
    check("delete", "/api/v1/messages/{message_id}", &back.send(rig.address).await);
    let revoke = "/api/v1/auth/revoke";
    check(
        "post",
        revoke,
        &post(revoke, &json!({ "scope": "key" })).key(&bob).send(rig.address).await,
    );
}

#[tokio::test]
async fn the_document_has_all_calls_of_the_reference() {
    let rig = Rig::start();
    let document = get("/openapi.json").send(rig.address).await.json();
    let reference = include_str!("../../../../docs/reference/mosa-http.md");
    let rows = reference.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    let calls =
        rows.filter_map(|call| call.split_once(' ')).filter(|(_, path)| path.starts_with("/api"));
    let referred: Vec<(String, &str)> =
        calls.map(|(method, path)| (method.to_lowercase(), path)).collect();
    let mut described = 0;
    for (path, methods) in document["paths"].as_object().unwrap() {
        for method in methods.as_object().unwrap().keys() {
            described += 1;
            assert!(referred.contains(&(method.clone(), path)), "{method} {path}");
            let parameters = ["{userId}", "{file_id}", "{message_id}", "{device_id}"];
            let path = parameters.iter().fold(path.clone(), |path, name| path.replace(name, "x"));
            let answer = request("OPTIONS", &path).send(rig.address).await;
            let allow = answer.header("allow").unwrap_or_default().to_lowercase();
            assert!(allow.contains(method.as_str()), "{method} {path}: {allow}");
        }
    }
    assert_eq!(described, referred.len(), "{referred:?}");
}

#[test]
fn each_frame_and_close_code_says_whether_to_reconnect() {
    let reference = include_str!("../../../../docs/reference/mosa-http.md");
    let says = |what: &str| {
        let mut rows =
            reference.lines().filter(|line| line.starts_with("| ") && line.contains(what));
        assert!(rows.any(|row| row.split(" | ").count() == 3), "{what}");
    };
    let frames = include_str!("../../src/socket/frames.rs").split("\"type\": \"").skip(1);
    let frames = frames.map(|rest| rest.split('"').next().unwrap());
    let frames: Vec<&str> = frames.chain(["accepted", "auth_error", "error", "message"]).collect();
    assert!(frames.len() > 9, "{frames:?}");
    frames.iter().for_each(|frame| says(&format!("{{\"type\":\"{frame}\"")));
    let codes = include_str!("../../../websocket/src/codec/close.rs").split(" => ");
    let codes = codes.filter_map(|rest| rest.split_once(',')?.0.parse().ok());
    let codes: Vec<u16> = codes.collect();
    assert!(codes.len() > 9, "{codes:?}");
    codes.iter().for_each(|code| says(&format!("| {code} |")));
}
