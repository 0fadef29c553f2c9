//! Delivers a job's checkpoint signal to each of its ranks once, and to no process that it would kill.

use std::{fs, path::Path};

use rustix::process::Signal;

use super::{
    stop_signal::{facts, wait_briefly},
    tree,
};
use crate::system::process::{Process, Stat};
use crate::system::trace;

/// The options of Python whose value is the next argument.
const VALUE_OPTIONS: [&str; 2] = ["-W", "-X"];

/// Signals the first process on each branch of the job's process tree that handles `signal`, and the ranks that it has started.
/// It is responsible for its other descendants, such as data loaders.
///
/// It may also pass the signal on to its ranks. These are therefore suspended briefly, and a pending signal shows that it has.
pub fn send(signal: Signal) {
    let all = Stat::read_all();
    let reaper = std::process::id().cast_signed();
    let (mut running, mut suspended) = (Vec::new(), Vec::new());
    let mut open = vec![(reaper, None)];
    while let Some((parent, above)) = open.pop() {
        for child in all.iter().filter(|it| it.parent == parent && !it.zombie) {
            let process = child.process;
            let handles = process.listens_to(signal) && tree::apptainer_command(process).is_none();
            match above {
                None if handles => running.push(process),
                Some(first) if handles && is_rank_of(process, first) => {
                    let is_suspended = facts::can_suspend_alone(child, reaper)
                        && process.signal(Signal::STOP).is_ok();
                    if is_suspended { &mut suspended } else { &mut running }.push(process);
                }
                None | Some(_) => {}
            }
            open.push((process.pid, above.or(handles.then_some(process))));
        }
    }
    wait_briefly(&suspended, &Process::is_stopped);
    // A process may have exited, or may belong to another user.
    running.into_iter().for_each(|it| _ = it.signal(signal));
    wait_briefly(&suspended, &|it| it.has_pending(signal));
    for process in suspended {
        // The kernel prefers the main thread only while that is not suspended.
        let number = signal.as_raw();
        if !(process.has_pending(signal)
            || facts::accepts(process, number) && trace::signal_main_thread(process.pid, number))
        {
            let _ = process.signal(signal);
        }
        let _ = process.signal(Signal::CONT);
    }
}

/// Whether `process` is a new execution of the program that its ancestor `first` runs, as the ranks that Lightning starts are.
fn is_rank_of(process: Process, first: Process) -> bool {
    let arguments = |it: Process| {
        let bytes = fs::read(it.proc_dir().join("cmdline")).unwrap_or_default();
        Vec::from_iter(String::from_utf8_lossy(&bytes).split_terminator('\0').map(str::to_owned))
    };
    !facts::is_fork(process) && is_same_program(&arguments(process), &arguments(first))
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
}
