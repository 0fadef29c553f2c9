//! Records a lab's machines, program, lineage and problems.

use crate::model::{LabChange, NotificationEvent, Problem};
use crate::state::{Outcome, State};

impl State {
    pub(super) fn change_lab(&mut self, change: LabChange) -> Outcome {
        match change {
            LabChange::PutMachine { machine, record: Some(record) } => {
                self.machines.insert(machine, record)
            }
            LabChange::PutMachine { machine, record: None } => self.machines.delete(&machine),
            LabChange::SetProgram(program) => self.counters.lab.program = Some(program),
            LabChange::SetLineage(lineage) => self.counters.lab.lineage = Some(lineage),
            LabChange::SetProblems { problems } => self.set_problems(problems),
        }
        Ok(Vec::new())
    }

    fn set_problems(&mut self, problems: Vec<Problem>) {
        let before = std::mem::take(&mut self.counters.lab.alerted);
        for problem in problems {
            if self.counters.lab.alerted.insert(problem.key()) && !before.contains(&problem.key()) {
                self.alert(&NotificationEvent::Problem { problem });
            }
        }
    }
}
