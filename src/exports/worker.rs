//! The released paths below `drigs::worker`.

pub use drigs_worker::{Config, WorkerAction, WorkerArgs, act, outer_address, run, run_if_asked};

pub mod account {
    pub use drigs_worker::system::account::{Account, Accounts, Refusal, RunAs};
}

pub mod attempt_dir {
    pub use drigs_worker::attempt_dir::{
        AttemptDir, Claim, DataDir, Ended, Exit, Found, FoundState, Held, Hooks, Intent, JobFiles,
        JobStdio, Launch, Portion, Prepared, Rank, RankEnd, Retention, SocketPath, Status,
        StopCause, Stopped, Tree, Unsynced, create_private, is_full, prune, scan, write_line,
    };

    deprecated_aliases! {
        drigs_worker::attempt_dir::JobFiles as Brought,
    }
}

pub mod cgroup {
    pub use drigs_worker::cgroup::{
        CgroupHandle, Group, Groups, Kind, NVIDIA_MAJOR, ParentCgroup, Support, candidate_parents,
        clear, drop_ambient_capabilities, probe,
    };

    deprecated_aliases! {
        drigs_worker::cgroup::CgroupHandle as Door,
        drigs_worker::cgroup::ParentCgroup as Place,
        drigs_worker::cgroup::candidate_parents as places,
    }
}

pub mod clock {
    pub use drigs_worker::system::clock::{BootTime, boot_id, wall_clock};
}

pub mod contact {
    pub use drigs_worker::connection::contact::{Contact, last_contact, last_renewal};
}

pub mod credential {
    pub use drigs_worker::connection::credential::Credential;
}

pub mod driver {
    pub use drigs_worker::driver::{Limits, Work};

    pub mod checkpoints {
        pub use drigs_worker::driver::checkpoints::{Checkpoints, RESTORE};
    }

    pub mod docker {
        pub use drigs_worker::driver::docker::{
            Cause, Complaint, Contained, Docker, Monitor, REFUSED, RunFailure, complaint,
        };
    }

    pub mod gang {
        pub use drigs_worker::driver::gang::{Gang, Start, obstacle, split_launcher};
    }

    pub mod gpu_env {
        pub use drigs_worker::driver::gpu_env::{GpuIds, Visibility, uuid_list, variables};
    }

    pub mod native {
        pub use drigs_worker::driver::native::{
            DEFAULT_UMASK, is_inherited, launch, launch_in_container,
        };
    }

    pub mod steps {
        pub use drigs_worker::driver::steps::{
            CA, CLIENT, CONNECTION, CONTROLLERS, PROGRAM, PROXY, ProgramFile, RuntimeDir,
            StepSettings, StepSetup, TLS_CA, TMP, TOKEN,
        };
    }
}

pub mod gpu {
    pub use drigs_worker::gpu::{GpuSnapshot, Gpus, Inventory, ReportedGpus};

    pub mod guard {
        pub use drigs_worker::gpu::guard::{Guard, Mode, Reading, Tenant, User, Verdict, limit};
    }

    pub mod nvml {
        pub use drigs_worker::gpu::nvml::{
            DRIVER_TIMEOUT, ForeignProcess, Holder, Owner, Trace, Watcher, foreign_processes,
            has_failed, run_if_asked,
        };

        deprecated_aliases! {
            drigs_worker::gpu::nvml::DRIVER_TIMEOUT as SILENT,
            drigs_worker::gpu::nvml::ForeignProcess as Stranger,
            drigs_worker::gpu::nvml::foreign_processes as strangers,
        }
    }

    deprecated_aliases! {
        drigs_worker::gpu::GpuSnapshot as Sight,
        drigs_worker::gpu::ReportedGpus as Told,
    }
}

pub mod identity {
    pub use drigs_worker::connection::identity::{Identity, IdentityConflict};

    deprecated_aliases! {
        drigs_worker::connection::identity::IdentityConflict as Unclear,
    }
}

pub mod launcher {
    pub use drigs_worker::launcher::run_if_asked;
}

pub mod link {
    pub use drigs_worker::connection::link::{ControllerPicker, Joined, Link, SessionEnd};
}

pub mod process {
    pub use drigs_worker::system::process::{Process, Stat, descendants};
}

pub mod reconcile {
    pub use drigs_worker::agent::reconcile::{Action, Capacity, Local, StopCause, reconcile};
}

pub mod shim {
    pub use drigs_worker::shim::{NAME, run};

    pub mod output {
        pub use drigs_worker::shim::output::{Chunk, Output, read, read_of, read_with_head};
    }

    pub mod times {
        pub use drigs_worker::shim::times::{Times, of};
    }
}

pub mod supervisor {
    pub use drigs_worker::supervisor::{Error, Event, Events, Supervisor};
}

pub mod symptom {
    pub use drigs_worker::output::symptom::{Finding, Symptom, find};
}
