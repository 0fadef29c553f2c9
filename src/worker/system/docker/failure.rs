//! Recognizes error messages at the end of a job's output that come from `docker run` rather than from the job.

/// A failure of Docker, as opposed to a failure of the job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunFailure {
    pub cause: Cause,
    /// The error message, prefixed with `docker: `.
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The daemon or a registry rejected the request.
    Rejected,
    /// The client could not connect to the daemon, so no container was started.
    DaemonUnreachable,
    /// The daemon failed while the container may have been running.
    DaemonLost,
}

/// How Docker clients of versions 20 to 29 begin the error message for a failed connection to the daemon.
const CANNOT_CONNECT: [&str; 4] = [
    "Cannot connect to the Docker daemon",
    "failed to connect to the docker API",
    "permission denied while trying to connect to the",
    "Got permission denied while trying to connect to the",
];
const DAEMON_RESPONSE: &str = "Error response from daemon: ";
/// The Docker daemon's error message when `--gpus` is used and the NVIDIA Container Toolkit is not installed.
const NO_TOOLKIT: &str = "could not select device driver";

impl RunFailure {
    pub(super) fn new(cause: Cause, message: &str) -> RunFailure {
        let message = message.strip_prefix(DAEMON_RESPONSE).unwrap_or(message);
        let hint = match message.starts_with(NO_TOOLKIT) {
            true => "GPUs in containers need the NVIDIA Container Toolkit: ",
            false => "",
        };
        RunFailure { cause, message: format!("docker: {hint}{}", message.trim_end_matches('.')) }
    }

    /// Returns the last error of the Docker client in `output`.
    pub(super) fn find(output: &str) -> Option<RunFailure> {
        output.lines().rev().find_map(RunFailure::parse)
    }

    fn parse(line: &str) -> Option<RunFailure> {
        let prefixed = line.strip_prefix("docker: ");
        let message = prefixed.unwrap_or(line);
        // The client cancels its own wait after a rejected start, and logs that too.
        let wait_failed = message.to_lowercase().contains("error waiting for container")
            && !message.contains("context canceled")
            && !message.ends_with(": \"");
        let cause = if CANNOT_CONNECT.iter().any(|start| message.starts_with(start)) {
            Cause::DaemonUnreachable
        } else if wait_failed || message.starts_with("error during connect") {
            Cause::DaemonLost
        } else if prefixed.is_none() && !message.starts_with(DAEMON_RESPONSE) {
            return None;
        } else if message.contains("containerd.sock") {
            Cause::DaemonLost
        } else {
            Cause::Rejected
        };
        Some(RunFailure::new(cause, message))
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Cause::{DaemonLost, DaemonUnreachable, Rejected},
        *,
    };

    #[test]
    fn errors_are_attributed_to_the_daemon_or_the_request() {
        let cases = [
            (
                Some(DaemonUnreachable),
                "docker: Cannot connect to the Docker daemon at unix:///d.sock. Is the docker daemon running?\n\nRun 'docker run --help' for more information",
            ),
            (
                Some(DaemonUnreachable),
                "failed to connect to the docker API at unix:///d.sock; check if the path is correct",
            ),
            (
                Some(DaemonUnreachable),
                "permission denied while trying to connect to the docker API at unix:///d.sock",
            ),
            (
                Some(DaemonLost),
                "epoch 2\nlevel=error msg=\"error waiting for container: unexpected EOF\"",
            ),
            (
                Some(DaemonLost),
                "docker: error during connect: Post \"http://d/containers/create\": EOF",
            ),
            (
                Some(DaemonLost),
                "docker: Error response from daemon: dial unix /run/containerd/containerd.sock: connection refused",
            ),
            (
                Some(Rejected),
                "docker: Error response from daemon: Get \"https://registry/v2/\": connect: connection refused.",
            ),
            (Some(Rejected), "4f4fb700ef54: Pulling fs layer\ndocker: unexpected EOF."),
            (None, "psql: connection refused"),
            (None, "gzip: unexpected EOF"),
        ];
        for (cause, output) in cases {
            assert_eq!(RunFailure::find(output).map(|failure| failure.cause), cause, "{output}");
        }
    }

    #[test]
    fn a_missing_toolkit_is_named() {
        let output = "docker: Error response from daemon: could not select device driver.\nlevel=error msg=\"error waiting for container: context canceled\"\n";
        assert_eq!(
            RunFailure::find(output).unwrap().message,
            "docker: GPUs in containers need the NVIDIA Container Toolkit: could not select device driver"
        );
    }
}
