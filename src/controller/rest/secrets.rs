//! Routes for secrets. Values can be written, but not read.

use axum::{
    Json,
    extract::{
        Path, State,
        rejection::{JsonRejection, PathRejection},
    },
    http::StatusCode,
};
use serde::Deserialize;
use serde_json::{Value, json};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::{router::OpenApiRouter, routes};

use super::{
    AppState, Problem,
    extract::{Caller, Params, Payload},
};
use drigs_client::api::{Consistency, Method, SecretOwner, SecretValue, json};
use drigs_core::model::{UserName, check_user};

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct OwnerQuery {
    /// The owner. Only admins can name another user.
    user: Option<String>,
    /// The owner if the caller is an admin and `user` is not given.
    default_user: Option<String>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewSecret {
    /// The secret's value: at most 64 KiB of text, without NUL characters.
    #[schema(min_length = 1, max_length = 65536, pattern = "^[^\\x00]+$")]
    value: String,
}

pub(super) fn routes() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(list_secrets)).routes(routes!(set_secret, delete_secret))
}

/// List a user's secrets, each with `name`, `user` and `updated_at`.
#[utoipa::path(get, path = "/v1/secrets", tag = "secrets", params(OwnerQuery),
    responses((status = 200, body = Object), Problem))]
async fn list_secrets(
    State(app): State<AppState>,
    Caller(api): Caller,
    Params(query): Params<OwnerQuery>,
) -> Result<Json<Value>, Problem> {
    let secrets = api.secrets(query.owner(&app)?, Consistency::Linearizable).await?;
    Ok(Json(json!({ "secrets": json::to_value(&secrets) })))
}

/// Create or replace a secret.
#[utoipa::path(put, path = "/v1/secrets/{name}", tag = "secrets",
    params(OwnerQuery, ("name" = String, Path, description = "Name of the environment variable", pattern = "^[A-Za-z_][A-Za-z0-9_]{0,127}$")),
    request_body = NewSecret, responses((status = 204, description = "The secret is stored"), Problem))]
async fn set_secret(
    State(app): State<AppState>,
    Caller(api): Caller,
    name: Result<Path<String>, PathRejection>,
    Params(query): Params<OwnerQuery>,
    body: Payload,
) -> Result<StatusCode, Problem> {
    let body = body.read::<Json<NewSecret>>(&*api, Method::SetSecret, "set secrets", "").await?;
    let Json(body) = body.map_err(|rejection| match rejection {
        // The parser's message can quote the value.
        JsonRejection::JsonDataError(_) | JsonRejection::JsonSyntaxError(_) => {
            Problem::invalid(r#"the body must be JSON of the form {"value": "TEXT"}"#)
        }
        other => other.into(),
    })?;
    api.set_secret(query.owner(&app)?, name?.0, SecretValue(body.value.into_bytes())).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Delete a secret. Running jobs keep its value.
#[utoipa::path(delete, path = "/v1/secrets/{name}", tag = "secrets",
    params(OwnerQuery, ("name" = String, Path, description = "Secret name", pattern = "^[A-Za-z_][A-Za-z0-9_]{0,127}$")),
    responses((status = 204, description = "The secret is deleted"), Problem))]
async fn delete_secret(
    State(app): State<AppState>,
    Caller(api): Caller,
    name: Result<Path<String>, PathRejection>,
    Params(query): Params<OwnerQuery>,
) -> Result<StatusCode, Problem> {
    api.delete_secret(query.owner(&app)?, name?.0).await?;
    Ok(StatusCode::NO_CONTENT)
}

impl OwnerQuery {
    pub(super) fn owner(self, app: &AppState) -> Result<SecretOwner, Problem> {
        let explicit = self.user.is_some();
        let user = self.user.or(self.default_user);
        let user = user.map_or_else(|| app.entrance.default_user(), UserName::new);
        check_user(user.as_str()).map_err(|error| Problem::invalid(error.message))?;
        Ok(SecretOwner { user, explicit })
    }
}
