//! What the agent has told a shim, through the attempt's files or, if it cannot write those, through [`control`] messages.

use std::{
    io,
    os::fd::{AsFd as _, BorrowedFd},
    os::unix::net::UnixStream,
};

use crate::data::attempt_dir::{AttemptDir, DataDir, Intent};
use crate::data::contact::ContactTimes;
use crate::data::control::{self, GangState, ToShim};
use drigs_core::model::Millis;

pub struct Inbox {
    data: DataDir,
    dir: AttemptDir,
    boot_id: String,
    socket: Option<control::ShimSocket>,
    times: ContactTimes,
    intent: Option<Intent>,
    has_new_intent: bool,
    time_limit: Option<Option<Millis>>,
    pub gang: Option<GangState>,
    /// The socket of the latest request to suspend the job, until it is taken.
    pub suspension: Option<UnixStream>,
}

impl Inbox {
    pub fn new(data: &DataDir, dir: &AttemptDir, boot_id: &str) -> Inbox {
        Inbox {
            data: data.clone(),
            dir: dir.clone(),
            boot_id: boot_id.to_owned(),
            socket: None,
            times: ContactTimes::default(),
            intent: None,
            has_new_intent: false,
            time_limit: None,
            gang: None,
            suspension: None,
        }
    }

    /// Begins to accept messages, unless it already does.
    pub fn listen(&mut self) -> io::Result<()> {
        if self.socket.is_none() {
            self.socket = Some(control::ShimSocket::bind(&self.dir)?);
        }
        Ok(())
    }

    pub fn close(&mut self) {
        self.socket = None;
    }

    /// Returns a descriptor that is readable while a message is waiting.
    pub fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.socket.as_ref().map(|socket| socket.0.as_fd())
    }

    /// Returns the latest contact with the controllers. Afterwards, [`intent`](Self::intent) shows every stop request that the
    /// agent made before it recorded that contact.
    pub fn contact(&mut self) -> ContactTimes {
        self.times = self.times.latest(ContactTimes::read(&self.data, &self.boot_id));
        while let Some((message, attached)) =
            self.socket.as_ref().and_then(control::ShimSocket::receive)
        {
            match message {
                ToShim::Contact(at) => self.times.leader = self.times.leader.max(Some(at)),
                ToShim::Renewal(at) => self.times.renewal = self.times.renewal.max(Some(at)),
                ToShim::Stop(intent) => {
                    self.intent = most_urgent(self.intent.take(), Some(intent));
                    self.has_new_intent = true;
                }
                ToShim::TimeLimit(limit) => self.time_limit = Some(limit),
                ToShim::Gang(gang) => self.gang = Some(gang),
                ToShim::Suspend => self.suspension = attached.map(UnixStream::from),
            }
        }
        self.times
    }

    /// Whether a stop request has arrived as a message since the last call.
    pub fn take_new_intent(&mut self) -> bool {
        std::mem::take(&mut self.has_new_intent)
    }

    /// Returns the request to stop the attempt.
    pub fn intent(&self) -> Option<Intent> {
        most_urgent(self.dir.intent(), self.intent.clone())
    }

    /// Returns the attempt's updated time limit, as [`AttemptDir::time_limit`] does.
    pub fn time_limit(&self) -> Option<Option<Millis>> {
        self.time_limit.or_else(|| self.dir.time_limit())
    }
}

fn most_urgent(one: Option<Intent>, other: Option<Intent>) -> Option<Intent> {
    one.into_iter().chain(other).min_by_key(Intent::timeout)
}
