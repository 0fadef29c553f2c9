//! Answers an SSH client's requests, and starts a task for each channel.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use russh::{
    Channel, ChannelId, Error, Pty, Sig,
    server::{self, Auth, ChannelOpenHandle, Msg, Session},
};
use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;

use super::{
    forward::{self, Destination},
    session::{self, Control, Program},
};
use crate::{data::attempt_dir::Launch, system::process::Process};
use drigs_client::api::exec::{SFTP_AT_HOME, Terminal};
use drigs_client::telemetry::print_stderr;

pub struct Handler {
    job: Arc<Launch>,
    shim: Process,
    sessions: TaskTracker,
    /// The session channels that have no program yet, and the terminals that they asked for.
    pending: BTreeMap<ChannelId, (Channel<Msg>, Option<Terminal>)>,
    /// The channels that have asked for [`SFTP_AT_HOME`].
    at_home: BTreeSet<ChannelId>,
    /// The sessions that run a program. Dropping a sender disconnects its session.
    running: BTreeMap<ChannelId, mpsc::Sender<Control>>,
}

/// Maximum number of signals and size changes that wait for their session's task.
const MAX_CONTROLS: usize = 256;

impl Handler {
    pub fn new(job: Launch, shim: Process, sessions: TaskTracker) -> Handler {
        let (pending, at_home, running) = Default::default();
        Handler { job: Arc::new(job), shim, sessions, pending, at_home, running }
    }

    fn start(&mut self, id: ChannelId, program: Program, ssh: &mut Session) -> Result<(), Error> {
        let Some((channel, terminal)) = self.pending.remove(&id) else {
            return ssh.channel_failure(id);
        };
        let (sender, controls) = mpsc::channel(MAX_CONTROLS);
        self.running.retain(|_, sender| !sender.is_closed());
        self.running.insert(id, sender);
        self.sessions.spawn(session::run(self.job.clone(), channel, program, terminal, controls));
        ssh.channel_success(id)
    }

    async fn control(&self, id: ChannelId, control: Control) {
        if let Some(sender) = self.running.get(&id) {
            // An error means that the program has ended.
            let _ = sender.send(control).await;
        }
    }

    fn forward(&self, to: Destination, channel: Channel<Msg>, reply: ChannelOpenHandle) {
        drigs_client::spawn(forward::run(self.job.clone(), self.shim, to, channel, reply));
    }
}

impl server::Handler for Handler {
    type Error = Error;

    async fn auth_none(&mut self, _user: &str) -> Result<Auth, Error> {
        Ok(Auth::Accept)
    }

    async fn channel_open_session(
        &mut self,
        channel: Channel<Msg>,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result<(), Error> {
        self.pending.insert(channel.id(), (channel, None));
        reply.accept().await;
        Ok(())
    }

    async fn channel_open_direct_tcpip(
        &mut self,
        channel: Channel<Msg>,
        host: &str,
        port: u32,
        _origin: &str,
        _origin_port: u32,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result<(), Error> {
        // Dropping the reply refuses the channel.
        if let Ok(port) = port.try_into() {
            self.forward(Destination::Tcp(host.to_owned(), port), channel, reply);
        }
        Ok(())
    }

    async fn channel_open_direct_streamlocal(
        &mut self,
        channel: Channel<Msg>,
        path: &str,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result<(), Error> {
        self.forward(Destination::Unix(path.to_owned()), channel, reply);
        Ok(())
    }

    async fn channel_close(&mut self, id: ChannelId, _: &mut Session) -> Result<(), Error> {
        self.pending.remove(&id);
        self.running.remove(&id);
        Ok(())
    }

    async fn pty_request(
        &mut self,
        id: ChannelId,
        term: &str,
        columns: u32,
        rows: u32,
        _width: u32,
        _height: u32,
        _modes: &[(Pty, u32)],
        ssh: &mut Session,
    ) -> Result<(), Error> {
        let Some((_, terminal)) = self.pending.get_mut(&id) else { return ssh.channel_failure(id) };
        *terminal =
            Some(Terminal { term: term.into(), rows: cells(rows), columns: cells(columns) });
        ssh.channel_success(id)
    }

    async fn shell_request(&mut self, id: ChannelId, ssh: &mut Session) -> Result<(), Error> {
        self.start(id, Program::Shell, ssh)
    }

    async fn exec_request(
        &mut self,
        id: ChannelId,
        line: &[u8],
        ssh: &mut Session,
    ) -> Result<(), Error> {
        self.start(id, Program::CommandLine(line.to_vec()), ssh)
    }

    async fn subsystem_request(
        &mut self,
        id: ChannelId,
        name: &str,
        ssh: &mut Session,
    ) -> Result<(), Error> {
        match name {
            "sftp" => {
                let at_home = self.at_home.remove(&id);
                self.start(id, Program::Sftp { at_home }, ssh)
            }
            _ => ssh.channel_failure(id),
        }
    }

    async fn window_change_request(
        &mut self,
        id: ChannelId,
        columns: u32,
        rows: u32,
        _width: u32,
        _height: u32,
        _: &mut Session,
    ) -> Result<(), Error> {
        let (rows, columns) = (cells(rows), cells(columns));
        if let Some((_, Some(terminal))) = self.pending.get_mut(&id) {
            (terminal.rows, terminal.columns) = (rows, columns);
        }
        self.control(id, Control::Resize { rows, columns }).await;
        Ok(())
    }

    async fn signal(&mut self, id: ChannelId, signal: Sig, _: &mut Session) -> Result<(), Error> {
        self.control(id, Control::Signal(signal)).await;
        Ok(())
    }

    /// Refuses the client's variables, so that sessions have exactly the job's environment.
    async fn env_request(
        &mut self,
        id: ChannelId,
        name: &str,
        _value: &str,
        ssh: &mut Session,
    ) -> Result<(), Error> {
        self.at_home.extend((name == SFTP_AT_HOME).then_some(id));
        self.at_home.retain(|id| self.pending.contains_key(id));
        ssh.channel_failure(id)
    }

    async fn x11_request(
        &mut self,
        id: ChannelId,
        _is_single: bool,
        _protocol: &str,
        _cookie: &str,
        _screen: u32,
        ssh: &mut Session,
    ) -> Result<(), Error> {
        ssh.channel_failure(id)
    }

    async fn tcpip_forward(
        &mut self,
        _: &str,
        _: &mut u32,
        _: &mut Session,
    ) -> Result<bool, Error> {
        Ok(refuse_remote_forwarding())
    }

    async fn streamlocal_forward(&mut self, _: &str, _: &mut Session) -> Result<bool, Error> {
        Ok(refuse_remote_forwarding())
    }
}

fn cells(count: u32) -> u16 {
    count.try_into().unwrap_or(u16::MAX)
}

/// Explains the refusal on stderr, because the protocol's reply has no text.
fn refuse_remote_forwarding() -> bool {
    print_stderr(format_args!("drigs: jobs do not support remote forwarding (-R); only -L and -D"));
    false
}
