//! `sbatch`: submits a batch script.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::time::{Instant, sleep};

use crate::job::submit::{context::script_path, read_text};
use crate::slurm::context::{Context, print, variable, warn};
use crate::slurm::job::{self, Work};
use crate::slurm::options::{Opt, Options, Program};
use crate::slurm::{container, srun};
use crate::{Failure, attach::outage::MAX_OUTAGE, code};
use drigs_client::api::{Api, Consistency, EndingView, ErrorKind, JobView, TaskFilter};
use drigs_client::spec::{drigs_directive, sbatch::directives::header};
use drigs_client::telemetry::{print_stderr, sanitize::sanitize};
use drigs_core::model::submit_context::STDIN_SCRIPT;
use drigs_core::model::submit_context::script::{ScriptCommand, normalize};
use drigs_core::model::{Bytes, Collect as _, JobId, JobSpec, TaskState};

/// Timeout of one long poll for the job's end.
const POLL_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const TASKS_PER_PAGE: u32 = 1000;

struct Script {
    /// The job's name if `--job-name` is not given.
    name: String,
    /// The script's file as the user typed it, or `-` if there is none.
    file: String,
    text: String,
}

pub async fn run(args: Vec<String>) -> Result<(), Failure> {
    let (flags, words) = Options::from_args(Program::Sbatch, &args)?;
    if flags.print_help_or_version()? {
        return Ok(());
    }
    let Script { name, file, text } = read_script(&flags, words.first())?;
    let (shown, is_wrapped) =
        (if file == STDIN_SCRIPT { "stdin" } else { &file }, flags.has(Opt::Wrap));
    let (directives, mut warnings) = match is_wrapped {
        true => (Options::new(Program::Sbatch), Vec::new()),
        false => Options::from_script(shown, &text)?,
    };
    if directives.has(Opt::Wrap) {
        return Err(directives.invalid(
            Opt::Wrap,
            "an #SBATCH line cannot wrap a command; put the command in the script's body",
        ));
    }
    let options =
        flags.over(Options::from_environment(Program::Sbatch, &variable).over(directives));
    options.check_support()?;
    if header(&text).any(|(_, line)| drigs_directive(line).is_some()) {
        warnings.push(String::from("`#DRIGS` lines are ignored; use `drigs submit` for them"));
    }
    let image = options.parse(Opt::ContainerImage, container::image)?;
    let place = |line| if is_wrapped { String::from("--wrap") } else { format!("{shown}:{line}") };
    warnings.extend(srun::script_warnings(&text, image.as_deref(), &place));
    if !options.has(Opt::Quiet) {
        warnings.iter().for_each(|warning| warn("sbatch", warning));
    }
    let command =
        ScriptCommand { name: &name, text: &text, args: words.get(1..).unwrap_or_default() }
            .encode();
    let work = Work { name, command, script: Some(script_path(&file)) };
    let context = Context::connect()?;
    let id = job::submit(&context, &options, work, |_| ()).await?;
    if !options.has(Opt::Quiet) {
        for directory in missing_output_directories(&options) {
            let message = format!(
                "the output directory `{}` does not exist on this machine; the job fails unless its node has that directory when the job starts",
                directory.display()
            );
            warn("sbatch", &message);
        }
    }
    let Some(id) = id else { return Ok(()) };
    match (options.has(Opt::Parsable), options.has(Opt::Quiet)) {
        (true, _) => print(&format!("{id}\n"))?,
        (false, false) => print(&format!("Submitted batch job {id}\n"))?,
        (false, true) => {}
    }
    if options.has(Opt::Wait) { wait(&context.client, id).await } else { Ok(()) }
}

/// Returns the directories in `--output` and `--error` that do not exist on this machine, except those with a `%` pattern.
fn missing_output_directories(options: &Options) -> BTreeSet<PathBuf> {
    let working_dir = Path::new(options.text(Opt::Chdir).unwrap_or_default());
    [Opt::Output, Opt::Error]
        .into_iter()
        .filter_map(|option| Some(options.text(option)?.rsplit_once('/')?.0))
        .filter(|directory| !directory.is_empty() && !directory.contains('%'))
        .map(|directory| working_dir.join(directory.replace('\\', "")))
        .filter(|directory| matches!(directory.try_exists(), Ok(false)))
        .into_set()
}

