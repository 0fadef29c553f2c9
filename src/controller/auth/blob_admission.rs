//! Serves blob storage on the controller's gRPC port.

use std::sync::Arc;

use crate::{auth::admission::Admission, blobs::Storage};
use drigs_client::api::{Answer, blob::Blobs};
use drigs_client::rpc::{
    admit::Credentials,
    auth,
    blob::{AdmitBlobs, PeerHandler, client_routes, peer_routes},
    server::Services,
};

/// Authenticates blob requests. They are exempt from the API rate limit, because a download makes one request per chunk.
#[derive(Clone)]
struct BlobAdmission {
    admission: Admission,
    storage: Storage,
}

/// Adds the blob services for clients and for other controllers.
pub fn mount(services: Services, admission: Admission, storage: Storage) -> Services {
    let admission = Arc::new(BlobAdmission { admission, storage });
    services.mount(client_routes(admission.clone())).merge(peer_routes(admission))
}

impl AdmitBlobs for BlobAdmission {
    fn admit_client(&self, credentials: Credentials) -> Answer<Blobs> {
        let BlobAdmission { admission, storage } = self.clone();
        Box::pin(async move {
            Ok(storage.for_principal(admission.authenticate_unmetered(&credentials).await?))
        })
    }

    fn admit_controller(&self, credentials: Credentials) -> Answer<PeerHandler> {
        let BlobAdmission { admission, storage } = self.clone();
        Box::pin(async move {
            if !admission.authenticate_unmetered(&credentials).await?.is_cluster() {
                return Err(auth::invalid_token());
            }
            Ok(Box::new(move |request| storage.serve_peer(request)) as PeerHandler)
        })
    }
}
