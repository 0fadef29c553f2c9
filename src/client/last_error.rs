//! Finds the error that ended a program in the last lines of its output, whose secrets the worker has masked.
//!
//! Under a launcher, several ranks share that output. PyTorch starts each line of a rank's uncaught exception with `[rank0]: `.

use std::collections::{BTreeMap, BTreeSet};

/// In a log tail, the line that follows an error from before the other lines. As the first line, it says that there is no error.
pub const GAP: &str = "drigs: some lines are left out here";
/// The length at which an error is cut.
pub const MAX_CHARS: usize = 200;
/// How programs report a missing file, in lower case.
const MISSING: &str = "no such file|notfound|not found|not exist|n't exist|no module named|not a directory|not a file|\
    cannot find|can't find|couldn't find|could not find|unable to find|cannot open|can't open|could not open|unable to open|failed to open";
/// The other marks of an error, in lower case.
const MARKS: &str = "error:|error]|fatal:|permission denied|segmentation fault|is nan|diverged";
/// How a process reports that another has failed or has stopped it, in lower case.
const PEER_FAILURES: &str = "connection closed by peer|gloo/transport/tcp|reached monitoredbarrier|remote process exited|\
    nccl communicator was aborted|distnetworkerror|diststoreerror|rendezvousconnectionerror|rendezvousclosederror|\
    signalexception|killed by signal: terminated";
/// How a program says that it has handled an error, in lower case.
const RECOVERIES: &str = "falling back|continuing|retrying";
/// The words that precede a number in a training loop's output.
const COUNTERS: [&str; 6] = ["step", "epoch", "iter", "iteration", "batch", "loss"];
/// The number of lines that differ only in their digits, from which they come from a loop. One line for each local rank is fewer.
const LOOP_LINES: usize = 20;
/// How often a progress bar can be drawn while its program exits.
const FINAL_REDRAWS: usize = 3;
/// The longest label that a launcher puts before a rank's line, such as `[default0]:`.
const MAX_LABEL_LEN: usize = 20;

/// An error in a program's output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quote {
    pub text: String,
    /// The rank in the line's prefix.
    pub rank: Option<u32>,
}

/// Returns the text of [`quote`].
pub fn find(output: &str) -> Option<String> {
    quote(output).map(|it| it.text)
}

/// Returns the last exception of the first rank that has one of its own. Without ranks, returns the last line if it reports an
/// error, and otherwise the last exception, unless the program worked on after it. Any other error may have been handled.
pub fn quote(output: &str) -> Option<Quote> {
    match output.lines().take(2).position(|it| it == GAP) {
        Some(0) => return None,
        Some(_) => return output.lines().next().map(visible),
        None => {}
    }
    let mut streams = BTreeMap::<Option<u32>, Stream>::new();
    for (number, raw) in output.lines().enumerate() {
        let Quote { text, rank } = visible(raw);
        if !text.trim().is_empty() && !text.starts_with("drigs:") && !text.starts_with("srun:") {
            let new = || Stream { has_prefix: rank.is_some(), ..Stream::default() };
            let stream = streams.entry(rank).or_insert_with(new);
            stream.read(number, &text, raw.matches('\r').count());
        }
    }
    let Stream { exception, last_line, root_cause, .. } = streams.remove(&None).unwrap_or_default();
    let text = last_line.filter(|it| reports_error(it)).or(exception.map(|it| it.1));
    let unprefixed = text.map(|text| Quote { text, rank: None });
    // A rank that calls `sys.exit` prints no prefix.
    let is_cause_unprefixed = root_cause.is_some() && !streams.contains_key(&root_cause);
    let errors = streams.into_iter().filter_map(|(rank, it)| {
        let (number, text) = it.exception?;
        Some((number, Quote { text, rank }))
    });
    match errors.min_by_key(|(number, it)| (it.blames_peer(), *number)) {
        Some((_, first)) if first.blames_peer() && is_cause_unprefixed => {
            unprefixed.or(Some(first))
        }
        Some((_, first)) => Some(first),
        None => unprefixed,
    }
}

impl Quote {
    /// Whether the error usually only follows the failure of another process of the job.
    pub fn blames_peer(&self) -> bool {
        blames_peer(&self.text)
    }

