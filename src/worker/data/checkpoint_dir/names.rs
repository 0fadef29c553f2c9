//! Naming conventions of checkpoint files. They say when a save has ended and which checkpoint is the newest, but not what a
//! snapshot contains.

use std::path::Path;

const WEIGHT_EXTENSIONS: [&str; 10] =
    ["bin", "ckpt", "distcp", "h5", "keras", "npz", "pkl", "pt", "pth", "safetensors"];
const LOG_EXTENSIONS: [&str; 8] = ["csv", "err", "jpg", "jsonl", "log", "out", "png", "wandb"];
/// Words after which a number identifies a part, such as a shard or rank, and not a training step.
const PART_WORDS: [&str; 10] =
    ["fold", "layer", "node", "of", "part", "rank", "seed", "shard", "rng_state", "random_states"];

/// Whether the extension is typical of saved tensors, such as `.pt` or `.safetensors`.
pub fn is_weights(path: &Path) -> bool {
    has_extension(path, &WEIGHT_EXTENSIONS)
}

/// Whether a file is a log, a table of metrics or a plot.
pub fn is_log(path: &Path) -> bool {
    let name = file_name(path);
    has_extension(path, &LOG_EXTENSIONS)
        || is_tracker_log(path)
        || (name.ends_with(".txt") && has_word(&name, &["log", "logs"]))
}

/// Whether a file marks its directory as a run of TensorBoard or wandb.
pub fn is_tracker_log(path: &Path) -> bool {
    file_name(path).contains(".tfevents.") || has_extension(path, &["wandb"])
}

/// Whether the name is of the kind under which a program writes a checkpoint before it renames it.
pub fn is_temporary(name: &str) -> bool {
    let is_temporary = |part: &str| {
        part.contains("tmp")
            || (part.starts_with('.') && (step(part).is_some() || is_weights(Path::new(part))))
    };
    name.split('/').any(is_temporary)
}

/// Whether the name is like `last.ckpt`, `last-v1.ckpt` or `checkpoint_latest.pt`.
pub fn is_last(name: &str) -> bool {
    has_word(name, &["last", "latest"]) && is_weights(Path::new(name))
}

pub fn has_extension(path: &Path, known: &[&str]) -> bool {
    path.extension().is_some_and(|it| known.iter().any(|known| it == *known))
}

pub fn step(name: &str) -> Option<u64> {
    parse(name).1
}

/// Returns the *series* of a checkpoint: its path with `#` for step numbers, such as `rank1-step#.pt` for `rank1-step200.pt`.
pub fn series(name: &str) -> String {
    parse(name).0
}

fn parse(name: &str) -> (String, Option<u64>) {
    let is_extension = |(_, end): &(&str, &str)| {
        end.starts_with(char::is_alphabetic) && end.chars().all(char::is_alphanumeric)
    };
    let (mut rest, extension) = name.rsplit_once('.').filter(is_extension).unwrap_or((name, ""));
    let (mut series, mut step) = (String::new(), None);
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let (before, from_digits) = rest.split_at(start);
        rest = from_digits.trim_start_matches(|c: char| c.is_ascii_digit());
        let digits = &from_digits[..from_digits.len() - rest.len()];
        let word = before.trim_end_matches(['-', '_', '=', '.']).to_ascii_lowercase();
        series.push_str(before);
        if PART_WORDS.iter().any(|it| word.ends_with(it))
            || word.ends_with("last-v")
            || rest.starts_with("-of-")
            || extension == "distcp"
        {
            series.push_str(digits);
        } else {
            series.push('#');
            step = digits.parse().ok();
        }
    }
    (format!("{series}{rest}.{extension}"), step)
}

fn file_name(path: &Path) -> std::borrow::Cow<'_, str> {
    path.file_name().unwrap_or_default().to_string_lossy()
}

fn has_word(name: &str, words: &[&str]) -> bool {
    name.split(|c: char| !c.is_alphabetic()).any(|word| words.contains(&word))
}
