//! Protobuf conversions for the messages about run leases. A run lease lets a worker keep running its jobs for a limited time, and
//! the worker must keep renewing it with a controller.

use super::checks::valid_name;
use super::wire::{Malformed, Wire};
use crate::rpc::proto;
use drigs_core::model::{FenceReply, Recipient, RenewalGrant, RenewalReport, RunLease, is_default};

message!(Recipient <=> Recipient { cluster_id, controller });
message!(RunLease <=> RunLease in "lease." { worker, version });
message!((Recipient, RunLease) <=> RenewRequest { to, lease });
message!((Recipient, Vec<RunLease>) <=> FenceRequest { to, leases });
message!(FenceReply <=> FenceReply { machine, ages: ages_ms });
message!(RenewalReport <=> RenewalReport in "renewal." { machine where valid_name, version });
// An absent message means that no controller renews the lease, because older controllers send none.
convert!(
    RenewalGrant,
    Option<proto::RenewalGrant>,
    |grant| (!is_default(grant)).then(|| proto::RenewalGrant {
        version: grant.version,
        controllers: grant.controllers.clone(),
    }),
    |grant, _| {
        let proto::RenewalGrant { version, controllers } = grant.unwrap_or_default();
        Ok(RenewalGrant { version, controllers })
    }
);