    /// Returns the start of a log tail in which [`quote`] finds this error, with at most `chars` characters of it.
    pub fn to_header(&self, chars: usize) -> String {
        let prefix = self.rank.map(|it| format!("[rank{it}]: ")).unwrap_or_default();
        format!("{prefix}{}\n{GAP}\n", String::from_iter(self.text.chars().take(chars)))
    }
}

/// Whether `line` says that a file is missing.
pub fn reports_missing(line: &str) -> bool {
    has_any(line, MISSING)
}

/// The lines of one rank, or those without a rank.
#[derive(Default)]
struct Stream {
    has_prefix: bool,
    /// The last exception, with the number of its line.
    exception: Option<(usize, String)>,
    /// The program's last line, if no exception follows it.
    last_line: Option<String>,
    sequel: Sequel,
    place: Place,
    /// Whether the next exception is one that Python ignores at exit.
    is_ignored: bool,
    /// Whether the next exception was raised while the last was being handled.
    is_chained: bool,
    /// The rank whose failure `torchrun` noticed first.
    root_cause: Option<u32>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Place {
    #[default]
    Output,
    Traceback,
    /// The report that ends `torchrun`'s output, and its last section.
    Report,
    RootCause,
}

/// What a program printed after an exception. That can also be more lines of the message, or come from its exit or a wrapper.
#[derive(Default)]
struct Sequel {
    /// Whether the lines show that the program worked on.
    shows_work: bool,
    /// The first number after one of the [`COUNTERS`].
    count: Option<String>,
    /// Whether a line has started with one of the [`COUNTERS`].
    has_step: bool,
    /// The distinct lines, by their text without digits.
    shapes: BTreeMap<String, BTreeSet<String>>,
}

impl Stream {
    fn read(&mut self, number: usize, line: &str, redraws: usize) {
        let (text, is_indented) = (line.trim(), line.starts_with(' '));
        if text.starts_with("File \"") && self.place == Place::Output {
            self.place = Place::Traceback;
        }
        if let Some(name) = exception_name(text, self.place == Place::Traceback && !is_indented) {
            return self.read_exception(number, name, text);
        }
        match self.place {
            Place::Report if text.starts_with("Root Cause") => self.place = Place::RootCause,
            Place::RootCause if text.starts_with("====") => self.place = Place::Output,
            Place::RootCause if text.starts_with("rank ") => {
                self.root_cause = text.split_whitespace().nth(2).and_then(|it| it.parse().ok());
            }
            Place::Report | Place::RootCause => {}
            Place::Traceback if is_indented => {}
            Place::Output | Place::Traceback => self.read_text(text, is_indented, redraws),
        }
    }

    fn read_exception(&mut self, number: usize, name: &str, text: &str) {
        let is_chained = std::mem::take(&mut self.is_chained);
        let last = self.exception.as_ref().map(|it| it.1.as_str());
        // Launchers raise these after the process that had the error.
        let is_echo =
            name == "ChildFailedError" || (name == "CalledProcessError" && last.is_some());
        // Ranks without a prefix share a stream. With one, an unchained exception comes from a restart.
        let is_same_failure = is_chained || !self.has_prefix;
        let is_consequence = last.is_some_and(|last| match blames_peer(last) {
            true => is_chained,
            false => is_same_failure && blames_peer(text),
        });
        if !std::mem::take(&mut self.is_ignored) && !is_echo && !is_consequence {
            (self.exception, self.sequel) = (Some((number, text.to_owned())), Sequel::default());
        }
        self.last_line.take_if(|_| self.exception.is_some());
        self.place = match self.place {
            _ if name == "ChildFailedError" => Place::Report,
            Place::Output | Place::Traceback => Place::Output,
            Place::Report | Place::RootCause => self.place,
        };
    }

