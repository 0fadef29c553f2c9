//! Starts a failure's message with the program's own last error.

use drigs_client::last_error::{MAX_CHARS, Quote, quote};
use drigs_core::model::{AttemptId, EndReason, Ending, Part, WorkerId};
use drigs_core::state::State;

/// What the message of one node's failure depends on, besides that node's output.
#[derive(Default)]
pub struct Context {
    /// The node's worker. `None` if the output can come from other nodes, as that of steps does.
    worker: Option<String>,
    has_peers: bool,
    /// The error of a node that has already ended, if that [blames a peer](Quote::blames_peer).
    peers_error: Option<Quote>,
}

impl Context {
    pub fn of(state: &State, id: AttemptId, worker: WorkerId) -> Context {
        let parts = state.live_attempt(id).map_or(&[][..], |it| &it.parts[..]);
        let has_steps =
            state.jobs.get(&id.task.job).is_some_and(|it| it.spec.batch().steps.is_some());
        let has_peers = parts.len() > 1 && !has_steps;
        let mut victims = parts.iter().filter_map(Part::ending).filter(|it| it.blames_peer);
        Context {
            worker: state.workers.get(&worker).filter(|_| !has_steps).map(|it| it.name.to_string()),
            has_peers,
            peers_error: victims.find_map(|it| quote(&it.tail.as_ref()?.text)),
        }
    }

    /// Describes where a failure happened, unless the job has only one process.
    fn origin(&self, rank: Option<u32>) -> Option<String> {
        match (rank, &self.worker) {
            (Some(rank), Some(worker)) => Some(format!("rank {rank} on {worker}")),
            (Some(rank), None) => Some(format!("rank {rank}")),
            (None, Some(worker)) if self.has_peers => Some(format!("on {worker}")),
            (None, _) => None,
        }
    }
}

