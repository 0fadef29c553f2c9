//! The fuzz targets for the Slurm adapter's parsers.

use super::options::{Opt, Options};
use super::pattern::{self, BatchNames};
use super::resources::Demand;
use super::{constraint, container, hostlist, srun, timing};

/// Reads the `srun` commands, the `#SBATCH` lines, and the option values that need neither a cluster nor a file.
pub fn directives(text: &str) {
    srun::script_warnings(text, None, &|line| line.to_string());
    let Ok((options, _)) = Options::from_script("job.sh", text) else { return };
    if let Ok(demand) = Demand::from_options(&options)
        && let Ok(counts) = demand.node_counts(0)
    {
        demand.shape(*counts.start());
        demand.shape(*counts.end());
    }
    drop(options.parse(Opt::Time, timing::time_limit));
    drop(options.parse(Opt::Begin, timing::begin));
    drop(options.parse(Opt::Signal, timing::signal));
    drop(options.parse(Opt::Constraint, |text| constraint::parse(text, false)));
    drop(options.parse(Opt::ContainerImage, container::image));
    let job_name = options.text(Opt::JobName).unwrap_or_default();
    let names = BatchNames { job_name, user: "ann", is_array: true, numbered_tasks: false };
    pattern::to_stdio_path(options.text(Opt::Output).unwrap_or_default(), &names);
}

pub fn host_list(text: &str) {
    let Ok(mut names) = hostlist::expand(text) else { return };
    assert!(names.len() as u64 <= hostlist::MAX_HOSTS);
    names.truncate(100);
    assert_eq!(hostlist::expand(&hostlist::compress(&names)), Ok(names));
}
