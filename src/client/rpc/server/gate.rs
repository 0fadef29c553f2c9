//! Checks the caller of a gRPC call before the call's body is read. Generated services decode a unary request before they call their
//! handler, which is too late for that.

use std::sync::Arc;

use axum::{
    extract::Request,
    http::header::AUTHORIZATION,
    middleware::{Next, from_fn},
};
use tonic::service::Routes;

use super::connection::Caller;
use crate::api::Answer;
use crate::rpc::{admit::Credentials, convert::to_status};

/// Who may make a call at all. The call's handler makes the finer checks, which need the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    Authenticated,
    Admins,
    Workers,
    Controllers,
}

/// Fails unless the caller belongs to the audience.
#[derive(Clone, derive_more::Debug)]
#[debug("Gate")]
pub struct Gate(pub Arc<dyn Fn(Audience, Credentials) -> Answer<()> + Send + Sync>);

impl Gate {
    pub(super) fn protect(self, routes: Routes) -> Routes {
        let check = move |request: Request, next: Next| {
            let audience = audience(request.uri().path());
            let admitted = audience.map(|audience| self.0(audience, credentials_of(&request)));
            async move {
                if let Some(admitted) = admitted
                    && let Err(error) = admitted.await
                {
                    return to_status(&error).into_http();
                }
                next.run(request).await
            }
        };
        routes.into_axum_router().route_layer(from_fn(check)).into()
    }
}

/// Returns the bearer token of a request, and the caller's address and uid.
pub(super) fn credentials_of(request: &Request) -> Credentials {
    let headers = request.headers();
    let token = headers.get(AUTHORIZATION).and_then(|it| it.to_str().ok()?.strip_prefix("Bearer "));
    let caller = request.extensions().get::<Caller>();
    let peer = caller.map(|caller| caller.peer(|name| headers.contains_key(name)));
    Credentials { token: token.map(str::to_owned), peer: peer.unwrap_or_default() }
}

/// Returns the audience of a call, or `None` if its own service checks the caller before reading the body.
fn audience(path: &str) -> Option<Audience> {
    match path.trim_start_matches("/drigs.v1.").split_once('/').unwrap_or_default() {
        ("Peer" | "Blobs" | "BlobPeer", _)
        | ("Hub", "Session" | "UploadLog")
        | ("Streams", "Open" | "Accept") => None,
        ("Hub" | "Streams" | "RunLeases" | "Machines", _) => Some(Audience::Workers),
        ("MachineAdmin", _) => Some(Audience::Admins),
        ("Fencing" | "SecretKeys", _) => Some(Audience::Controllers),
        _ => Some(Audience::Authenticated),
    }
}
