//! The gRPC transport: generated messages and their conversions, clients, servers, TLS and name resolution.

pub mod access {

    deprecated_aliases! {
        drigs_controller::auth::access::Access as Access,
        drigs_client::rpc::admit::Admit as Admit,
        drigs_client::rpc::admit::AdmitWorker as AdmitWorker,
        drigs_controller::auth::access::Caller as Caller,
        drigs_controller::auth::access::CredentialCheck as Pass,
        drigs_client::rpc::admit::WorkerPrincipal as Voice,
    }
}

pub mod account {
    pub use drigs_client::rpc::account::current_user;

    deprecated_aliases! {
        drigs_client::rpc::account::current_user as present_user,
    }
}

pub mod admit {
    pub use drigs_client::rpc::admit::{Admit, AdmitWorker, WorkerPrincipal};
}

/// The gRPC client.
pub mod client {
    pub use drigs_client::rpc::client::{Client, ClientConfig};
}

/// Connects to other processes over plain TCP, TLS, an HTTP proxy or a simulated network.
pub mod connector {
    pub use drigs_client::rpc::connector::{Connector, GrpcChannel, Simulated, TransportError};

    deprecated_aliases! {
        drigs_client::rpc::connector::TransportError as NoAnswer,
        drigs_client::rpc::connector::GrpcChannel as Way,
        drigs_client::rpc::connector::Connector as Ways,
    }
}

pub mod hub_client {
    pub use drigs_client::rpc::hub_client::{HubClient, Session};
}

pub mod peer {
    pub use drigs_client::rpc::peer::Peer;
}

pub mod proxy {
    pub use drigs_client::rpc::proxy::Proxy;
}

/// Reads an access token from `--token`, `--token-file` or their environment variables.
pub mod secret {
    pub use drigs_client::rpc::secret::{Secret, read_file};
}

pub mod server {
    pub use drigs_client::rpc::server::{Hub, Inbound, LogUpload, Outbound, Services, serve};
}

pub mod session {
    pub use drigs_client::rpc::session::{
        ControllerMessage, Hello, RegisterWorker, Report, Welcome, WorkerMessage,
    };
}

/// TLS configuration.
pub mod tls {
    pub use drigs_client::rpc::tls::{
        CONTROLLER, Tls, TlsArgs, address, ephemeral_acceptor, from_environment,
    };

    deprecated_aliases! {
        drigs_client::rpc::tls::ephemeral_acceptor as passing,
    }
}

deprecated_aliases! {
    crate::api as api,
    crate::controller::audit as audit,
    crate::api::json as json,
    crate::api::offline as offline,
    crate::api::output as output,
    crate::api::stamps as stamps,
    crate::rpc::connector as ways,
}
