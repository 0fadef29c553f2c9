//! UI state and key bindings of `drigs top`.

use std::cmp::Reverse;

use crossterm::event::{KeyCode, KeyEvent, KeyEventKind, KeyModifiers};

use drigs_client::api::{GpuView, JobView, StatusView, WorkerView};
use drigs_core::model::{JobId, Sort as _, TaskState};

#[derive(Debug, Default)]
pub struct App {
    snapshot: Option<Snapshot>,
    /// Error of the last refresh. While set, the displayed snapshot is stale.
    pub error: Option<String>,
    /// Result of the user's last action, shown in the footer.
    pub message: Option<String>,
    pub mode: Mode,
    pub focus: Focus,
    pub order: Order,
    pub filter: String,
    pub selected: Option<JobId>,
    /// Scroll offset of the worker pane, in rows.
    pub scroll: usize,
}

/// The cluster state as of the last successful refresh.
#[derive(Debug, Default)]
pub struct Snapshot {
    pub status: StatusView,
    pub workers: Vec<WorkerView>,
    pub gpus: Vec<GpuView>,
    pub jobs: Vec<JobView>,
    /// Whether the job list was truncated.
    pub truncated: bool,
}

#[derive(Debug, Default)]
pub enum Mode {
    #[default]
    List,
    /// The user is typing a job filter.
    Filter,
    /// Asks for confirmation before cancelling the job.
    Cancel(JobId),
    /// Shows one job's details, which are `None` while loading.
    Details(JobId, Option<Details>),
}

#[derive(Debug)]
pub struct Details {
    pub job: JobId,
    pub explanation: String,
    pub output: String,
}

/// The pane that the arrow keys scroll.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Focus {
    #[default]
    Jobs,
    Workers,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Order {
    #[default]
    Newest,
    State,
    User,
    Gpus,
    /// Longest-running jobs first.
    Time,
}

/// Work that the event loop must do after a key press, such as cancelling a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Quit,
    Details(JobId),
    Cancel(JobId),
}

const PAGE: isize = 10;

impl App {
    pub fn update(&mut self, snapshot: Snapshot) {
        self.error = None;
        self.snapshot = Some(snapshot);
    }

    pub fn has_snapshot(&self) -> bool {
        self.snapshot.is_some()
    }

    pub fn snapshot(&self) -> Option<&Snapshot> {
        self.snapshot.as_ref()
    }

    /// Returns the job whose details are open.
    pub fn detail_job(&self) -> Option<JobId> {
        match &self.mode {
            Mode::Details(job, _) => Some(*job),
            Mode::List | Mode::Filter | Mode::Cancel(_) => None,
        }
    }

    pub fn set_details(&mut self, details: Details) {
        if let Mode::Details(job, loaded) = &mut self.mode
            && *job == details.job
        {
            *loaded = Some(details);
        }
    }

    /// Returns the jobs that match the filter, in the selected order.
    pub fn jobs(&self) -> Vec<&JobView> {
        let filter = self.filter.to_lowercase();
        let jobs = self.snapshot.iter().flat_map(|snapshot| &snapshot.jobs);
        let mut jobs: Vec<&JobView> = jobs.filter(|job| matches_filter(job, &filter)).collect();
        match self.order {
            Order::Newest => {}
            Order::State => jobs.order_by_key(|job| state_order(job.status)),
            Order::User => jobs.order_by(|one, other| one.user.cmp(&other.user)),
            Order::Gpus => jobs.order_by_key(|job| Reverse(job.gpus)),
            Order::Time => jobs.order_by_key(|job| (job.started_at.is_none(), job.started_at)),
        }
        jobs
    }

    pub fn press(&mut self, key: KeyEvent) -> Option<Action> {
        if key.kind == KeyEventKind::Release {
            return None;
        }
        self.message = None;
        let with_control = key.modifiers.contains(KeyModifiers::CONTROL);
        if with_control && matches!(key.code, KeyCode::Char('c' | 'd')) {
            return Some(Action::Quit);
        }
        match std::mem::take(&mut self.mode) {
            Mode::List => self.press_in_list(key.code),
            Mode::Filter => {
                self.type_filter(key.code);
                None
            }
            Mode::Cancel(job) => match key.code {
                KeyCode::Char('y' | 'Y') => Some(Action::Cancel(job)),
                _ => {
                    self.message = Some(format!("job {job} was not cancelled"));
                    None
                }
            },
            Mode::Details(job, loaded) => match key.code {
                KeyCode::Char('q') => Some(Action::Quit),
                KeyCode::Char('c') => {
                    self.mode = Mode::Cancel(job);
                    None
                }
                KeyCode::Esc | KeyCode::Enter | KeyCode::Left | KeyCode::Backspace => None,
                _ => {
                    self.mode = Mode::Details(job, loaded);
                    None
                }
            },
        }
    }

