//! The OpenAPI document of a port, which is generated from the routes of all frontends.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use http::Method;
use serde_json::{Value, json};
use utoipa::{
    PartialSchema as _,
    openapi::{
        ContentBuilder, HeaderBuilder, InfoBuilder, LicenseBuilder, OpenApi, PathItem, Ref, RefOr,
        Response, ResponseBuilder,
        path::Operation,
        security::{HttpAuthScheme, HttpBuilder, SecurityRequirement},
    },
};

use crate::{HttpOperation, Problem, ProblemCode, codes};

/// Problems that the server can return for any operation on any port.
const COMMON_PROBLEMS: &[ProblemCode] = &[
    codes::BAD_REQUEST,
    codes::HEAD_TOO_LARGE,
    codes::INTERNAL,
    codes::OVERLOADED,
    codes::CONNECTION_LIMIT,
];
/// Problems that the server can return for any operation that has a request body.
const BODY_PROBLEMS: &[ProblemCode] = &[codes::REQUEST_TIMEOUT, codes::BODY_TOO_LARGE];
/// Problems that the guard of the admin port can return.
const GUARD_PROBLEMS: &[ProblemCode] = &[
    codes::TOKEN_MISSING,
    codes::TOKEN_INVALID,
    codes::ACCESS_DENIED,
    codes::RATE_LIMITED,
    codes::NOT_READY,
];
/// The name of the admin port's security scheme.
const ADMIN_SCHEME: &str = "admin_token";

/// An OpenAPI document under construction.
#[derive(Default)]
pub(crate) struct Document {
    api: OpenApi,
    operation_ids: HashSet<String>,
}

impl Document {
    /// Merges `api` into the document. Fails with a description of the conflict if an operation id
    /// is used twice, or if two different schemas have the same name.
    pub(crate) fn merge(&mut self, mut api: OpenApi) -> Result<(), String> {
        let existing = &self.api.components.get_or_insert_default().schemas;
        for (name, schema) in api.components.iter().flat_map(|components| &components.schemas) {
            if existing.get(name).is_some_and(|existing| existing != schema) {
                return Err(format!("the OpenAPI schema `{name}`"));
            }
        }
        let operations = api.paths.paths.values_mut().flat_map(operations);
        for id in operations.filter_map(|(_, operation)| operation.operation_id.as_ref()) {
            if !self.operation_ids.insert(id.clone()) {
                return Err(format!("the OpenAPI operation id `{id}`"));
            }
        }
        self.api.merge(api);
        Ok(())
    }

    /// Serializes the document of the client port.
    pub(crate) fn render_client(self) -> Bytes {
        let description = "The client API of Heliograph. Any node can serve any client.";
        self.render("Heliograph", description, &[codes::ADDRESS_BANNED])
    }

    /// Serializes the document of the admin port, where every operation requires a token.
    pub(crate) fn render_admin(mut self) -> Bytes {
        let scheme = HttpBuilder::new().scheme(HttpAuthScheme::Bearer).description(Some(
            "A named token, or the token from the node's `admin.token-file`. Each operation names \
             the lowest role that may call it: `viewer`, `operator`, `backup` or `admin`.",
        ));
        let scheme = utoipa::openapi::security::SecurityScheme::Http(scheme.build());
        self.api.components.get_or_insert_default().add_security_scheme(ADMIN_SCHEME, scheme);
        self.api.security = Some(vec![SecurityRequirement::new(ADMIN_SCHEME, ["admin"])]);
        let description = "The admin API of Heliograph. Any node can serve any request.";
        self.render("Heliograph admin API", description, GUARD_PROBLEMS)
    }

    fn render(self, title: &str, description: &str, port_problems: &[ProblemCode]) -> Bytes {
        let mut api = self.api;
        let license = LicenseBuilder::new().name("Apache-2.0").identifier(Some("Apache-2.0"));
        api.info = InfoBuilder::new()
            .title(title)
            .version(env!("CARGO_PKG_VERSION"))
            .description(Some(description))
            .license(Some(license.build()))
            .build();
        api.components.get_or_insert_default().schemas.insert("Problem".into(), Problem::schema());
        for (_, operation) in api.paths.paths.values_mut().flat_map(operations) {
            let body_problems = operation.request_body.as_ref().map_or(&[][..], |_| BODY_PROBLEMS);
            let responses = &mut operation.responses.responses;
            for problems in [COMMON_PROBLEMS, port_problems, body_problems] {
                responses.extend(problem_responses(problems));
            }
            group_problems(responses);
        }
        serde_json::to_vec(&api).expect("an OpenAPI document serializes to JSON").into()
    }
}

