//! The features of a worker: those of its version, and the programs that it has.

use std::{fmt, ops::BitOr};

use serde::{Deserialize, Serialize};

/// A bit set of the features that a worker supports or a job needs. Unknown bits from newer workers are kept, so that all
/// controller versions store the same value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Capabilities(pub u32);

impl Capabilities {
    pub const NONE: Self = Self(0);
    /// The worker supports `drigs exec`, port forwarding and services (HTTP servers in jobs).
    pub const STREAMS: Self = Self(1);
    /// The worker can transfer files, artifacts, checkpoints and logs through the blob store.
    pub const BLOBS: Self = Self(2);
    pub const SECRETS: Self = Self(4);
    /// The worker can freeze (pause) its attempts when it loses contact with all controllers, as fast failover requires.
    pub const FREEZE: Self = Self(8);
    /// The worker supports parameter sweeps, and changes to the time limit of a running attempt.
    pub const JOB_UPDATES: Self = Self(16);
    /// The worker supports job steps and output files.
    pub const BATCH: Self = Self(32);
    /// The worker deletes the directories of jobs whose stored data was deleted.
    pub const DELETION: Self = Self(128);
    /// The worker supports the job settings of feature level 14 and sweep values in paths, and sends the files of finished attempts.
    pub const EXACT_RESULTS: Self = Self(256);
    /// The worker builds environments, runs setup commands and provides datasets.
    pub const PROJECTS: Self = Self(512);
    /// The worker has the program `uv`. It is not part of [`Self::ALL`], which depends on the version alone.
    pub const UV: Self = Self(1024);
    /// Like [`Self::UV`], for `pixi`.
    pub const PIXI: Self = Self(2048);
    /// Like [`Self::UV`], for an `apptainer` that can start containers.
    pub const APPTAINER: Self = Self(4096);
    /// The worker builds the environments of feature level 19.
    pub const ENVIRONMENTS: Self = Self(8192);
    /// The worker runs [preparations](crate::model::AttemptId::is_preparation). No job needs that.
    pub const PREPARATION: Self = Self(16_384);
    /// The worker runs [coordinated](crate::model::Attempt::is_coordinated) attempts.
    pub const GANGS: Self = Self(32_768);
    /// The worker lists, stores and restores output files.
    pub const OUTPUT_FILES: Self = Self(65_536);
    /// The worker supports `--build-once` and `--rebuild`.
    pub const BUILDS: Self = Self(131_072);
    /// The worker supports `--results`.
    pub const RESULT_LOGS: Self = Self(262_144);
    /// The worker cannot keep its users from each other's ports. It is the only bit that announces a lack.
    pub const OPEN_PORTS: Self = Self(524_288);
    /// What a private service needs. No worker announces it: see [`Worker::offered`](crate::model::Worker::offered).
    pub const PRIVATE_PORTS: Self = Self(1_048_576);
    /// The worker reads and writes job files as layers, and a running attempt can become resumable. The floor's workers lack it.
    pub const LAYERS: Self = Self(2_097_152);
    /// The worker runs jobs in empty directories and subdirectories, and without the device filter. It relays their standard streams,
    /// and reads results by patterns and after the fact.
    /// The floor's workers lack it.
    pub const SHELL: Self = Self(4_194_304);
    /// The worker can show a job's directory at its [project path](crate::model::JobSpec::project_path). No job needs that.
    pub const PROJECT_PATHS: Self = Self(8_388_608);
    /// The features that depend on the version alone. A leader refuses a worker that lacks one; old log entries have such workers.
    pub const ALL: Self = Self(
        Self::STREAMS.0
            | Self::BLOBS.0
            | Self::SECRETS.0
            | Self::FREEZE.0
            | Self::JOB_UPDATES.0
            | Self::BATCH.0
            | Self::DELETION.0
            | Self::EXACT_RESULTS.0
            | Self::PROJECTS.0
            | Self::ENVIRONMENTS.0
            | Self::PREPARATION.0
            | Self::GANGS.0
            | Self::OUTPUT_FILES.0
            | Self::BUILDS.0
            | Self::RESULT_LOGS.0,
    );

    pub fn contains(self, other: Self) -> bool {
        other.without(self) == Self::NONE
    }

    /// Describes what a worker that lacks these capabilities needs.
    pub(crate) fn remedy(self) -> String {
        if self.contains(Self::PRIVATE_PORTS) {
            return String::from(
                "root, nftables and an account for each user, to keep other users from the service's port; or submit it with --service-open-port",
            );
        }
        if self.contains(Self::LAYERS) {
            return String::from(
                "a DRIGS upgrade, because other workers store snapshots and results in a newer format",
            );
        }
        match self.without(Self::UV | Self::PIXI | Self::APPTAINER) {
            Self::NONE => format!("the program {self} (see `drigs doctor` there)"),
            _ => String::from("a DRIGS upgrade"),
        }
    }

    pub fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

impl BitOr for Capabilities {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl fmt::Display for Capabilities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = [
            (Self::STREAMS, "exec and ports"),
            (Self::BLOBS, "file transfers"),
            (Self::SECRETS, "secrets"),
            (Self::FREEZE, "fast failover"),
            (Self::JOB_UPDATES, "sweeps and time limit changes"),
            (Self::BATCH, "job steps and output files"),
            (Self::DELETION, "deletion of job directories"),
            (Self::EXACT_RESULTS, "the job settings of feature level 14 and sweep values in paths"),
            (Self::PROJECTS, "projects and datasets"),
            (Self::ENVIRONMENTS, "the dependency files and options of feature level 19"),
            (Self::GANGS, "`--launcher command` and coordinated nodes"),
            (Self::OUTPUT_FILES, "resuming from output files"),
            (Self::BUILDS, "--build-once and --rebuild"),
            (Self::RESULT_LOGS, "--results"),
            (Self::UV, "uv"),
            (Self::PIXI, "pixi"),
            (Self::APPTAINER, "apptainer"),
        ];
        let names = names.into_iter().filter_map(|(bit, name)| self.contains(bit).then_some(name));
        f.pad(&names.collect::<Vec<_>>().join(", "))
    }
}
