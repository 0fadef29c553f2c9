//! Finds a failed program's own last error in the last lines of its output, whose secrets the worker has masked.

/// In a log tail, the line that follows an error from before the other lines.
pub const GAP: &str = "drigs: some lines are left out here";
/// The length at which an error is cut.
pub const MAX_CHARS: usize = 200;
/// How programs report a missing file, in lower case.
const MISSING: &str = "no such file|notfound|not found|not exist|n't exist|no module named|not a directory|not a file|\
    cannot find|can't find|couldn't find|could not find|unable to find|cannot open|can't open|could not open|unable to open|failed to open";
/// The other marks of an error, in lower case.
const MARKS: &str = "error:|error]|fatal:|permission denied|segmentation fault";

/// Returns the last line if it reports an error, and otherwise the last exception. Any other error may have been handled.
pub fn find(output: &str) -> Option<String> {
    if output.lines().nth(1) == Some(GAP) {
        return output.lines().next().map(visible);
    }
    let lines = output.lines().map(visible).filter(|line| {
        !line.trim().is_empty() && !line.starts_with("drigs:") && !line.starts_with("srun:")
    });
    let (mut exception, mut last_line) = (None, None);
    let (mut in_traceback, mut is_ignored) = (false, false);
    for line in lines {
        let text = line.trim();
        is_ignored |= text.starts_with("Exception ignored");
        in_traceback |= text.starts_with("File \"");
        let ends_traceback = in_traceback && !line.starts_with(' ');
        let Some(name) = exception_name(text, ends_traceback) else {
            last_line = Some(text.to_owned());
            continue;
        };
        // Launchers raise these after the process that had the error.
        let is_echo =
            name == "ChildFailedError" || (name == "CalledProcessError" && exception.is_some());
        if !is_ignored && !is_echo {
            exception = Some(text.to_owned());
        }
        (last_line, in_traceback, is_ignored) = (None, false, false);
    }
    last_line.filter(|it| reports_error(it)).or(exception)
}

/// Whether `line` says that a file is missing.
pub fn reports_missing(line: &str) -> bool {
    let line = line.to_lowercase();
    MISSING.split('|').any(|it| line.contains(it))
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

/// Returns a line as a terminal shows it, without colours and without PyTorch's prefix `[rank0]: `.
fn visible(line: &str) -> String {
    let mut parts = line.trim_end().rsplit('\r').next().unwrap_or_default().split('\x1b');
    let first = parts.next();
    let after_codes = parts.filter_map(|it| Some(it.split_once(char::is_alphabetic)?.1));
    let text =
        String::from_iter(first.into_iter().chain(after_codes)).replace(char::is_control, " ");
    let unprefixed = text.strip_prefix("[rank").and_then(|it| it.split_once("]: "));
    unprefixed.map_or(text.as_str(), |(_, rest)| rest).to_owned()
}
