//! Gives each authenticated client, over gRPC or HTTP, an API handle that is restricted to its rights.

use std::{net::IpAddr, sync::Arc};

use crate::{
    auth::{access::Access, admission::Admission, principal::Caller, principal::Principal},
    blobs::Storage,
    workers::relay::Relay,
};
use drigs_client::api::{
    Answer, Api, ApiError, Call, Handler, Reply,
    blob::Blobs,
    stream::{Duplex, StreamRequest},
};
use drigs_client::rpc::{
    admit::{Admit, Credentials},
    discovery::{Identify, Identity},
    peer::Peer,
};
use drigs_core::model::Role;

/// Authenticates client requests, and restricts each caller to the calls that its role allows.
#[derive(derive_more::Debug)]
#[debug("ClientAdmission {{ .. }}")]
pub struct ClientAdmission(Arc<Backends>);

struct Backends {
    admission: Admission,
    router: Arc<dyn Api>,
    relay: Relay,
    storage: Storage,
}

/// The API calls, streams and stored files that one client may use.
struct ClientApi {
    access: Access,
    principal: Principal,
    backends: Arc<Backends>,
}

impl ClientAdmission {
    pub fn new(admission: Admission, router: Arc<dyn Api>, relay: Relay, storage: Storage) -> Self {
        ClientAdmission(Arc::new(Backends { admission, router, relay, storage }))
    }
}

impl Admit for ClientAdmission {
    fn admit(&self, credential: Option<&str>, from: Option<IpAddr>) -> Answer<Arc<dyn Api>> {
        self.admit_peer(credential, from.into())
    }

    fn admit_peer(&self, credential: Option<&str>, peer: Peer) -> Answer<Arc<dyn Api>> {
        let backends = self.0.clone();
        let credentials = Credentials { token: credential.map(str::to_owned), peer };
        Box::pin(async move {
            let principal = backends.admission.authenticate(&credentials).await?;
            let access = Access::new(backends.router.clone(), principal.clone())?;
            Ok(Arc::new(ClientApi { access, principal, backends }) as Arc<dyn Api>)
        })
    }
}

impl Identify for ClientAdmission {
    fn identify(&self, credentials: Credentials) -> Answer<Identity> {
        let admission = self.0.admission.clone();
        Box::pin(async move {
            let principal = admission.authenticate(&credentials).await?;
            let (role, credential) = match principal.caller()? {
                Caller::Cluster => (Role::Admin, admission.describe_full_access(&credentials)),
                Caller::Person { token, role, .. } => (*role, format!("token {token}")),
                Caller::LocalUser { uid, role, .. } => (*role, format!("uid {uid}")),
                Caller::Job(job) => {
                    (job.role.min(Role::User), format!("token of attempt {}", job.attempt))
                }
            };
            Ok(Identity { user: principal.user().cloned(), role, credential })
        })
    }
}

impl Handler for ClientApi {
    fn handle(&self, call: Call) -> Answer<Reply> {
        let lists_blobs = matches!(call, Call::ListBlobs { .. });
        let reply = self.access.handle(call);
        if !lists_blobs {
            return reply;
        }
        let (storage, principal) = (self.backends.storage.clone(), self.principal.clone());
        Box::pin(async move {
            let mut reply = reply.await?;
            let principal = principal.present()?;
            if let (Reply::ListBlobs(page), Some(user)) =
                (&mut reply, principal.caller()?.restricted_to())
            {
                storage.restrict(page, user).await?;
            }
            Ok(reply)
        })
    }

    fn member_addresses(&self) -> Vec<String> {
        self.access.member_addresses()
    }

    fn check_role(&self, needed: Role, action: &str) -> Result<(), ApiError> {
        self.access.check_role(needed, action)
    }

    fn check_and_audit(
        &self,
        needed: Role,
        action: &'static str,
        target: &str,
    ) -> Result<(), ApiError> {
        self.access.check_and_audit(needed, action, target)
    }

    fn caller_user(&self) -> Option<drigs_core::model::UserName> {
        self.principal.caller().ok()?.restricted_to().cloned()
    }

    fn blob_service(&self) -> Blobs {
        self.backends.storage.for_principal(self.principal.clone())
    }

    fn handle_stream(&self, request: StreamRequest) -> Answer<Duplex> {
        self.backends.relay.connect_as(self.principal.clone(), request)
    }
}