/// Reads the script from `--wrap`, from the named file, or else from standard input.
fn read_script(flags: &Options, file: Option<&String>) -> Result<Script, Failure> {
    let unnamed =
        |name: &str, text| Script { name: name.to_owned(), file: STDIN_SCRIPT.to_owned(), text };
    let read = |name: &str, source: &mut dyn io::Read| match read_text(name, source) {
        Ok(text) => Ok(normalize(&text)),
        Err(error) => Err(Failure::failed(error.to_string())),
    };
    let script = match (flags.has(Opt::Wrap), file) {
        (true, Some(word)) => {
            return Err(Failure::failed(format!(
                "--wrap takes no script or arguments, but got `{word}`; put the whole command in quotes"
            )));
        }
        (true, None) => {
            unnamed("wrap", format!("#!/bin/sh\n{}\n", flags.text(Opt::Wrap).unwrap_or_default()))
        }
        (false, Some(file)) if file == ":" => {
            return Err(Failure::failed(
                "heterogeneous jobs (`:`) are not supported: submit each component as a separate job",
            ));
        }
        (false, Some(file)) if file != STDIN_SCRIPT => {
            let mut opened = fs::File::open(file)
                .map_err(|error| Failure::failed(format!("Unable to open file {file}: {error}")))?;
            let name = file.rsplit('/').next().unwrap_or(file).to_owned();
            Script { name, file: file.clone(), text: read(file, &mut opened)? }
        }
        (false, _) => unnamed("sbatch", read("stdin", &mut io::stdin())?),
    };
    let problem = match script.text.as_str() {
        text if text.trim().is_empty() => String::from("the batch script is empty"),
        text if !text.starts_with("#!") => String::from(
            "the batch script must start with `#!` and an interpreter, such as `#!/bin/bash`",
        ),
        text if text.contains('\0') => {
            String::from("the batch script contains a NUL byte; run a binary with --wrap")
        }
        text if text.len() > JobSpec::MAX_WORD => format!(
            "the batch script is {}; the limit is 128K. Move its data or code to another file",
            Bytes(text.len() as u64)
        ),
        _ => return Ok(script),
    };
    Err(Failure::failed(problem))
}

/// Waits for the job's end, also while the cluster has no leader, and fails with the job's exit code.
async fn wait(api: &dyn Api, id: JobId) -> Result<(), Failure> {
    let mut last_reply = Instant::now();
    loop {
        let result = match api.wait(vec![id], POLL_TIMEOUT).await {
            Ok(mut reply) if reply.done => match reply.jobs.pop() {
                Some(job) => exit_code(api, &job).await.map(Some),
                None => Ok(Some(code::FAILED)),
            },
            Ok(_) => Ok(None),
            Err(error) => Err(error.into()),
        };
        match result {
            Ok(Some(0)) => return Ok(()),
            Ok(Some(code)) => return Err(Failure::quiet(code)),
            Ok(None) => last_reply = Instant::now(),
            Err(failure) if is_temporary(&failure) && last_reply.elapsed() < MAX_OUTAGE => {
                sleep(RETRY_INTERVAL).await
            }
            Err(failure) => {
                let message = format!(
                    "cannot wait for job {id}, which was not cancelled: {}",
                    failure.message
                );
                return Err(Failure { message, ..failure });
            }
        }
    }
}

fn is_temporary(failure: &Failure) -> bool {
    matches!(failure.kind, Some(ErrorKind::Unavailable | ErrorKind::Overloaded))
}

/// Returns the exit code of a finished job. As in Slurm, that is the highest code among an array's tasks, and 1 for a job that was
/// killed or never started.
async fn exit_code(api: &dyn Api, job: &JobView) -> Result<u8, Failure> {
    if job.status == TaskState::Completed {
        return Ok(0);
    }
    let code_of =
        |ended: &EndingView| u8::try_from(ended.exit_code.filter(|_| ended.signal.is_none())?).ok();
    let mut highest = job.ended.as_ref().and_then(code_of);
    if let Some(EndingView { exit_code: None, signal: None, message: Some(message), .. }) =
        &job.ended
    {
        // The job may have no output file that could tell the user why it failed.
        print_stderr(format_args!(
            "sbatch: job {} {}: {}",
            job.job_id,
            job.status,
            sanitize(message)
        ));
    }
    let (mut has_more, mut after) = (job.tasks.failed > 1, None);
    while has_more {
        let states = vec![TaskState::Failed];
        let filter =
            TaskFilter { job: job.job_id, index: None, states, limit: TASKS_PER_PAGE, after };
        let page = api.tasks(filter, Consistency::Linearizable).await?;
        highest =
            highest.max(page.tasks.iter().filter_map(|task| code_of(task.ended.as_ref()?)).max());
        (has_more, after) = (page.next.is_some(), page.next);
    }
    Ok(highest.unwrap_or(0).max(code::FAILED))
}