    fn press_in_list(&mut self, key: KeyCode) -> Option<Action> {
        match key {
            KeyCode::Char('q') => return Some(Action::Quit),
            KeyCode::Up | KeyCode::Char('k') => self.step(-1),
            KeyCode::Down | KeyCode::Char('j') => self.step(1),
            KeyCode::PageUp => self.step(-PAGE),
            KeyCode::PageDown => self.step(PAGE),
            KeyCode::Home | KeyCode::Char('g') => self.step(isize::MIN),
            KeyCode::End | KeyCode::Char('G') => self.step(isize::MAX),
            KeyCode::Tab => {
                self.focus = match self.focus {
                    Focus::Jobs => Focus::Workers,
                    Focus::Workers => Focus::Jobs,
                };
            }
            KeyCode::Char('/') => self.mode = Mode::Filter,
            KeyCode::Esc => self.filter.clear(),
            KeyCode::Char('s') => self.order = self.order.next(),
            KeyCode::Enter | KeyCode::Right => {
                let job = self.current()?;
                self.mode = Mode::Details(job, None);
                return Some(Action::Details(job));
            }
            KeyCode::Char('c') => self.mode = Mode::Cancel(self.current()?),
            _ => {}
        }
        None
    }

    fn type_filter(&mut self, key: KeyCode) {
        match key {
            KeyCode::Enter => return,
            KeyCode::Esc => return self.filter.clear(),
            KeyCode::Backspace => _ = self.filter.pop(),
            KeyCode::Char(letter) => self.filter.push(letter),
            _ => {}
        }
        self.mode = Mode::Filter;
    }

    /// Returns the highlighted job: the selected one if it is still listed, otherwise the first.
    pub fn current(&self) -> Option<JobId> {
        let jobs = self.jobs();
        let chosen = jobs.iter().find(|job| Some(job.job_id) == self.selected);
        chosen.or(jobs.first()).map(|job| job.job_id)
    }

    fn step(&mut self, by: isize) {
        match self.focus {
            // The renderer clamps the offset, because only it knows the pane's height.
            Focus::Workers => self.scroll = self.scroll.saturating_add_signed(by),
            Focus::Jobs => {
                let current = self.current();
                let jobs = self.jobs();
                let at = jobs.iter().position(|job| Some(job.job_id) == current).unwrap_or(0);
                let last = jobs.len().saturating_sub(1);
                self.selected =
                    jobs.get(at.saturating_add_signed(by).min(last)).map(|it| it.job_id);
            }
        }
    }
}

/// Returns whether any displayed field of `job` contains the lowercase filter text.
fn matches_filter(job: &JobView, filter: &str) -> bool {
    let reason = job.reason.map(|reason| reason.to_string()).unwrap_or_default();
    let words = [&job.name, &job.queue, &reason];
    let more = [job.job_id.to_string(), job.user.to_string(), job.status.to_string()];
    let all = words.into_iter().chain(&more).chain(&job.workers);
    filter.is_empty() || all.into_iter().any(|word| word.to_lowercase().contains(filter))
}

fn state_order(state: TaskState) -> u8 {
    match state {
        TaskState::Running => 0,
        TaskState::Scheduled => 1,
        TaskState::Recovering => 2,
        TaskState::Queued => 3,
        TaskState::Pending => 4,
        TaskState::Completed | TaskState::Failed | TaskState::Cancelled => 5,
    }
}

impl Order {
    fn next(self) -> Order {
        match self {
            Order::Newest => Order::State,
            Order::State => Order::User,
            Order::User => Order::Gpus,
            Order::Gpus => Order::Time,
            Order::Time => Order::Newest,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Order::Newest => "newest first",
            Order::State => "by state",
            Order::User => "by user",
            Order::Gpus => "most GPUs first",
            Order::Time => "longest first",
        }
    }
}
