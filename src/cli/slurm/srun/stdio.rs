//! Decides where the standard streams of each task go, from `--input`, `--output`, `--error`, `--label` and `--pty`.

use std::{
    cell::Cell,
    collections::BTreeMap,
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::output::Printer;
use super::task::{OutputFile, Settings, open_output};
use crate::slurm::options::{Opt, Options};
use crate::slurm::pattern::{self, Field};
use crate::{Failure, attach::console::local_terminal};
use drigs_client::api::step::{OutputStream, Task};
use drigs_core::model::text::whole_number;

/// Where the stdin, stdout and stderr of a step's tasks are connected: to `srun` or to files.
pub struct Stdio {
    input: Route,
    output: Route,
    error: Route,
    append: bool,
    has_labels: bool,
    is_unbuffered: bool,
    pub has_terminal: bool,
    /// The directory in which relative file names start.
    dir: PathBuf,
    /// The output files that this process has opened.
    opened: BTreeMap<PathBuf, Arc<File>>,
    pub printer: Printer,
}

#[derive(Clone, PartialEq, Eq)]
enum Route {
    /// The stream of each task is connected to `srun`.
    All,
    /// Only the task with this id has the stream (stdin, stdout or stderr) connected to `srun`.
    Task(u32),
    None,
    /// The stream is redirected to a file, whose name is this Slurm pattern, such as `out-%t.txt`.
    File(String),
}

/// Whether a file name pattern gives one file for the step, for each node or for each task.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Step,
    Node,
    Task,
}

/// Returns the value of a `%` field in a file name pattern.
pub type Fields<'a> = &'a dyn Fn(char) -> Option<Field>;

impl Stdio {
    pub fn read(options: &Options) -> Result<Stdio, Failure> {
        let has_terminal = options.has(Opt::Pty);
        let route = |option| {
            options.text(option).map(|text| match (text, whole_number(text)) {
                ("all", _) => Route::All,
                ("none", _) => Route::None,
                (_, Some(task)) => Route::Task(task),
                (_, None) => Route::File(text.to_owned()),
            })
        };
        let default = if has_terminal { Route::Task(0) } else { Route::All };
        let output = route(Opt::Output).unwrap_or(default.clone());
        let append = options.parse(Opt::OpenMode, |text| match text {
            "append" | "a" => Ok(true),
            "truncate" | "t" => Ok(false),
            _ => Err(format!("`{text}` is not a file open mode; use append or truncate")),
        })?;
        Ok(Stdio {
            input: route(Opt::Input).unwrap_or(default),
            error: route(Opt::Error).unwrap_or(output.clone()),
            output,
            append: append.unwrap_or(false),
            has_labels: options.has(Opt::Label) && !has_terminal,
            is_unbuffered: options.has(Opt::Unbuffered),
            has_terminal,
            dir: options.text(Opt::Chdir).unwrap_or_default().into(),
            opened: BTreeMap::new(),
            printer: Printer::default(),
        })
    }

    /// Prepares for a step with `tasks` tasks. Fails if an option names another task.
    pub fn set_task_count(&mut self, tasks: u32) -> Result<(), Failure> {
        for (name, route) in
            [("input", &self.input), ("output", &self.output), ("error", &self.error)]
        {
            if let Route::Task(task) = route
                && *task >= tasks
            {
                return Err(Failure::failed(format!(
                    "--{name}={task} is read as a task number, but the last task is {}; to name a file, write ./{task}",
                    tasks - 1
                )));
            }
        }
        self.printer.label_width = self.has_labels.then(|| (tasks - 1).to_string().len());
        // The output of a single task cannot be mixed with other output.
        self.printer.is_unbuffered =
            self.is_unbuffered || self.has_terminal || (tasks == 1 && !self.has_labels);
        Ok(())
    }

    /// Sets up the stdin, stdout and stderr of one task. Files that `srun` itself reads or writes are opened here; the task opens
    /// the rest on its own node. `step` is the step's number within the job.
    pub fn connect(
        &mut self,
        task: &mut Task,
        settings: &mut Settings,
        step: u32,
        fields: Fields<'_>,
    ) -> Result<(), Failure> {
        task.terminal = (self.has_terminal && task.id == 0).then(local_terminal);
        task.unbuffered = self.is_unbuffered;
        match &self.input {
            Route::All => task.input = true,
            Route::Task(id) => task.input = *id == task.id,
            Route::None => {}
            Route::File(pattern) => match expand(pattern, fields)? {
                (path, Scope::Step) => {
                    task.input = true;
                    if task.id == 0 {
                        replace_stdin(&self.dir.join(path))?;
                    }
                }
                (path, Scope::Node | Scope::Task) => settings.stdin = Some(path),
            },
        }
        settings.stdout = self.connect_output(task.id, OutputStream::Stdout, step, fields)?;
        settings.stderr = self.connect_output(task.id, OutputStream::Stderr, step, fields)?;
        Ok(())
    }

    /// Sets up a task's stdout or stderr. Returns the file that the task must open on its own node, or `None` if `srun` gets the
    /// output.
    fn connect_output(
        &mut self,
        task: u32,
        stream: OutputStream,
        step: u32,
        fields: Fields<'_>,
    ) -> Result<Option<OutputFile>, Failure> {
        let route = if stream == OutputStream::Stdout { &self.output } else { &self.error };
        let (path, scope) = match route {
            Route::All => return Ok(None),
            Route::Task(id) if *id == task => return Ok(None),
            Route::Task(_) | Route::None => {
                return Ok(Some(OutputFile { path: "/dev/null".into(), append: true, lock: None }));
            }
            Route::File(pattern) => expand(pattern, fields)?,
        };
        // Only this process adds labels.
        if scope != Scope::Step && !self.has_labels {
            let name = if *route == self.output { "stdout" } else { "stderr" };
            let lock = (scope == Scope::Node).then(|| format!("step-{step}-{name}.lock"));
            return Ok(Some(OutputFile { path, append: self.append, lock }));
        }
        let path = self.dir.join(path);
        let file = match self.opened.get(&path) {
            Some(file) => file.clone(),
            None => Arc::new(open_output(&path, self.append)?),
        };
        self.printer.files.insert((task, stream), file.clone());
        self.opened.insert(path, file);
        Ok(None)
    }
}

fn expand(text: &str, fields: Fields<'_>) -> Result<(PathBuf, Scope), Failure> {
    let scope = Cell::new(Scope::Step);
    let path = pattern::expand(text, &|letter| {
        scope.set(scope.get().max(match letter {
            't' => Scope::Task,
            'n' | 'N' => Scope::Node,
            _ => Scope::Step,
        }));
        fields(letter)
    });
    Ok((path.into(), scope.get()))
}

fn replace_stdin(path: &Path) -> Result<(), Failure> {
    let replaced =
        File::open(path).and_then(|file| rustix::stdio::dup2_stdin(file).map_err(io::Error::from));
    replaced.map_err(|error| {
        Failure::failed(format!("cannot open the input file `{}`: {error}", path.display()))
    })
}
