//! Recognizes the ranks that a job's first rank has started.

use std::path::Path;

use super::facts;
use crate::system::process::{Process, Stat};

/// The options of Python whose value is the next argument.
const VALUE_OPTIONS: [&str; 2] = ["-W", "-X"];

/// Whether `process` is a new execution of the program that its ancestor `first` runs, as the ranks that Lightning starts are.
pub fn is_rank_of(process: Process, first: Process) -> bool {
    !facts::is_fork(process) && is_same_program(&arguments(process), &arguments(first))
}

/// Whether `process` is such a rank, and `first` is no launcher but one of the ranks: both have its arguments and its process group.
pub fn is_peer_of(process: Process, first: Process) -> bool {
    let group = |it: Process| Stat::read(it.pid).map(|it| it.group);
    is_rank_of(process, first)
        && group(process) == group(first)
        && has_arguments_of(&arguments(process), &arguments(first))
}

fn arguments(process: Process) -> Vec<String> {
    drigs_client::proc::strings(process.pid, "cmdline").unwrap_or_default()
}

/// Whether the arguments that follow the program in `copy` are those in `original`. Lightning adds some for Hydra.
fn has_arguments_of(copy: &[String], original: &[String]) -> bool {
    let rest = |words: &'_ [String]| {
        let last = program(words).pop().unwrap_or_default();
        Vec::from_iter(
            words
                .iter()
                .skip_while(|it| !it.ends_with(last))
                .skip(1)
                .filter(|it| !it.starts_with("hydra."))
                .cloned(),
        )
    };
    rest(copy) == rest(original)
}

/// Whether two command lines run the same script or module or, if they have none, are equal. The directories may differ, because
/// a program starts its copies by absolute paths.
fn is_same_program(copy: &[String], original: &[String]) -> bool {
    let (copy, original) = (program(copy), program(original));
    !copy.is_empty() && copy == original
}

/// Returns the part of a command line that identifies its program.
fn program(arguments: &[String]) -> Vec<&str> {
    fn name(path: &str) -> &str {
        Path::new(path).file_name().and_then(|it| it.to_str()).unwrap_or(path)
    }
    let mut words = arguments.iter().map(String::as_str);
    let Some(executable) = words.next().map(name) else { return Vec::new() };
    if !executable.starts_with("python") {
        return [executable].into_iter().chain(words.map(name)).collect();
    }
    while let Some(word) = words.next() {
        match word {
            // Each process that `multiprocessing` starts has its own code.
            "-m" | "-c" => return [word].into_iter().chain(words.next()).collect(),
            _ if VALUE_OPTIONS.contains(&word) => _ = words.next(),
            _ if word.starts_with('-') => {}
            _ => return vec![name(word)],
        }
    }
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rank_runs_the_program_of_its_ancestor() {
        for (copy, original, expected) in [
            ("/env/bin/python /job/train.py --lr 1", "python3 -u train.py --lr 1", true),
            ("/env/bin/python /job/train.py hydra.run.dir=a", "python -W ignore ./train.py", true),
            ("/env/bin/python -m lab.train", "python -X dev -m lab.train", true),
            ("/job/train --steps 5", "./train --steps 5", true),
            ("python -m lab.serve", "python -m lab.train", false),
            ("python -u train.py", "python /env/bin/torchrun train.py", false),
            ("python -u train.py", "python -m torch.distributed.run train.py", false),
            ("python -c spawn_main(7) --multiprocessing-fork", "python train.py", false),
            ("bash upload.sh", "bash job.sh", false),
            ("", "", false),
        ] {
            let words = |line: &str| Vec::from_iter(line.split_whitespace().map(str::to_owned));
            assert_eq!(is_same_program(&words(copy), &words(original)), expected, "{copy}");
        }
    }

    #[test]
    fn a_script_that_starts_itself_with_other_arguments_is_no_peer() {
        let words = |text: &str| Vec::from_iter(text.split(' ').map(String::from));
        let original = words("python -u train.py --lr 1");
        for (copy, expected) in [
            ("/venv/python /p/train.py --lr 1", true),
            ("python train.py --lr 1 hydra.run.dir=a", true),
            ("python train.py --lr 1 --local_rank 0", false),
            ("python train.py", false),
        ] {
            assert_eq!(has_arguments_of(&words(copy), &original), expected, "{copy}");
        }
    }
}