/// Puts the program's last error at the start of the message, unless the message already quotes it, and says where it happened.
pub fn put_first(ending: &mut Ending, context: &Context) {
    let has_failed = matches!(ending.reason, EndReason::Exit | EndReason::OutOfMemoryGpu)
        && ending.exit_code.is_some();
    let found = || quote(&ending.tail.as_ref()?.text);
    let error = match (ending.reason, &context.peers_error) {
        _ if has_failed => found(),
        // If the peer's exception has a prefix, one without it was handled.
        (EndReason::GangFailed, Some(peers)) => {
            found().filter(|it| !it.blames_peer() && (it.rank.is_some() || peers.rank.is_none()))
        }
        _ => None,
    };
    let Some(error) = error else {
        let is_crash = has_failed || ending.reason == EndReason::Signal;
        let origin = context.origin(None).filter(|_| is_crash);
        return origin.into_iter().for_each(|it| ending.append_message(&format!("it failed {it}")));
    };
    ending.blames_peer = context.has_peers && error.blames_peer();
    ending.failed_before_stop = !has_failed;
    let origin = context.origin(error.rank.or(ending.tail.as_ref().and_then(|it| it.rank)));
    let origin = origin.map(|it| format!(" ({it})")).unwrap_or_default();
    let start = String::from_iter(error.text.chars().take(MAX_CHARS));
    if let Some(message) = ending.message.as_mut().filter(|it| it.contains(&start)) {
        return message.push_str(&origin);
    }
    let ellipsis = if start == error.text { "" } else { "…" };
    let rest = ending.message.replace(format!("{start}{ellipsis}{origin}"));
    rest.iter().for_each(|it| ending.append_message(it));
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;
    use drigs_client::last_error::find;
    use drigs_core::model::{Bytes, Tail, Timestamp};
    use drigs_core::state::testing::property_config;

    pub const TRACEBACK: &str = "Traceback (most recent call last):\n  File \"train.py\", line 1, in <module>\n    print(results[1])\n";
    const CLOSED: &str = "RuntimeError: [pair.cc:534] Connection closed by peer [10.0.0.2]:35230";
    const ERROR: &str = "IndexError: list index out of range";

    pub fn failure(output: &str) -> Ending {
        let tail = Tail { text: output.to_owned(), of: Bytes(output.len() as u64), rank: None };
        let ending = Ending::new(EndReason::Exit, Timestamp(0));
        Ending { exit_code: Some(1), tail: Some(Box::new(tail)), ..ending }
    }

    fn message(mut ending: Ending) -> Option<String> {
        put_first(&mut ending, &Context::default());
        ending.message
    }

    /// Kitware/dive#1775 and mattrobinsonsre/terrapod#1631: a failure showed only its exit code.
    #[test]
    fn finds_the_errors_of_common_programs() {
        for line in [
            ERROR,
            "cat: corpus/a: No such file or directory",
            "sh: 1: trian: not found",
            "train.py: error: unrecognized arguments: --rate",
            "Error: Unsupported argument",
            "loss is NaN",
            "fatal: not a git repository",
            "[2026-01-31 12:00:00][ERROR] the loss is NaN",
        ] {
            assert_eq!(find(&format!("epoch 1\n{line}\n\n")).as_deref(), Some(line));
        }
        for line in ["KeyError: 3", "StopIteration", "__main__.NoData: empty", "AssertionError"] {
            assert_eq!(find(&format!("{TRACEBACK}{line}\nbye\n")).as_deref(), Some(line));
        }
        let decorated = "50%\r[rank1]: \x1b[1;35mIndexError\x1b[0m: list index out of range\r\n";
        assert_eq!(find(decorated).as_deref(), Some(ERROR));
    }

    /// Facico/Chinese-Vicuna#113 and MoonLadderStudios/MoonMind#2171: a wrapper's error hid the cause.
    #[test]
    fn later_noise_does_not_replace_the_error() {
        let child_failed = format!(
            "{TRACEBACK}torch.distributed.elastic.multiprocessing.errors.ChildFailedError: \n====\n"
        );
        for noise in [
            &child_failed,
            &format!(
                "{TRACEBACK}subprocess.CalledProcessError: Command 'python' returned non-zero exit status 1.\n"
            ),
            &format!(
                "Exception ignored in: <function Loader.__del__>\n{TRACEBACK}AttributeError: no attribute 'close'\n"
            ),
            "wandb: Find logs at: wandb/run-1/logs\n",
            "srun: error: gpu1: task 0: Exited with exit code 1\n",
            "drigs: the results file was not found\n",
        ] {
            assert_eq!(
                find(&format!("{TRACEBACK}{ERROR}\n{noise}")).as_deref(),
                Some(ERROR),
                "{noise}"
            );
        }
        assert_eq!(find(&child_failed), None);
    }

    /// mattrobinsonsre/terrapod#1632: an error after which the program carried on is not the cause.
    #[test]
    fn ordinary_output_is_no_error() {
        for output in [
            "",
            "loss 0.5",
            "test error: 3.5%",
            "Error: 0.12",
            "ValidationError: 0.3",
            "0 errors",
            "warning: config.yaml not found",
            "error: cannot connect, retrying\nconnected",
            "    raise ValueError(text)",
        ] {
            assert_eq!(find(output), None, "{output}");
        }
    }

    fn raised(prefix: &str, error: &str) -> String {
        format!("{TRACEBACK}{error}").lines().map(|it| format!("{prefix}{it}\n")).collect()
    }

    fn torchrun_report(root_cause: u32) -> String {
        format!(
            "W0104 01:02:03.4 7 torch/distributed/elastic/multiprocessing/api.py:900] Sending process 8 closing signal SIGTERM\n\
             {TRACEBACK}torch.distributed.elastic.multiprocessing.errors.ChildFailedError: \n====\ntrain.py FAILED\n----\n\
             Root Cause (first observed failure):\n[0]:\n  rank      : {root_cause} (local_rank: 0)\n====\n"
        )
    }

    /// vllm-project/vllm#7772 and InternLM/xtuner#719: the error in the report was that of a rank whose peer had failed.
    #[test]
    fn the_first_rank_with_an_error_of_its_own_is_quoted() {
        let (own, victim) = (raised("[rank1]: ", ERROR), raised("[rank0]: ", CLOSED));
        let interleaved = own.lines().zip(victim.lines()).map(|(a, b)| format!("{b}\n{a}\n"));
        let chained =
            "[rank1]: During handling of the above exception, another exception occurred:\n";
        for output in [
            format!("{own}{victim}"),
            format!("{victim}{own}"),
            interleaved.collect(),
            format!("{own}step 1\nstep 2\n{}", raised("[rank0]: ", "KeyError: 3")),
            format!("{own}{chained}{}{victim}", raised("[rank1]: ", CLOSED)),
            format!("{}{own}", raised("", "ImportError: flash_attn")),
            format!("{}{victim}", raised("[default1]:[rank1]: ", ERROR)),
            // The launcher has restarted the ranks.
            format!("{}{own}{victim}", raised("[rank0]: ", "KeyError: 3")),
        ] {
            let found = quote(&format!("{output}{}", torchrun_report(0)));
            assert_eq!(found, Some(Quote { text: ERROR.into(), rank: Some(1) }), "{output}");
        }
        let unprefixed = format!("{}step 17\n{}", raised("", ERROR), raised("", CLOSED));
        assert_eq!(find(&(unprefixed + &torchrun_report(0))).as_deref(), Some(ERROR));
        let exited = |cause| find(&format!("fatal: no data\n{victim}{}", torchrun_report(cause)));
        assert_eq!(exited(1).as_deref(), Some("fatal: no data"));
        assert_eq!(exited(0).as_deref(), Some(CLOSED));
    }

    #[test]
    fn an_exception_after_which_the_program_worked_on_is_not_quoted() {
        let after = |rest: &str| find(&format!("{}{rest}\n", raised("", ERROR)));
        for work in [
            "step 1 loss 0.5\nstep 2 loss 0.4",
            "epoch 1\nno samples are left",
            "12:00 INFO {'loss': 0.5}\n12:01 INFO {'loss': 0.4}",
            "Falling back to eager attention",
            &"\r50%|#####     |".repeat(9),
            &String::from_iter((0..30).map(|it| format!("wrote shard {it}\n"))),
        ] {
            assert_eq!(after(work), None, "{work}");
            let failed = format!("{work}\nloss is NaN\n{}", torchrun_report(0));
            assert_eq!(after(&failed).as_deref(), Some("loss is NaN"), "{work}");
        }
        for exit in [
            "CUDA kernel errors might be asynchronously reported\nFor debugging consider passing CUDA_LAUNCH_BLOCKING=1",
            "\tsize mismatch for batch 1\n\tsize mismatch for batch 2",
            "\rEpoch 0: 50%|#####     | 5/10 [00:01<00:01, 5it/s]\nfinished with 1",
            "saved an emergency checkpoint at step 100\ndone",
            "step 17 on rank 0\nstep 17 on rank 2",
            "wandb: epoch 3\nwandb: loss 0.5",
            &String::from_iter((0..30).map(|it| format!("{it}\n"))),
        ] {
            assert_eq!(after(exit).as_deref(), Some(ERROR), "{exit}");
        }
    }

    #[test]
    fn a_node_is_named_and_blamed_only_for_its_own_error() {
        let (own, victim) = (raised("[rank1]: ", ERROR), raised("[rank0]: ", CLOSED));
        let end = |reason, output: &str, peers: &str| {
            let (worker, peers_error) = (Some("b".to_owned()), quote(peers));
            let mut ending = Ending { reason, ..failure(output) };
            put_first(&mut ending, &Context { worker, has_peers: true, peers_error });
            (ending.message.unwrap_or_default(), ending.blames_peer, ending.failed_before_stop)
        };
        let (exit, stop) = (EndReason::Exit, EndReason::GangFailed);
        assert_eq!(end(exit, &own, ""), (format!("{ERROR} (rank 1 on b)"), false, false));
        assert_eq!(end(exit, &victim, ""), (format!("{CLOSED} (rank 0 on b)"), true, false));
        assert_eq!(end(exit, ERROR, ""), (format!("{ERROR} (on b)"), false, false));
        assert_eq!(end(exit, "", ""), ("it failed on b".to_owned(), false, false));
        assert_eq!(end(stop, &own, &victim), (format!("{ERROR} (rank 1 on b)"), false, true));
        for (output, peers) in [(own.as_str(), ""), (&victim, &victim), (ERROR, &victim)] {
            assert_eq!(end(stop, output, peers), (String::new(), false, false), "{output}");
        }
    }

    #[test]
    fn the_error_comes_first_and_once() {
        let with =
            |text: &str, output| message(Ending { message: Some(text.into()), ..failure(output) });
        assert_eq!(with("rank 1 failed", ERROR), Some(format!("{ERROR}; rank 1 failed")));
        let quoted = "a host memory allocation failed: MemoryError";
        assert_eq!(with(quoted, "MemoryError").as_deref(), Some(quoted));
        // Parallels/rq-dashboard#116: a job that had not failed showed an error.
        for reason in
            [EndReason::Success, EndReason::Timeout, EndReason::User, EndReason::Preempted]
        {
            assert_eq!(message(Ending { reason, ..failure(ERROR) }), None);
        }
        assert_eq!(message(Ending { exit_code: None, ..failure(ERROR) }), None);
    }

    proptest! {
        #![proptest_config(property_config("last_error", 64))]

        /// InfraBox/infrabox#254: the message was a whole stack trace.
        #[test]
        fn a_final_exception_is_one_short_line(before in "(?s).{0,100}", text in "[^\r\n]{0,300}") {
            let message = message(failure(&format!("{before}\n{TRACEBACK}ValueError: {text}"))).unwrap();
            prop_assert!(message.starts_with("ValueError:"));
            prop_assert!(message.chars().count() <= MAX_CHARS + 1 && !message.contains(char::is_control));
        }
    }
}
