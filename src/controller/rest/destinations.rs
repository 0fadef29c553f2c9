//! Routes for notification destinations. A URL can be written, but not read.

use axum::{
    Json,
    extract::{
        Path,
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
use drigs_client::api::{Consistency, Method, SecretValue, json};
use drigs_core::model::{Collect as _, DestinationSettings, UserName, WebhookFormat};

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewDestination {
    /// The URL of a webhook (`https://`, `http://`) or of a mail server (`smtps://`, `smtp://`).
    #[schema(max_length = 2048)]
    url: String,
    /// Accept notifications about the jobs of all users.
    #[serde(default)]
    all_users: bool,
    /// Accept notifications about the jobs of these users.
    #[serde(default)]
    users: Vec<String>,
    /// Receive alerts about lost workers and quarantined GPUs.
    #[serde(default)]
    alerts: bool,
    /// The sender's address. Required for a mail server.
    from: Option<String>,
    /// The domains that jobs may send mail to. A user's own address is in the first.
    #[serde(default)]
    domains: Vec<String>,
    /// The mail addresses that receive the alerts.
    #[serde(default)]
    admins: Vec<String>,
    /// The message format of a chat that does not accept the default JSON: `discord`, `google-chat` or `teams`.
    #[schema(value_type = Option<String>, pattern = "^(discord|google-chat|teams)$")]
    format: Option<WebhookFormat>,
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct TestQuery {
    /// Recipient of a test mail. Defaults to the destination's first admin.
    to: Option<String>,
}

pub(super) fn routes() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(list_destinations))
        .routes(routes!(set_destination, delete_destination))
        .routes(routes!(test_destination))
}

/// List the notification destinations, each with `name`, `server`, `settings`, `status` and `updated_at`.
#[utoipa::path(get, path = "/v1/destinations", tag = "notifications",
    responses((status = 200, body = Object), Problem))]
async fn list_destinations(Caller(api): Caller) -> Result<Json<Value>, Problem> {
    let destinations = api.destinations(Consistency::Linearizable).await?;
    Ok(Json(json!({ "destinations": json::to_value(&destinations) })))
}

/// Create or replace a notification destination.
#[utoipa::path(put, path = "/v1/destinations/{name}", tag = "notifications",
    params(("name" = String, Path, description = "Destination name", pattern = "^[A-Za-z0-9][A-Za-z0-9_-]{0,62}$")),
    request_body = NewDestination, responses((status = 204, description = "The destination is stored"), Problem))]
async fn set_destination(
    Caller(api): Caller,
    name: Result<Path<String>, PathRejection>,
    body: Payload,
) -> Result<StatusCode, Problem> {
    let body = body
        .read::<Json<NewDestination>>(&*api, Method::SetDestination, "set destinations", "")
        .await?;
    let Json(body) = body.map_err(|rejection| match rejection {
        // The parser's message can quote the URL.
        JsonRejection::JsonDataError(_) | JsonRejection::JsonSyntaxError(_) => Problem::invalid(
            r#"the body must be JSON such as {"url": "URL", "alerts": true}; /openapi.json lists the fields"#,
        ),
        other => other.into(),
    })?;
    let NewDestination { url, all_users, users, alerts, from, domains, admins, format } = body;
    let users = users.into_iter().map(UserName::new).into_set();
    let admins = admins.into_set();
    let settings = DestinationSettings { all_users, users, alerts, from, domains, admins, format };
    api.set_destination(name?.0, settings, SecretValue(url.into_bytes())).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Delete a notification destination and its backlog.
#[utoipa::path(delete, path = "/v1/destinations/{name}", tag = "notifications",
    params(("name" = String, Path, description = "Destination name")),
    responses((status = 204, description = "The destination is deleted"), Problem))]
async fn delete_destination(
    Caller(api): Caller,
    name: Result<Path<String>, PathRejection>,
) -> Result<StatusCode, Problem> {
    api.delete_destination(name?.0).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Send a test message. The status is 409 if the receiver does not accept it.
#[utoipa::path(post, path = "/v1/destinations/{name}/test", tag = "notifications",
    params(TestQuery, ("name" = String, Path, description = "Destination name")),
    responses((status = 204, description = "The receiver accepted the message"), Problem))]
async fn test_destination(
    Caller(api): Caller,
    name: Result<Path<String>, PathRejection>,
    Params(query): Params<TestQuery>,
) -> Result<StatusCode, Problem> {
    api.test_destination(name?.0, query.to).await?;
    Ok(StatusCode::NO_CONTENT)
}
