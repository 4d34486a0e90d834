//! What such a phone is told, and what operators ask for.

use heliograph_cluster_api::{Registration, entities::Transaction, model::DeviceId};
use heliograph_server::{HttpResponse, Problem, Rate, RequestContext, json_response};
use http::StatusCode;
use metrics::gauge;
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

use super::entity::{self, TakeoverRequest, add_request, list_entity, remove_for_device};
use crate::{codes, gateway::Gateway, metrics::TAKEOVER_REQUESTS};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReleaseRequest {
    code: String,
    device: DeviceId,
}

/// Phones that one address may have wait: whoever asks for the ids of others shall not take their places.
const TAKEOVER_REQUEST_RATE: Rate = Rate { per_second: 1, burst: 20 };

impl Gateway {
    /// Refuses a device whose id belongs to another key, and says how it gets in all the same.
    pub(crate) async fn reject_taken_id(
        &self,
        ctx: &RequestContext,
        registration: &Registration,
        deadline: Instant,
    ) -> Problem {
        let problem = Problem::from(codes::DEVICE_TAKEN);
        let Ok(code) = self.release_code(registration) else { return problem };
        let client_addr = ctx.client_addr();
        let rate_limit = client_addr.map(|client_addr| {
            self.takeover_limiter.acquire(&client_addr, TAKEOVER_REQUEST_RATE, Instant::now())
        });
        if rate_limit.is_some_and(|rate_limit| rate_limit.check().is_err()) {
            return problem;
        }
        let op = |txn: &mut Transaction<'_>| {
            add_request(txn, &code, &registration.device, &registration.public_key)
        };
        if self
            .entities
            .transact(&list_entity(), self.entities.new_idempotency_key(), deadline, op)
            .await
            .is_err()
        {
            return problem;
        }
        let code = format!("{}-{}", &code[..4], &code[4..]);
        let detail = format!(
            "The id belongs to another key, or was used before. If it is yours, tell the operator \
             {code}, and register again once they have released it; else choose another id."
        );
        problem.detail(detail).extension("release_code", code)
    }

    /// Eight digits: short enough to be read out, and nobody can find those of another phone.
    fn release_code(&self, registration: &Registration) -> Result<String, Problem> {
        let name = format!("release\n{}", hex::encode(registration.public_key));
        let digest = u128::from_be_bytes(
            self.entities.derive_idempotency_key(registration.device.as_str(), &name)?.0,
        );
        Ok(format!("{:08}", digest % 100_000_000))
    }

    /// Lets the phone in that shows a code.
    pub(crate) async fn release_device(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let usage_hint =
            "Send {\"code\": \"…\", \"device\": \"…\"}: as the phone shows it, and its id.";
        let ReleaseRequest { code, device } = ctx.json(usage_hint).await?;
        let code: String = code.chars().filter(char::is_ascii_digit).collect();
        let find = |txn: &mut Transaction<'_>| txn.get::<TakeoverRequest>(&code);
        let Some(request) = self.entities.read(&list_entity(), self.deadline(), find).await? else {
            let detail = "No phone waits with this code: have it register once more.";
            return Err(Problem::from(codes::NOT_FOUND).detail(detail));
        };
        if request.device != device {
            let detail = "The phone with this code wants another device's id.";
            return Err(Problem::from(codes::CONFLICT).detail(detail));
        }
        self.relay
            .reassign_device(&device, request.public_key, request.requested_ms, self.deadline())
            .await?;
        let code = |txn: &mut Transaction<'_>| remove_for_device(txn, &device);
        self.entities
            .transact(&list_entity(), self.entities.new_idempotency_key(), self.deadline(), code)
            .await?;
        tracing::info!("an operator released a device id");
        Ok(json_response(StatusCode::OK, &json!({ "outcome": "done" })))
    }

    /// Tells those who watch the node how many wait.
    pub(crate) async fn update_takeover_gauge(&self) {
        if let Ok(requests) =
            self.entities.read(&list_entity(), self.deadline(), entity::list_requests).await
        {
            gauge!(TAKEOVER_REQUESTS).set(u32::try_from(requests.len()).unwrap_or(u32::MAX));
        }
    }

    /// Lists those that wait.
    pub(crate) async fn list_takeover_requests(
        &self,
        _: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let requests =
            self.entities.read(&list_entity(), self.deadline(), entity::list_requests).await?;
        let requests = requests.iter().map(|(code, request)| {
            json!({
                "code": format!("{}-{}", &code[..4], &code[4..]),
                "device": request.device.as_str(),
                "since": request.requested_ms / 1000,
            })
        });
        Ok(json_response(StatusCode::OK, &json!({ "waiting": requests.collect::<Vec<_>>() })))
    }
}