/// Returns the operations of a path with their methods.
pub(crate) fn operations(item: &mut PathItem) -> impl Iterator<Item = (Method, &mut Operation)> {
    let operations = [
        (Method::GET, &mut item.get),
        (Method::POST, &mut item.post),
        (Method::PUT, &mut item.put),
        (Method::PATCH, &mut item.patch),
        (Method::DELETE, &mut item.delete),
    ];
    operations.into_iter().filter_map(|(method, operation)| Some((method, operation.as_mut()?)))
}

/// Returns what the server needs to know about `operation`. `name` is the default for its id.
pub(crate) fn summarize(operation: &Operation, name: &str) -> HttpOperation {
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let parameters = operation.parameters.iter().flatten().map(|parameter| json!(parameter));
    let query = parameters.filter(|parameter| parameter["in"] == "query");
    HttpOperation {
        id: operation.operation_id.clone().unwrap_or_else(|| name.to_owned()),
        role: text(&json!(operation.security)[0][ADMIN_SCHEME][0]),
        query_names: query.filter_map(|parameter| text(&parameter["name"])).collect(),
        takes_body: operation.request_body.is_some(),
    }
}

/// The responses of one OpenAPI operation.
#[doc(hidden)]
pub type Responses = BTreeMap<String, RefOr<Response>>;

/// Describes each problem code as a response with a key such as `429 mailbox_full`.
///
/// utoipa keeps only one response per key, so the status alone would lose codes. The responses are
/// grouped by status when the document is rendered.
#[doc(hidden)]
pub fn problem_responses(problems: &[ProblemCode]) -> Responses {
    let describe = |&code: &ProblemCode| {
        let problem = Problem::from(code);
        let content = ContentBuilder::new()
            .schema(Some(Ref::from_schema_name("Problem")))
            .example(serde_json::to_value(problem.document()).ok());
        let mut response = ResponseBuilder::new()
            .description(format!("- `{}`: {}.", code.as_str(), code.title()))
            .content("application/problem+json", content.build());
        if problem.retry_after_seconds().is_some() {
            let header = HeaderBuilder::new()
                .schema(Some(u32::schema()))
                .description(Some("Time to wait before a retry, in seconds."));
            response = response.header("Retry-After", header.build());
        }
        (format!("{} {}", code.status().as_u16(), code.as_str()), response.build().into())
    };
    problems.iter().map(describe).collect()
}

/// Replaces the entries from [`problem_responses`] with one response per status, whose description
/// lists the codes.
fn group_problems(responses: &mut Responses) {
    // A plain status sorts before its codes, so a response that an operation declares is kept.
    for (key, response) in std::mem::take(responses) {
        let status = key.split(' ').next().unwrap_or_default();
        match (responses.get_mut(status), response) {
            (Some(RefOr::T(group)), RefOr::T(response)) => {
                group.description = format!("{}\n{}", group.description, response.description);
                for (media_type, content) in response.content {
                    group.content.entry(media_type).or_insert(content);
                }
            }
            (Some(_), _) => {}
            (None, response) => drop(responses.insert(status.to_owned(), response)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_operation_ids_and_conflicting_schemas_are_rejected() {
        let mut document = Document::default();
        let mut merge = |method: &str, id: &str, kind: &str| {
            let api = json!({
                "openapi": "3.1.0",
                "info": { "title": "", "version": "" },
                "paths": { "/a": { method: { "operationId": id, "responses": {} } } },
                "components": { "schemas": { "Name": { "type": kind } } },
            });
            document.merge(serde_json::from_value(api).unwrap())
        };
        assert_eq!(merge("get", "read", "string"), Ok(()));
        assert_eq!(merge("post", "write", "string"), Ok(()));
        assert_eq!(merge("put", "write", "string"), Err("the OpenAPI operation id `write`".into()));
        assert_eq!(merge("put", "other", "integer"), Err("the OpenAPI schema `Name`".into()));
        assert_eq!(operations(document.api.paths.paths.get_mut("/a").unwrap()).count(), 2);
    }
}
