//! An SSH session channel: a shell, a command or an SFTP server in the job.

use std::{
    fs::File,
    future::pending,
    io::{self, Read as _},
    os::fd::AsFd as _,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use russh::{Channel, ChannelReadHalf, ChannelWriteHalf, Sig, server::Msg};
use rustix::process::Signal;
use tokio::{
    net::unix::pipe::{Receiver, Sender},
    sync::mpsc,
};
use tokio_util::sync::CancellationToken;

use super::{
    channel::{self, STDERR},
    sftp, wait,
};
use crate::data::attempt_dir::Launch;
use crate::shim::exec::command::{Command, Pipes};
use crate::shim::exec::connection::READ_BYTES;
use crate::shim::start::StartError;
use crate::system::sys::SingleThreaded;
use drigs_client::api::exec::{ExecRequest, ExitStatus, Terminal};
use drigs_client::telemetry::print_stderr;

/// What the client asked a session to run.
pub enum Program {
    Shell,
    CommandLine(Vec<u8>),
    Sftp { at_home: bool },
}

/// A request that overtakes the session's unread input.
pub enum Control {
    Resize { rows: u16, columns: u16 },
    Signal(Sig),
}

/// Runs the job's shell with the script's arguments. It is no login shell, because `/etc/profile` would reset the job's `PATH`.
/// Service accounts have a `SHELL` that runs nothing, and images rarely set one.
const SHELL: &str = r#""$SHELL" -c : </dev/null >/dev/null 2>&1 || export SHELL="$(command -v bash || echo /bin/sh)"; exec "$SHELL" "$@""#;
/// Runs an image's own SFTP server, from where Debian, Red Hat, Alpine and SUSE install it.
const SFTP_IN_CONTAINER: &str = r#"[ -z "$1" ] || cd || exit
remedy="add the package openssh-sftp-server to the image"
for dir in /usr/lib/openssh /usr/libexec/openssh /usr/lib/ssh /usr/libexec/ssh; do
    [ -x $dir/sftp-server ] || continue
    id -un >/dev/null 2>&1 && exec $dir/sftp-server -e
    remedy="add uid $(id -u) to the image's /etc/passwd, which sftp-server needs"
done
echo "drigs: the job's container cannot serve scp or sftp; $remedy, or copy with drigs cp, rsync or tar" >&2
exit 127"#;
/// How long a command gets to exit after it has closed its output, before a client whose input is still open is told.
const EOF_DELAY: Duration = Duration::from_secs(2);
/// More than a pseudo-terminal can hold.
const MAX_FINAL_OUTPUT: u64 = 1 << 20;

/// Runs `program` until it has exited. If the client is still connected, sends it all output and the exit code.
pub async fn run(
    job: Arc<Launch>,
    channel: Channel<Msg>,
    program: Program,
    terminal: Option<Terminal>,
    mut controls: mpsc::Receiver<Control>,
) {
    let (input, output) = channel.split();
    let carriage_return = if terminal.is_some() { "\r" } else { "" };
    let line = |status: &ExitStatus| format!("drigs: {}{carriage_return}", status.message);
    let (code, refusal) = match start(&job, program, terminal) {
        Ok(mut command) => {
            let relayed = relay(&mut command, input, &output, &mut controls).await;
            if command.status.is_none() {
                command.signal_exactly(Signal::HUP, false);
                command.pipes = Pipes::default();
                let _ = wait::child(command.pid()).await;
            }
            let status = match relayed {
                Ok(Some(status)) => status,
                Err(error) if !controls.is_closed() => {
                    ExitStatus::failed(format!("cannot relay the command: {error}"))
                }
                Ok(None) | Err(_) => return,
            };
            if !status.message.is_empty() {
                // The channel's data may have ended. The server's stderr reaches the client through its `ProxyCommand`.
                print_stderr(format_args!("{}", line(&status)));
            }
            (status.code, String::new())
        }
        Err(error) => {
            let status = ExitStatus::from(error);
            (status.code, line(&status) + "\n")
        }
    };
    // A signal is reported as the exit code 128 + N. After `exit-signal`, `ssh` would exit with 255, as after a lost connection.
    let finish = async {
        output.extended_data_bytes(STDERR, refusal).await?;
        output.exit_status(code.into()).await?;
        output.eof().await?;
        output.close().await
    };
    tokio::select! {
        _ = finish => {}
        () = async { while controls.recv().await.is_some() {} } => {}
    }
}

fn start(
    job: &Launch,
    program: Program,
    terminal: Option<Terminal>,
) -> Result<Command, StartError> {
    let line;
    let words: &[&str] = match program {
        Program::Shell => &["/bin/sh", "-c", SHELL],
        Program::CommandLine(bytes) => {
            line = String::from_utf8(bytes).map_err(|_| {
                StartError::new("the command is not UTF-8; pass other bytes on standard input")
            })?;
            &["/bin/sh", "-c", SHELL, "sh", "-c", &line]
        }
        Program::Sftp { at_home } if job.is_contained() => {
            &["/bin/sh", "-c", SFTP_IN_CONTAINER, "sh", if at_home { "~" } else { "" }]
        }
        Program::Sftp { at_home } => {
            &["/proc/self/exe", sftp::ARGUMENT, if at_home { "~" } else { "." }]
        }
    };
    let command = words.iter().map(|word| (*word).to_owned()).collect();
    let request = ExecRequest { command, stdin: true, terminal, ..ExecRequest::default() };
    Command::start_in(&SingleThreaded::prove()?, job, &request)
}

/// Relays until the command has exited and its output has ended. Returns `None` if the client closes the channel first.
///
/// As with sshd, the output on pipes ends when the last process closes them, and that on a terminal ends with the command.
async fn relay(
    command: &mut Command,
    mut input: ChannelReadHalf,
    output: &ChannelWriteHalf<Msg>,
    controls: &mut mpsc::Receiver<Control>,
) -> io::Result<Option<ExitStatus>> {
    let [stdin, stdout, stderr] = command.pipes.take_streams();
    let stdin = Sender::from_file_unchecked(stdin.expect("a new command has a stdin"))?;
    let stdout = Receiver::from_file_unchecked(stdout.expect("a new command has a stdout"))?;
    let stderr = stderr.map(Receiver::from_file_unchecked).transpose()?;
    let (has_exited, input_ended) = (CancellationToken::new(), CancellationToken::new());
    // A shared connection (`ControlMaster`) closes a channel as soon as both directions have ended, and then misses the exit code. So the
    // output ends early only for a client that may be waiting for that before it ends the input.
    let mut early_eof = pin!(async {
        if tokio::time::timeout(EOF_DELAY, input_ended.cancelled()).await.is_err() {
            let _ = output.eof().await;
        }
        pending::<()>().await;
    });
    let mut receiving = pin!(async {
        channel::receive(&mut input, stdin).await;
        input_ended.cancel();
        channel::closed(&mut input).await;
        pending::<()>().await;
    });
    let mut sending = pin!(async {
        match stderr {
            Some(stderr) => {
                let stderr = channel::send(stderr, output, Some(STDERR));
                tokio::try_join!(channel::send(stdout, output, None), stderr).map(drop)
            }
            None => send_terminal(stdout, output, &has_exited).await,
        }
    });
    let pid = command.pid();
    let mut exit = pin!(wait::child(pid));
    let mut is_sent = false;
    while !is_sent || command.status.is_none() {
        tokio::select! {
                    () = &mut receiving => {}
                    sent = &mut sending, if !is_sent => {
                        sent?;
                        is_sent = true;
                        }
        () = &mut early_eof, if is_sent => {}
                    status = &mut exit, if command.status.is_none() => {
                        command.record_exit(pid, status?);
                        has_exited.cancel();
                    }
                    control = controls.recv() => match control {
                        Some(Control::Resize { rows, columns }) => command.pipes.resize(rows, columns),
                        Some(Control::Signal(name)) => _ = signal(&name).map(|it| command.signal(it)),
                        None => return Ok(None),
                    },
                }
    }
    Ok(command.status.clone())
}

/// Sends a terminal's output until no process has it open, or until the command has exited and the terminal is empty.
async fn send_terminal(
    terminal: Receiver,
    output: &ChannelWriteHalf<Msg>,
    has_exited: &CancellationToken,
) -> io::Result<()> {
    let mut bytes = vec![0; READ_BYTES];
    while let Some(ready) = has_exited.run_until_cancelled(terminal.readable()).await {
        match ready.and_then(|()| terminal.try_read(&mut bytes)) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            // A pseudo-terminal reports its end as an error.
            Ok(0) | Err(_) => return Ok(()),
            Ok(count) => channel::send(&bytes[..count], output, None).await?,
        }
    }
    // The read ends with an error when the terminal is empty.
    let (terminal, mut rest) = (File::from(terminal.as_fd().try_clone_to_owned()?), Vec::new());
    let _ = terminal.take(MAX_FINAL_OUTPUT).read_to_end(&mut rest);
    channel::send(&rest[..], output, None).await
}

/// Converts one of the signal names of RFC 4254, section 6.10.
fn signal(name: &Sig) -> Option<Signal> {
    Some(match name {
        Sig::ABRT => Signal::ABORT,
        Sig::ALRM => Signal::ALARM,
        Sig::FPE => Signal::FPE,
        Sig::HUP => Signal::HUP,
        Sig::ILL => Signal::ILL,
        Sig::INT => Signal::INT,
        Sig::KILL => Signal::KILL,
        Sig::PIPE => Signal::PIPE,
        Sig::QUIT => Signal::QUIT,
        Sig::SEGV => Signal::SEGV,
        Sig::TERM => Signal::TERM,
        Sig::USR1 => Signal::USR1,
        Sig::Custom(name) => return (name == "USR2").then_some(Signal::USR2),
    })
}
