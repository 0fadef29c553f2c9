//! Messages between workers and controllers: those of `rpc::session` without the informational fields.

use drigs_core::model::{
    Assignments, AttemptId, AttemptReport, Gpu, Millis, Progress, RenewalReport,
};
use drigs_core::scheduler::handover::Datasets;
use drigs_core::state::RegisterWorker;

#[derive(Clone, Debug)]
pub enum Up {
    Hello {
        registration: Box<RegisterWorker>,
        owed: Vec<AttemptReport>,
    },
    Report {
        number: u64,
        attempts: Vec<AttemptReport>,
        gpus: Option<Vec<Gpu>>,
        renewal: Option<RenewalReport>,
        stages: Stages,
    },
}

/// What a worker's attempts do besides their commands.
#[derive(Clone, Debug)]
pub struct Stages {
    pub in_setup: Vec<AttemptId>,
    pub progress: Vec<(AttemptId, Progress)>,
    pub releasable: Vec<(AttemptId, Millis)>,
    pub datasets: Datasets,
}

#[derive(Clone, Debug)]
pub enum Down {
    Welcome,
    /// The controller is not the leader.
    Redirect {
        leader: Option<usize>,
    },
    Refused,
    HandOver(AttemptId),
    Orders {
        answers: u64,
        orders: Assignments,
    },
}
