//! `drigs ssh-proxy`: OpenSSH's `ProxyCommand`, which copies bytes between `ssh` and the SSH server in a job.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::fd::AsFd as _,
    os::unix::fs::MetadataExt as _,
    sync::atomic::{AtomicBool, Ordering},
    sync::mpsc,
    time::Duration,
};

use bytes::BufMut as _;

use crate::attach::console::{Console, exit_like};
use crate::attach::{running::wait_until_running, ssh::Host};
use crate::{Failure, Session};
use drigs_client::api::exec::ExecRequest;
use drigs_client::api::stream::{StreamRequest, StreamTarget};
use drigs_client::telemetry::sanitize::sanitize;

/// How long `ssh` gets to read an error and close the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const SSH_MSG_DISCONNECT: u8 = 1;
const SSH_DISCONNECT_BY_APPLICATION: u32 = 11;

/// Whether stdin and stdout were given to the job's SSH server.
static IS_CONNECTED: AtomicBool = AtomicBool::new(false);

pub async fn run(host: &str, session: &mut Session<'_>) -> Result<(), Failure> {
    let Host { target, node } = host.parse()?;
    let attempt = wait_until_running(session, target).await?;
    let open = StreamRequest { attempt, node, target: StreamTarget::Exec };
    let stream = session.api.open_stream(open).await?;
    let request = ExecRequest { stdin: true, ssh: true, ..ExecRequest::default() };
    IS_CONNECTED.store(true, Ordering::Relaxed);
    exit_like(Console::open(&request)?.relay(stream, request).await?)
}

/// Has `ssh` print a failure to connect, if it discards this process's stderr. It does so with `ControlPersist`.
pub fn report(failure: &Failure) {
    if IS_CONNECTED.load(Ordering::Relaxed) || !is_stderr_discarded().unwrap_or(false) {
        return;
    }
    let greeting = disconnect(&format!("drigs: {}", sanitize(&failure.message)));
    if io::stdout().write_all(&greeting).and_then(|()| io::stdout().flush()).is_ok() {
        // `ssh` writes before it reads, and would report only a broken pipe.
        let (done, closed) = mpsc::channel();
        std::thread::spawn(move || done.send(io::copy(&mut io::stdin(), &mut io::sink())));
        let _ = closed.recv_timeout(CLOSE_TIMEOUT);
    }
}

fn is_stderr_discarded() -> io::Result<bool> {
    let stderr = File::from(io::stderr().as_fd().try_clone_to_owned()?).metadata()?;
    Ok(stderr.rdev() == fs::metadata("/dev/null")?.rdev())
}

/// Returns a server's identification and an unencrypted disconnect message (RFC 4253, sections 4.2, 6 and 11.1).
fn disconnect(message: &str) -> Vec<u8> {
    let mut payload = vec![SSH_MSG_DISCONNECT];
    payload.put_u32(SSH_DISCONNECT_BY_APPLICATION);
    for text in [message, "en"] {
        payload.put_u32(text.len() as u32);
        payload.put_slice(text.as_bytes());
    }
    // A packet has 5 bytes of header and at least 4 of padding, and fills blocks of 8.
    let padding = (payload.len() + 9).next_multiple_of(8) - payload.len() - 5;
    let mut bytes = b"SSH-2.0-drigs\r\n".to_vec();
    bytes.put_u32((1 + payload.len() + padding) as u32);
    bytes.put_u8(padding as u8);
    bytes.put_slice(&payload);
    bytes.put_bytes(0, padding);
    bytes
}
