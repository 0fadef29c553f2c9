//! The released paths below `drigs::worker`.

pub use drigs_worker::{Config, WorkerAction, WorkerArgs, act, outer_address, run, run_if_asked};

pub mod account {
    pub use drigs_worker::system::account::{Account, Accounts, Refusal, RunAs};
}

pub mod attempt_dir {
    pub use drigs_worker::data::attempt_dir::{
        AttemptDir, Claim, DataDir, Ended, Exit, Found, FoundState, Held, Hooks, Intent, JobFiles,
        JobStdio, Launch, Portion, Prepared, Rank, RankEnd, Retention, SocketPath, Status,
        StopCause, Stopped, Tree, Unsynced, create_private, is_full, prune, scan, write_line,
    };

    deprecated_aliases! {
        drigs_worker::data::attempt_dir::JobFiles as Brought,
    }
}

pub mod cgroup {
    pub use drigs_worker::agent::cgroups::{Groups, Support, candidate_parents, clear, probe};
    pub use drigs_worker::system::cgroup::{
        CgroupHandle, Group, Kind, NVIDIA_MAJOR, ParentCgroup, drop_ambient_capabilities,
    };

    deprecated_aliases! {
        drigs_worker::system::cgroup::CgroupHandle as Door,
        drigs_worker::system::cgroup::ParentCgroup as Place,
        drigs_worker::agent::cgroups::candidate_parents as places,
    }
}

pub mod clock {
    pub use drigs_worker::system::clock::{BootTime, boot_id, wall_clock};
}

pub mod contact {
    pub use drigs_worker::data::contact::{Contact, last_contact, last_renewal};
}

pub mod credential {
    pub use drigs_worker::agent::connection::credential::Credential;
}

pub mod driver {
    pub use drigs_worker::agent::driver::{Limits, Work};

    pub mod checkpoints {
        pub use drigs_worker::data::settings::checkpoints::{Checkpoints, RESTORE};
    }

    pub mod docker {
        pub use drigs_worker::agent::driver::docker::{Docker, Monitor};
        pub use drigs_worker::system::docker::{
            Cause, Complaint, Contained, REFUSED, RunFailure, complaint,
        };
    }

    pub mod gang {
        pub use drigs_worker::agent::driver::gang::{Gang, Start, obstacle};
        pub use drigs_worker::data::settings::command::split_launcher;
    }

    pub mod gpu_env {
        pub use drigs_worker::agent::driver::gpu_env::{GpuIds, Visibility, variables};
        pub use drigs_worker::system::env::uuid_list;
    }

    pub mod native {
        pub use drigs_worker::agent::driver::native::{is_inherited, launch, launch_in_container};
        pub use drigs_worker::data::settings::command::DEFAULT_UMASK;
    }

    pub mod steps {
        pub use drigs_worker::data::settings::steps::{
            CA, CLIENT, CONNECTION, CONTROLLERS, PROGRAM, PROXY, ProgramFile, RuntimeDir,
            StepSettings, StepSetup, TLS_CA, TMP, TOKEN,
        };
    }
}

pub mod gpu {
    pub use drigs_worker::agent::gpu::{Gpus, Inventory, ReportedGpus};
    pub use drigs_worker::system::gpu::GpuSnapshot;

    pub mod guard {
        pub use drigs_worker::agent::gpu::guard::{
            Guard, Mode, Reading, Tenant, User, Verdict, limit,
        };
    }

    pub mod nvml {
        pub use drigs_worker::system::gpu::nvml::{
            DRIVER_TIMEOUT, ForeignProcess, Holder, Owner, Trace, Watcher, foreign_processes,
            has_failed, run_if_asked,
        };

        deprecated_aliases! {
            drigs_worker::system::gpu::nvml::DRIVER_TIMEOUT as SILENT,
            drigs_worker::system::gpu::nvml::ForeignProcess as Stranger,
            drigs_worker::system::gpu::nvml::foreign_processes as strangers,
        }
    }

    deprecated_aliases! {
        drigs_worker::system::gpu::GpuSnapshot as Sight,
        drigs_worker::agent::gpu::ReportedGpus as Told,
    }
}

pub mod identity {
    pub use drigs_worker::agent::connection::identity::{Identity, IdentityConflict};

    deprecated_aliases! {
        drigs_worker::agent::connection::identity::IdentityConflict as Unclear,
    }
}

pub mod launcher {
    pub use drigs_worker::launcher::run_if_asked;
}

pub mod link {
    pub use drigs_worker::agent::connection::link::{ControllerPicker, Joined, Link, SessionEnd};
}

pub mod process {
    pub use drigs_worker::system::process::{Process, Stat, descendants};
}

pub mod reconcile {
    pub use drigs_worker::agent::attempts::reconcile::{
        Action, Capacity, Local, StopCause, reconcile,
    };
}

pub mod shim {
    pub use drigs_worker::shim::{NAME, run};

    pub mod output {
        pub use drigs_worker::data::output::{Chunk, read, read_of, read_with_head};
        pub use drigs_worker::shim::output::Output;
    }

    pub mod times {
        pub use drigs_worker::data::output::times::{Times, of};
    }
}

pub mod supervisor {
    pub use drigs_worker::agent::supervisor::{Error, Event, Events, Supervisor};
}

pub mod symptom {
    pub use drigs_worker::data::symptom::{Finding, Symptom, find};
}
