//! The released paths below `drigs::controller`.

pub use drigs_controller::{
    CALLS_PER_SECOND, Config, ControllerArgs, ControllerServices, GatewayArgs, History,
    HistoryArgs, OfflineTools, StorageArgs, StorageConfig, run,
};

pub mod access {
    pub use drigs_controller::auth::access::{Access, Caller, CredentialCheck};
}

pub mod audit {
    pub use drigs_controller::auth::audit::{AuditLog, AuditRecord, CANCEL, HOLD, SUBMIT, audit};

    deprecated_aliases! {
        drigs_controller::auth::audit::AuditLog as AuditBook,
        drigs_controller::auth::audit::AuditRecord as Audited,
    }
}

pub mod failover {
    pub use drigs_controller::workers::failover::{Fences, Observations, Renewals};
}

pub mod lease {
    pub use drigs_controller::workers::lease::{Lease, Leases};
}

pub mod reconcile {
    pub use drigs_controller::leadership::reconcile::{
        Limits, commands_for, orders, pending_fences, reconcile, renewal_grant, settle_command,
        vacate_command, view,
    };

    deprecated_aliases! {
        drigs_controller::leadership::reconcile::settle_command as settlement,
        drigs_controller::leadership::reconcile::vacate_command as vacancy,
    }
}

deprecated_aliases! {
    drigs_controller::ControllerServices as Seat,
}
