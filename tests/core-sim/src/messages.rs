//! Messages between workers and controllers: those of `rpc::session` without the informational fields.

use drigs_core::model::{Assignments, AttemptReport, Gpu, RenewalReport};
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
    },
}

#[derive(Clone, Debug)]
pub enum Down {
    Welcome,
    /// The controller is not the leader.
    Redirect {
        leader: Option<usize>,
    },
    Refused,
    Orders {
        answers: u64,
        orders: Assignments,
    },
}
