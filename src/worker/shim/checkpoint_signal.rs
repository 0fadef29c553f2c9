//! Delivers a job's checkpoint signal to each of its ranks once, and to no process that it would kill.

use rustix::process::Signal;

use super::{
    stop_signal::{facts, is_rank_of, wait_briefly},
    tree,
};
use crate::system::process::{Process, Stat};
use crate::system::trace;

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
