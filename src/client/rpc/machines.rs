//! The gRPC client and server for [managed machines](crate::api::machines).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status, service::Routes};
use uuid::Uuid;

use crate::api::{
    ApiError, ErrorKind,
    machines::{
        ChoiceEffects, ClusterChoice, HttpPortOrder, KeyFiles, MachineJoin, MachineJoined,
        MachineOrders, MachineReport, MachineView, ProgramChunk, ProgramDownload, SetAsideId,
        UpgradeOrder,
    },
};
use crate::rpc::{
    admit::Credentials,
    connector::GrpcChannel,
    convert::{Wire, to_status},
    dialer::{Dialer, with_timeout},
    proto::{
        self,
        machine_admin_client::MachineAdminClient,
        machine_admin_server::{MachineAdmin, MachineAdminServer},
        machines_client::MachinesClient,
        machines_server::{Machines, MachinesServer},
    },
    server::credentials,
};
use drigs_core::model::TokenHash;

/// Makes calls to given controllers, which do not forward them. Clones share connections.
#[derive(Clone, Debug)]
pub struct MachineClient {
    pub dialer: Dialer,
    channels: Arc<Mutex<BTreeMap<String, GrpcChannel>>>,
}

struct Service(Arc<dyn MachineHandler>);

const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// Declares each call's handler, server and client method. The brackets hold its protobuf messages and its timeout in seconds.
macro_rules! calls {
    ($($service:ident, $stub:ident {
        $($(#[$doc:meta])* fn $name:ident($request:ty) -> $reply:ty [$input:ident, $output:ident, $seconds:literal];)+
    })+) => {
        /// Handles the calls on a controller. Each method authenticates and authorizes its caller.
        #[tonic::async_trait]
        pub trait MachineHandler: Send + Sync + 'static {
            $($($(#[$doc])* async fn $name(&self, caller: Credentials, request: $request) -> Result<$reply, ApiError>;)+)+
        }

        $(#[tonic::async_trait]
        impl $service for Service {
            $(async fn $name(&self, call: Request<proto::$input>) -> Result<Response<proto::$output>, Status> {
                let caller = credentials(&call);
                let request = <$request>::from_proto(call.into_inner(), "request");
                let reply = self.0.$name(caller, request.map_err(|error| to_status(&error.into()))?).await;
                reply.map(|reply| Response::new(reply.to_proto())).map_err(|error| to_status(&error))
            })+
        })+

        impl MachineClient {
            $($($(#[$doc])* pub async fn $name(&self, address: String, request: &$request) -> Result<$reply, ApiError> {
                let channel = self.take_channel(&address)?;
                let mut stub = $stub::new(channel.clone());
                let call = stub.$name(self.dialer.request::<proto::$input>(request.to_proto()));
                let reply = with_timeout(Duration::from_secs($seconds), &address, call).await?;
                self.channels.lock().insert(address, channel);
                Ok(Wire::from_proto(reply.into_inner(), "reply")?)
            })+)+
        }
    };
}

calls! {
    Machines, MachinesClient {
        /// Checks a new machine, and then uses up one join of the caller's token.
        fn join(MachineJoin) -> MachineJoined [MachineJoin, MachineJoined, 20];
        fn report(MachineReport) -> MachineOrders [MachineReport, MachineOrders, 3];
        /// Removes a machine's stopped worker and its token. `Unavailable` until the worker's lease has expired.
        fn leave(Uuid) -> () [MachineId, Nothing, 20];
        fn get_program(ProgramChunk) -> ProgramChunk [ProgramChunk, ProgramChunk, 60];
        /// Returns the keys that a backup needs.
        fn get_keys(()) -> KeyFiles [Nothing, KeyFiles, 20];
    }
    MachineAdmin, MachineAdminClient {
        fn list(()) -> Vec<MachineView> [Nothing, MachineList, 5];
        /// Returns the [permit](crate::rpc::join_line::JoinLine) of the join token with this hash.
        fn permit(TokenHash) -> TokenHash [JoinDigest, JoinDigest, 5];
        /// Stores a program on this controller, in place of any earlier one.
        fn put_program(ProgramChunk) -> () [ProgramChunk, Nothing, 60];
        /// Orders an upgrade. The order expires within seconds unless it is repeated.
        fn upgrade(UpgradeOrder) -> MachineView [UpgradeOrder, MachineView, 5];
        /// Tells this controller which of the lab's clusters goes on. It needs no leader.
        fn choose(ClusterChoice) -> ChoiceEffects [ClusterChoice, ChoiceEffects, 5];
        /// Orders a deletion, which the leader passes on with its next answer to the machine.
        fn delete_set_aside(SetAsideId) -> () [SetAsideId, Nothing, 5];
        /// Orders a new HTTP port, in the same way.
        fn move_http_port(HttpPortOrder) -> () [HttpPortOrder, Nothing, 5];
        /// Describes this controller's own program. It needs no leader.
        fn describe_program(()) -> ProgramDownload [Nothing, ProgramDownload, 20];
    }
}

pub fn routes(handler: Arc<dyn MachineHandler>) -> Routes {
    Routes::new(MachinesServer::new(Service(handler.clone())))
        .add_service(MachineAdminServer::new(Service(handler)))
}

impl MachineClient {
    pub fn new(dialer: Dialer) -> MachineClient {
        MachineClient { dialer, channels: Arc::default() }
    }

    /// Makes `call` to each controller in turn until one succeeds.
    ///
    /// # Errors
    /// A controller's refusal, or all controllers were unavailable until the dialer's timeout.
    pub async fn on_any<T, F>(&self, call: impl Fn(String) -> F) -> Result<T, ApiError>
    where
        F: Future<Output = Result<T, ApiError>>,
    {
        let deadline = Instant::now() + self.dialer.timeout();
        loop {
            let mut errors = Vec::new();
            for address in self.dialer.addresses() {
                match call(address.clone()).await {
                    Ok(reply) => {
                        self.dialer.prefer(&address);
                        return Ok(reply);
                    }
                    Err(error) => errors.push(error),
                }
            }
            // `NotFound` concerns only the controller that says so: it is not managed, or lacks a program.
            let may_retry = errors.iter().any(|it| it.kind == ErrorKind::Unavailable);
            let is_refusal =
                |it: &&ApiError| ![ErrorKind::Unavailable, ErrorKind::NotFound].contains(&it.kind);
            if let Some(refusal) =
                errors.iter().find(is_refusal).or(errors.first().filter(|_| !may_retry))
            {
                return Err(refusal.clone());
            }
            if Instant::now() >= deadline {
                let reason = errors.iter().find_map(|it| it.reason);
                let mut causes: Vec<String> = errors.into_iter().map(|it| it.message).collect();
                causes.dedup();
                let error = ApiError::new(ErrorKind::Unavailable, causes.join("; "));
                return Err(ApiError { reason, ..error });
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns a connection, which is used again only if its call succeeds.
    fn take_channel(&self, address: &str) -> Result<GrpcChannel, ApiError> {
        let open = self.channels.lock().remove(address);
        open.map_or_else(|| self.dialer.channel(address), Ok)
    }
}
