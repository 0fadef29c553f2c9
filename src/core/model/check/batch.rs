//! Validation of a job's settings for batch scripts.

use crate::model::{
    Backend, JobSpec, Launcher, Layout,
    check::{Check, check_name, constraints::check_workers, find_control, invalid},
    path_pattern::PathValues,
};

/// Maximum length of each list in a job's batch settings: its annotations, the node features that it requires, and the arguments of
/// the wrapper program that starts its command.
const MAX_ITEMS: usize = 64;
/// Maximum length in bytes of each text in a job's batch settings: an input or output file's path, an annotation's value, or an
/// argument of the wrapper program that starts the job's command.
const MAX_TEXT: usize = 4096;

impl JobSpec {
    /// Maximum number of tasks in a job array that reserves a job id for each task.
    pub const MAX_NUMBERED_TASKS: u64 = 100_000;

    /// Checks the size of a job array that reserves a job id for each task.
    pub fn check_numbered_tasks(tasks: u64) -> Result<(), String> {
        if tasks > JobSpec::MAX_NUMBERED_TASKS {
            return Err(format!(
                "{tasks} tasks exceed the limit of {} for an array whose tasks have their own job ids; split the array",
                JobSpec::MAX_NUMBERED_TASKS
            ));
        }
        Ok(())
    }

    pub(crate) fn check_batch(&self) -> Check {
        let Some(batch) = &self.batch else { return Ok(()) };
        if batch.numbered_tasks
            && let Err(message) = JobSpec::check_numbered_tasks(self.tasks())
        {
            return invalid("array", message);
        }
        if let Some(steps) = &batch.steps {
            let has_ranks =
                self.backend == Backend::Distributed && self.launcher() != Launcher::Command;
            if has_ranks || self.layout == Layout::Anywhere {
                let message = "a job that runs `srun` steps needs a fixed number of nodes and starts its own processes; remove `--backend distributed` and `--nodes any`";
                return invalid("steps", message);
            }
            if self.distribution.as_ref().is_some_and(|it| it.stall_after.is_some()) {
                return invalid("stall_after", "does not apply to a job that runs `srun` steps");
            }
            check_count("steps", steps.wrapper.len(), "wrapper arguments")?;
            steps.wrapper.iter().try_for_each(|word| check_text("steps", word))?;
        }
        let stdio = &batch.stdio;
        for (field, path) in
            [("stdin", &stdio.stdin), ("stdout", &stdio.stdout), ("stderr", &stdio.stderr)]
        {
            match path.as_deref() {
                Some("") => {
                    return invalid(
                        field,
                        "the file name for the job's standard input, output or error is empty",
                    );
                }
                Some(path) => {
                    check_text(field, path)?;
                    let values =
                        PathValues { sweep: self.sweep.as_deref(), ..PathValues::default() };
                    if let Err(message) = values.expand(path) {
                        return invalid(field, message);
                    }
                }
                None => {}
            }
        }
        check_count("annotations", batch.annotations.len(), "annotations")?;
        for (key, value) in &batch.annotations {
            check_name("annotations", "an annotation's name", key)?;
            check_text("annotations", value)?;
        }
        self.check_node_requirements()
    }

    fn check_node_requirements(&self) -> Check {
        let nodes = &self.batch().nodes;
        let features = || nodes.features.iter().flat_map(|set| &set.all);
        check_count("features", features().count().max(nodes.features.len()), "node features")?;
        features().try_for_each(|name| check_name("features", "a node feature", name))?;
        check_workers("nodes", &nodes.required)?;
        if nodes.required.len() > self.nodes() as usize {
            let message = format!(
                "the job requires {} specific workers, but its number of nodes is {}; request more nodes or name fewer workers",
                nodes.required.len(),
                self.nodes()
            );
            return invalid("nodes", message);
        }
        if let Some(name) = nodes.required.intersection(&self.constraints().exclude).next() {
            return invalid("exclude", format!("worker `{name}` is both required and excluded"));
        }
        let needs_fixed_nodes = nodes.exclusive || nodes.all_memory || !nodes.required.is_empty();
        if needs_fixed_nodes && self.layout == Layout::Anywhere {
            let message = "a job that takes whole nodes or names its nodes needs a fixed number of nodes; remove `--nodes any`";
            return invalid("nodes", message);
        }
        if nodes.exclusive && self.request.gpus.sharing {
            let message = "a job with exclusive nodes cannot share GPUs; remove `--gpu-sharing`";
            return invalid("nodes", message);
        }
        Ok(())
    }
}

fn check_count(field: &'static str, count: usize, what: &str) -> Check {
    match count > MAX_ITEMS {
        true => invalid(field, format!("{count} {what} exceed the limit of {MAX_ITEMS}")),
        false => Ok(()),
    }
}

fn check_text(field: &'static str, text: &str) -> Check {
    if text.len() > MAX_TEXT {
        let length = text.len();
        return invalid(
            field,
            format!("the option's value is {length} bytes long; the limit is {MAX_TEXT} bytes"),
        );
    }
    find_control(text).map_or(Ok(()), |control| {
        invalid(field, format!("the value {text:?} contains a {control}"))
    })
}

#[cfg(test)]
mod tests {
    use crate::model::{Array, IndexSet, JobId, JobSpec, Layout};

    fn array(indices: IndexSet) -> JobSpec {
        let array = Some(Box::new(Array { indices, max_running: None }));
        let mut spec = JobSpec { array, ..JobSpec::default() };
        spec.batch_mut().numbered_tasks = true;
        spec
    }

    #[test]
    fn invalid_batch_settings_name_their_field() {
        type Change = fn(&mut JobSpec);
        let cases: [(Change, &str); 7] = [
            (|spec| *spec = array(IndexSet::from_range(0, 100_000)), "array"),
            (|spec| spec.batch_mut().stdio.stdout = Some(String::new()), "stdout"),
            (|spec| spec.batch_mut().stdio.stderr = Some("a\nb".into()), "stderr"),
            (|spec| spec.batch_mut().stdio.stdin = Some("x".repeat(4097)), "stdin"),
            (|spec| spec.batch_mut().nodes.required = ["a".into(), "b".into()].into(), "nodes"),
            (
                |spec| spec.batch_mut().annotations = [("comment".into(), "\x1b".into())].into(),
                "annotations",
            ),
            (
                |spec| {
                    spec.layout = Layout::Anywhere;
                    spec.batch_mut().steps.get_or_insert_default();
                },
                "steps",
            ),
        ];
        for (change, field) in cases {
            let mut spec = JobSpec::default();
            change(&mut spec);
            assert_eq!(spec.check_batch().unwrap_err().field, field);
        }
        assert!(array(IndexSet::from_range(1, 100_000)).check_batch().is_ok());
    }

    #[test]
    fn task_numbers_follow_the_order_of_the_indices() {
        let spec = array("3-4,9,20-21".parse().unwrap());
        for (index, number) in [(3, 50), (4, 51), (9, 52), (20, 53), (21, 54)] {
            assert_eq!(spec.task_number(JobId(50), index), number);
            assert_eq!(spec.task_of_number(JobId(50), number), Some(index));
        }
        assert_eq!(spec.task_of_number(JobId(50), 49), None);
        assert_eq!(spec.task_of_number(JobId(50), 55), None);
        let plain = JobSpec { batch: None, ..spec };
        assert_eq!(plain.task_number(JobId(50), 9), 50);
        assert_eq!(plain.task_of_number(JobId(50), 51), None);
    }
}
