//! Records in two files when the worker last reached the leader, and when any controller last renewed its
//! [run lease](drigs_core::model::RunLease). Each shim reads these times and derives its job's deadline from them, even if the
//! agent is dead.

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
};

use super::attempt_dir::{DataDir, Launch};
use super::control::{self, ToShim};
use crate::system::clock::BootTime;

const CONTACT: &str = "contact";
const RENEWAL: &str = "renewal";
const TIME_LENGTH: usize = size_of::<u64>();

/// Writes the file that records when the worker last reached a leader. The file holds a time since boot, followed by the boot id.
#[derive(Debug)]
pub struct Contact {
    file: File,
    last: BootTime,
    dir: DataDir,
    /// Builds the message that replaces the file while that cannot be written.
    message: fn(BootTime) -> ToShim,
}

/// When the worker last reached a leader, and when a controller last renewed its run lease. `None` if that has not happened since
/// boot.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ContactTimes {
    pub leader: Option<BootTime>,
    pub renewal: Option<BootTime>,
}

impl Contact {
    /// Opens the file that records the worker's last contact with a leader. Keeps any time recorded since the machine booted,
    /// because restarting the worker does not count as contact.
    pub fn open(dir: &DataDir, boot_id: &str) -> io::Result<Contact> {
        Contact::open_file(dir, CONTACT, ToShim::Contact, boot_id)
    }

    /// Like [`Contact::open`], for the file that records when a controller last renewed the worker's permission to run jobs.
    pub fn open_renewals(dir: &DataDir, boot_id: &str) -> io::Result<Contact> {
        Contact::open_file(dir, RENEWAL, ToShim::Renewal, boot_id)
    }

    fn open_file(
        dir: &DataDir,
        name: &str,
        message: fn(BootTime) -> ToShim,
        boot_id: &str,
    ) -> io::Result<Contact> {
        let last = read(dir, name, boot_id).unwrap_or_default();
        let path = dir.root().join(name);
        let file =
            OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
        let contact = Contact { file, last, dir: dir.clone(), message };
        contact.write(last)?;
        contact.file.write_all_at(boot_id.as_bytes(), TIME_LENGTH as u64)?;
        Ok(contact)
    }

    /// Records that the worker has reached a leader, which acknowledged a status report. Stores the time at which the worker sent
    /// that report, unless a later time is already stored.
    ///
    /// # Errors
    /// The file cannot be written, and the shims cannot be told either. Jobs may then be stopped for lack of contact earlier than necessary, but never later.
    pub fn record(&mut self, sent: BootTime) -> io::Result<()> {
        if sent <= self.last {
            return Ok(());
        }
        self.write(sent)
            .or_else(|_| control::send_to_all_shims(&self.dir, &(self.message)(sent)))?;
        self.last = sent;
        Ok(())
    }

    pub fn last(&self) -> BootTime {
        self.last
    }

    fn write(&self, time: BootTime) -> io::Result<()> {
        self.file.write_all_at(&time.0.to_le_bytes(), 0)
    }
}

/// Returns the time of the last contact with a leader, or `None` if there was none during this boot.
pub fn last_contact(dir: &DataDir, boot_id: &str) -> Option<BootTime> {
    read(dir, CONTACT, boot_id)
}

/// Returns when a controller last renewed the worker's [run lease](drigs_core::model::RunLease), or `None` if none has since boot.
pub fn last_renewal(dir: &DataDir, boot_id: &str) -> Option<BootTime> {
    read(dir, RENEWAL, boot_id)
}

impl ContactTimes {
    pub fn read(dir: &DataDir, boot_id: &str) -> ContactTimes {
        ContactTimes { leader: last_contact(dir, boot_id), renewal: last_renewal(dir, boot_id) }
    }

    pub fn latest(self, other: ContactTimes) -> ContactTimes {
        let (leader, renewal) = (self.leader.max(other.leader), self.renewal.max(other.renewal));
        ContactTimes { leader, renewal }
    }

    /// Returns when an attempt must be paused or stopped if the worker does not reach a controller before then. Returns `None` if
    /// the job may run disconnected forever. Without a recorded contact, the allowed time counts from `started`.
    pub fn deadline(self, launch: &Launch, started: BootTime) -> Option<BootTime> {
        let contact = self.leader.unwrap_or(started);
        let renewed = self.renewal.unwrap_or_default().max(contact);
        let lost = launch.lost_after.map(|length| contact + length);
        lost.into_iter().chain(launch.run_lease.map(|length| renewed + length)).min()
    }
}

fn read(dir: &DataDir, name: &str, boot_id: &str) -> Option<BootTime> {
    let file = File::open(dir.root().join(name)).ok()?;
    let mut bytes = vec![0; TIME_LENGTH + boot_id.len()];
    file.read_exact_at(&mut bytes, 0).ok()?;
    let time = read_stable_time(&file).ok()?;
    let plausible = 0 < time.0 && time <= BootTime::now();
    (plausible && &bytes[TIME_LENGTH..] == boot_id.as_bytes()).then_some(time)
}

/// Reads the time of the last leader contact until two reads agree, because a concurrent write can tear a read.
fn read_stable_time(file: &File) -> io::Result<BootTime> {
    let read = || {
        let mut bytes = [0; TIME_LENGTH];
        file.read_exact_at(&mut bytes, 0)?;
        io::Result::Ok(u64::from_le_bytes(bytes))
    };
    let mut time = read()?;
    loop {
        let again = read()?;
        if again == time {
            return Ok(BootTime(time));
        }
        time = again;
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn a_contact_outlives_the_agent_but_not_the_boot() {
        let root = TempDir::new().unwrap();
        let dir = DataDir::create(root.path()).unwrap();
        assert_eq!(last_contact(&dir, "boot-1"), None);
        let mut contact = Contact::open(&dir, "boot-1").unwrap();
        assert_eq!(last_contact(&dir, "boot-1"), None, "no contact is recorded yet");
        contact.record(BootTime(20)).unwrap();
        contact.record(BootTime(10)).unwrap();
        assert_eq!(last_contact(&dir, "boot-1"), Some(BootTime(20)), "the time never decreases");

        drop(contact);
        Contact::open(&dir, "boot-1").unwrap();
        assert_eq!(last_contact(&dir, "boot-1"), Some(BootTime(20)));
        Contact::open(&dir, "boot-2").unwrap();
        assert_eq!(last_contact(&dir, "boot-2"), None);
        assert_eq!(last_contact(&dir, "boot-1"), None);
    }

    #[test]
    fn a_contact_time_in_the_future_is_ignored() {
        let root = TempDir::new().unwrap();
        let dir = DataDir::create(root.path()).unwrap();
        let mut contact = Contact::open(&dir, "boot-1").unwrap();
        contact.record(BootTime(u64::MAX)).unwrap();
        assert_eq!(last_contact(&dir, "boot-1"), None);
    }
}
