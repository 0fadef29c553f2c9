//! Deprecated methods that keep programs written against a release compiling. New code must not use them.

use std::{path::PathBuf, time::Duration};

use uuid::Uuid;

use crate::rpc::{self, client::ClientConfig, connector::Connector};
use crate::{api::ApiError, spec, telemetry};

drigs_core::deprecated_methods! {
    impl rpc::admit::WorkerPrincipal { fn speaks_for(self: &Self, worker: Uuid) -> bool = can_act_for; }
    impl rpc::client::Client {
        fn passing_on(connector: Connector, config: ClientConfig) -> Result<Self, ApiError> = forwarding;
        fn when_it_takes_long(self: &Self, callback: impl FnOnce(Duration) + Send + 'static) = on_slow_call;
    }
    impl rpc::connector::Connector { fn connects_within(self: &Self, plain: Duration) -> Duration = connect_timeout; }
    impl rpc::tls::Tls {
        fn watch_over_own(self: Self) -> impl Future<Output = ()> = monitor_expiry;
        fn towards(ca: PathBuf) -> anyhow::Result<Self> = for_client;
        fn of_controller(ca: PathBuf, cert: PathBuf, key: PathBuf) -> anyhow::Result<Self> = for_controller;
    }
    impl spec::Span { fn fault(self: &Self, message: impl Into<String>) -> spec::InputError = error; }
    impl telemetry::traces::Traces { fn note(self: &Self, span: telemetry::traces::Span) = record; }
}
