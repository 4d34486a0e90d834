//! The responses that endpoints share, and the conversion of admin errors into problem responses.

use heliograph_admin_wire::ChangeResponse;
use heliograph_cluster_api::admin::AdminError;
use heliograph_server::{FieldError, Problem, codes, problems};

use crate::reason::Reason;

problems!(pub(crate) ClusterProblems: codes::NOT_READY, codes::UNAVAILABLE);
problems!(pub(crate) ChangeProblems: codes::CONFLICT, codes::NOT_READY, codes::UNAVAILABLE);

/// The successful response to most changes, for the OpenAPI document.
#[derive(utoipa::IntoResponses)]
#[response(status = 200, description = "The change was accepted")]
#[expect(dead_code, reason = "the type only describes a response")]
pub(crate) struct Accepted(ChangeResponse);

pub(super) fn to_problem(error: AdminError) -> Problem {
    let field = |field| {
        let detail = error.to_string().into();
        Problem::from(vec![FieldError { field, code: "invalid", detail }])
    };
    let code = match &error {
        AdminError::InvalidAddress => return field("address"),
        AdminError::InitWithoutNodes => return field("nodes"),
        AdminError::InvalidZone => return field("zone"),
        AdminError::Setting(invalid) => return field(invalid.setting),
        AdminError::DesiredState(_) => return field("desired"),
        AdminError::NotBootstrapped | AdminError::InitBlocked(_) => codes::NOT_READY,
        AdminError::NoLeader
        | AdminError::OutcomeUnknown
        | AdminError::GroupWithoutLeader(_)
        | AdminError::NoConsistentCut
        | AdminError::BlobUnavailable(_) => codes::UNAVAILABLE,
        AdminError::SnapshotFailed { .. } => codes::STORAGE_FAILED,
        AdminError::UnknownNode(_) | AdminError::UnknownDeadLetter(_) | AdminError::NodeIdZero => {
            codes::NOT_FOUND
        }
        _ => codes::CONFLICT,
    };
    let problem = Problem::from(code).detail(error.to_string());
    match Reason::of(&error) {
        Some(reason) => reason.add_to(problem),
        None => problem,
    }
}