    fn read_text(&mut self, text: &str, is_indented: bool, redraws: usize) {
        let starts = |starts: &str| starts.split('|').any(|it| text.starts_with(it));
        if starts("Exception ignored") {
            self.is_ignored = true;
        } else if starts("During handling of the above|The above exception was") {
            self.is_chained = true;
        } else if starts("wandb:|[rank") {
            self.last_line = reports_error(text).then(|| text.to_owned()).or(self.last_line.take());
        } else if !starts("Traceback (")
            && !has_any(text, "torch/distributed/|torch.distributed.elastic")
        {
            self.last_line = Some(text.to_owned());
            // An exception with a prefix was not caught.
            if self.exception.is_some() && !self.has_prefix && !is_indented {
                self.sequel.read(text, redraws);
                self.exception.take_if(|_| self.sequel.shows_work);
            }
        }
    }
}

impl Sequel {
    fn read(&mut self, text: &str, redraws: usize) {
        if redraws > 0 || has_any(text, "it/s|s/it") {
            self.shows_work |= redraws > FINAL_REDRAWS;
            return;
        }
        let lower = text.to_lowercase();
        let words = lower.split(|it: char| !it.is_alphanumeric() && it != '.');
        let words = Vec::from_iter(words.filter(|it| !it.is_empty()));
        let counts = |it: &[&str]| COUNTERS.contains(&it[0]) && it[1].parse::<f64>().is_ok();
        let position = words.windows(2).position(counts);
        self.shows_work |= match position.map(|it| words[it + 1]) {
            // The other ranks can still print the step at which one has failed.
            Some(count) => self.count.get_or_insert_with(|| count.to_owned()) != count,
            None => self.has_step,
        };
        self.has_step |= position == Some(0);
        let similar = self.shapes.entry(text.replace(char::is_numeric, "")).or_default();
        similar.insert(text.to_owned());
        // Lines of numbers alone can be data in a report about the failure.
        let is_loop = similar.len() >= LOOP_LINES && text.contains(char::is_alphabetic);
        self.shows_work |= is_loop || has_any(text, RECOVERIES);
    }
}

fn blames_peer(text: &str) -> bool {
    has_any(text, PEER_FAILURES) && !has_any(text, "already in use")
}

/// Whether `text` contains one of the alternatives in `marks`, in any case.
fn has_any(text: &str, marks: &str) -> bool {
    let text = text.to_lowercase();
    marks.split('|').any(|it| text.contains(it))
}

fn reports_error(line: &str) -> bool {
    let lower = line.to_lowercase();
    let has_mark = |mark| lower.split_once(mark).is_some_and(|(_, rest)| !is_measurement(rest));
    !lower.contains("warning") && (reports_missing(line) || MARKS.split('|').any(has_mark))
}

/// Returns the class of a line such as `json.JSONDecodeError: text`. At the end of a traceback, a class can have any name.
fn exception_name(line: &str, ends_traceback: bool) -> Option<&str> {
    let (path, text) = line.split_once(':').unwrap_or((line, ""));
    let name = path.rsplit('.').next()?;
    let is_class = name.starts_with(char::is_uppercase)
        && path.chars().all(|it| it.is_alphanumeric() || "._".contains(it));
    let is_usual = name != "Error" && (name.ends_with("Error") || name.ends_with("Exception"));
    (is_class && (ends_traceback || (is_usual && !is_measurement(text)))).then_some(name)
}

/// Whether `text` starts with a number, as it does after `test error:`.
fn is_measurement(text: &str) -> bool {
    let word = text.split_whitespace().next().unwrap_or_default();
    word.trim_end_matches(['%', ',']).parse::<f64>().is_ok()
}

/// Returns a line without its colours and other escape sequences, and without text that a progress bar has overwritten.
pub fn plain_line(line: &str) -> String {
    let mut parts = line.trim_end().rsplit('\r').next().unwrap_or_default().split('\x1b');
    let first = parts.next();
    let after_codes = parts.filter_map(|it| Some(it.split_once(char::is_alphabetic)?.1));
    String::from_iter(first.into_iter().chain(after_codes))
}

/// Returns a line as a terminal shows it, without colours and without PyTorch's prefix `[rank0]: `.
fn visible(line: &str) -> Quote {
    let text = plain_line(line).replace(char::is_control, " ");
    split_rank(&text).unwrap_or(Quote { text, rank: None })
}

fn split_rank(line: &str) -> Option<Quote> {
    let (label, rest) = line.split_once("[rank")?;
    let (rank, rest) = rest.split_once("]:")?;
    let is_label = label.len() <= MAX_LABEL_LEN && label.trim_end().ends_with(':');
    // PyTorch's log lines have no space after the prefix.
    let text = if rest.is_empty() { rest } else { rest.strip_prefix(' ')? };
    (label.is_empty() || is_label)
        .then_some(Quote { text: text.to_owned(), rank: Some(rank.parse().ok()?) })
}
