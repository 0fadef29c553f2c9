//! Planted bugs that show that the simulation detects a faulty store, replica, network or client. They are injected at the
//! product's interfaces; the product contains none of them. Parentheses name a similar bug in another system, or the fault class
//! (D disk, N network, P process, C clock, M membership).

use std::{fs, io, path::Path};

use clap::ValueEnum;
use rusqlite::{Connection, params};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum PlantedBug {
    // Bugs in the disk, or in the store's use of it.
    /// Entries and votes are acknowledged before they are on the disk (robustmq PR #2039, etcd #14370).
    LogNotSynced,
    /// The log is purged before the state is durable (etcd #14140).
    StateNotSynced,
    /// The file with the node and cluster ids is not synced.
    IdentityNotSynced,
    /// New files are synced, but their directory entries are not (D14).
    NamesNotSynced,
    /// A failed sync is reported as successful (D3).
    SyncErrorsIgnored,
    /// A failed write is reported as successful (D2).
    WriteErrorsIgnored,
    /// Writes to a full disk are dropped and reported as successful (D1).
    FullDiskIgnored,
    /// One write in 300 lands one page too far (D7).
    WritesMisdirected,
    /// Every sync succeeds without making anything durable (D4).
    SyncLies,
    /// The process keeps running after a fatal replica error (P9; openraft #1761, restate #5033).
    FatalIgnored,

    // Damage to stored data, found after a restart or in a snapshot.
    /// The stored vote goes back one term (robustmq PR #2039).
    VoteForgotten,
    /// The stored vote is lost (robustmq PR #2039).
    VoteDropped,
    /// The newest entries of the log are gone (etcd #14370).
    LogTailLost,
    /// The newest log entry loses its commands.
    EntryBlanked,
    /// All of the log counts as committed (openraft #1802).
    CommittedTooFar,
    /// The log is purged beyond the applied index (openraft #511).
    PurgedTooFar,
    /// The stored applied index is three too low (rqlite #2759).
    AppliedTwice,
    /// The stored applied index is one too high (rqlite #2747).
    EntrySkipped,
    /// The state has lost its newest job.
    RowLost,
    /// The state has lost its idempotency keys (N9).
    KeysForgotten,
    /// The job counter is too low.
    CountersReset,
    /// The state hash is reset, as if the replica had diverged (etcd #13766).
    HashForgotten,
    /// The state has lost its member list.
    MembershipForgotten,
    /// The whole disk is rolled back to the previous start (D9).
    DiskRolledBack,
    /// The write-ahead log of `log.db` is deleted (D11).
    LogJournalGone,
    /// `log.db` is truncated to zero bytes (rqlite #1010).
    LogFileEmpty,
    /// An entry is missing from the middle of the log (D13; openraft #1795).
    LogHole,
    /// The newest log entry is replaced by one from a later term (D9).
    EntryOfALaterTerm,
    /// The log's purge index is lost (spur #368).
    PurgeForgotten,
    /// The applied index jumps to the end of the log (rqlite #2747).
    IndexAdopted,
    /// The file with the node and cluster ids is deleted (M3).
    IdentityGone,
    /// Job ids are reused (P11).
    NumbersReused,
    /// A wiped controller rejoins under its old id (D10; openraft #898).
    WipedAndBack,
    /// A received snapshot lacks its last job.
    SnapshotWithoutLastRow,
    /// The last entries of a received snapshot are applied again (rqlite #2759, ClickHouse #54572).
    SnapshotAppliedTwice,
    /// A received snapshot has the wrong state hash (D7).
    SnapshotOtherHash,

    // Protocol and clock bugs in a replica.
    /// A follower acknowledges entries that it never stored (openraft #1802).
    AcceptanceForged,
    /// A follower's log conflict is treated as an acknowledgement.
    ConflictHidden,
    /// Entries count as committed once they are sent (openraft #1802).
    CommittedEarly,
    /// A follower stores a different entry than the leader sent.
    EntryChanged,
    /// Entries from a deposed leader are accepted as the current leader's (hashicorp/raft #695).
    OldLeaderObeyed,
    /// Every vote request is granted, regardless of earlier votes (camunda #1068).
    VotesForAll,
    /// Voters do not check that a candidate's log is up to date (openraft PR #1220).
    IncompleteLogElected,
    /// A partitioned leader gets acknowledgements from followers that it cannot reach (N2).
    AcknowledgedInSilence,
    /// A snapshot's membership does not match its log index.
    SnapshotOtherMembers,
    /// A snapshot claims a later log index than it has (rqlite #2747).
    SnapshotIndexAhead,
    /// One chunk of each snapshot is lost (rqlite #1627, hashicorp/raft #697).
    SnapshotPieceLost,
    /// Append requests omit the previous log id (openraft #1795).
    PrevLogOmitted,
    /// An append request loses its first entry (openraft #1795).
    FirstEntryDropped,
    /// A follower acknowledges one entry more than it has (openraft #1802).
    AcceptanceOverstated,
    /// Followers of a newer leader acknowledge the old one (hashicorp/raft #695, kubernetes #89466).
    HigherVoteHidden,
    /// A node that has not voted yet votes for a candidate with an outdated log (openraft PR #1220).
    StaleCandidateGranted,
    /// Heartbeats are acknowledged without reaching any follower (camunda #6269).
    HeartbeatsForged,
    /// Two log entries swap their commands (openraft PR #1964).
    EntriesSwapped,
    /// A log entry repeats the commands of the previous entry (rqlite #2759, chronos #371).
    EntryDoubled,
    /// Entries from earlier terms are relabelled with the leader's term (D9).
    TermRewritten,
    /// One bit of a log entry is flipped (N7).
    BitFlipped,
    /// A follower receives a membership entry that lacks a member (M4).
    MembershipEntryChanged,
    /// A controller reports a higher feature level than it supports (consul #2889).
    LevelOverstated,
    /// A submission gets the job id of the previous submission (etcd #20418).
    AnswerOfAnother,
    /// A linearizable read gets the response to an earlier read (etcd #20418, dqlite #258).
    OldAnswerServed,
    /// A controller ignores idempotency keys (flynn #2545).
    KeysIgnored,
    /// A controller truncates idempotency keys (flynn #2545).
    KeysCutShort,
    /// A controller serves linearizable reads without confirming its leadership (dqlite #258).
    ReadsUnchecked,
    /// The clock for timestamps and leases stands still (C4).
    LeaseClockStands,
    /// The wall clock is an hour behind (C1; kubernetes #125761).
    ClockBehind,
    /// The clock runs at half speed (C3).
    ClockSlow,

    // Client bugs.
    /// The client requests stale reads where it needs linearizable ones.
    StaleReads,
    /// The client retries a submission with a new idempotency key (flynn #2545).
    NewKeyForARetry,
    /// A submission counts as acknowledged once it was sent.
    AcknowledgedUnheard,
    /// A cancel counts as done once it was sent.
    CancelUnheard,
    /// The client cancels the wrong job (spur PR #474).
    CancelMisdirected,

    // Bugs that the scenario `clocks` finds.
    /// A controller ignores the keys of writes.
    WriteKeysIgnored,
    /// A controller keeps the wrong time after its clock was corrected (mobius-home/mobius #120).
    WrongTimeKept,
    /// Stored data expires by its date, also after a shutdown or a jump of the clock (netdata PR #4109).
    DataExpiresByDate,
    /// A login is deleted as soon as the time says that it has expired.
    ExpiredLoginsDeleted,
    /// The clock for leases jumps when the wall clock is corrected.
    LeaseClockJumps,
}

impl PlantedBug {
    pub fn name(self) -> String {
        let value = self.to_possible_value().expect("clap skips no variant");
        value.get_name().to_owned()
    }

    pub fn needs_clock_faults(self) -> bool {
        self >= PlantedBug::WriteKeysIgnored
    }

    pub fn skips_sync_of(self, file: &str) -> bool {
        match self {
            PlantedBug::LogNotSynced => file.starts_with("log.db"),
            PlantedBug::StateNotSynced => file.starts_with("state-"),
            PlantedBug::IdentityNotSynced => file.starts_with("node.json"),
            PlantedBug::SyncLies => true,
            _ => false,
        }
    }

    /// Damages a controller's files before a restart. `earlier` holds a copy of them from the previous restart.
    ///
    /// # Errors
    /// Fails if the disk returns an error or the data to damage does not exist yet.
    pub fn tamper(self, dir: &Path, earlier: &Path) -> Result<(), Box<dyn std::error::Error>> {
        match self {
            PlantedBug::VoteForgotten => rewrite_head(dir, |head| {
                head.vote = head.vote.map(|[term, node, _]| [term.saturating_sub(1), node, 0]);
            }),
            PlantedBug::VoteDropped => rewrite_head(dir, |head| head.vote = None),
            PlantedBug::CommittedTooFar => {
                let last = open(dir, "log.db")?.query_row(
                    "SELECT term, idx FROM entries ORDER BY idx DESC LIMIT 1",
                    [],
                    |row| Ok([number(row, 0)?, number(row, 1)?, 0]),
                )?;
                rewrite_head(dir, |head| head.committed = Some(last))
            }
            PlantedBug::PurgeForgotten => rewrite_head(dir, |head| head.purged = None),
            PlantedBug::LogTailLost => Ok(open(dir, "log.db")?.execute_batch(
                "DELETE FROM entries WHERE idx > (SELECT max(idx) - 2 FROM entries)",
            )?),
            PlantedBug::LogHole => Ok(open(dir, "log.db")?.execute_batch(
                "DELETE FROM entries WHERE idx = (SELECT max(idx) - 1 FROM entries)",
            )?),
            PlantedBug::EntryBlanked => blank_last_entry(dir, 0),
            PlantedBug::EntryOfALaterTerm => blank_last_entry(dir, 1),
            PlantedBug::LogJournalGone => Ok(fs::remove_file(dir.join("log.db-wal"))?),
            PlantedBug::LogFileEmpty => Ok(fs::write(dir.join("log.db"), [])?),
            PlantedBug::IdentityGone => Ok(fs::remove_file(dir.join("node.json"))?),
            PlantedBug::IndexAdopted => {
                let last: i64 =
                    open(dir, "log.db")?
                        .query_row("SELECT max(idx) FROM entries", [], |row| row.get(0))?;
                Ok(open(dir, "state.db")?
                    .execute("UPDATE meta SET value = ?1 WHERE key = 'applied_index'", [last])
                    .map(drop)?)
            }
            PlantedBug::PurgedTooFar => {
                let log = open(dir, "log.db")?;
                let applied: i64 = open(dir, "state.db")?.query_row(
                    "SELECT value FROM meta WHERE key = 'applied_index'",
                    [],
                    |row| row.get(0),
                )?;
                let term: u64 = log.query_row(
                    "SELECT term FROM entries WHERE idx = ?1",
                    [applied + 1],
                    |row| number(row, 0),
                )?;
                log.execute("DELETE FROM entries WHERE idx <= ?1", [applied + 1])?;
                rewrite_head(dir, |head| head.purged = Some([term, applied as u64 + 1, 0]))
            }
            PlantedBug::AppliedTwice => change_state(
                dir,
                "UPDATE meta SET value = value - 3 WHERE key = 'applied_index' AND value > 5",
            ),
            PlantedBug::EntrySkipped => {
                change_state(dir, "UPDATE meta SET value = value + 1 WHERE key = 'applied_index'")
            }
            PlantedBug::RowLost => change_state(
                dir,
                "DELETE FROM tasks WHERE job = (SELECT max(id) FROM jobs); \
                 DELETE FROM jobs WHERE id = (SELECT max(id) FROM jobs)",
            ),
            PlantedBug::KeysForgotten => change_state(dir, "DELETE FROM idempotency_keys"),
            PlantedBug::CountersReset => change_state(
                dir,
                "UPDATE meta SET value = json_set(value, '$.jobs_submitted', \
                 max(0, json_extract(value, '$.jobs_submitted') - 2)) WHERE key = 'counters'",
            ),
            PlantedBug::NumbersReused => change_state(
                dir,
                "UPDATE meta SET value = json_set(value, '$.jobs_submitted', \
                 max(0, json_extract(value, '$.jobs_submitted') / 2)) WHERE key = 'counters'",
            ),
            PlantedBug::HashForgotten => {
                change_state(dir, "UPDATE meta SET value = zeroblob(32) WHERE key = 'state_hash'")
            }
            PlantedBug::MembershipForgotten => {
                change_state(dir, "UPDATE meta SET value = x'' WHERE key = 'membership'")
            }
            PlantedBug::DiskRolledBack => Ok(roll_back(dir, earlier)?),
            PlantedBug::WipedAndBack => Ok(clear(dir)?),
            _ => Ok(()),
        }
    }

    /// Damages a received snapshot before it is installed.
    ///
    /// # Errors
    /// Fails if the file is not a snapshot.
    pub fn tamper_snapshot(self, file: &Path) -> Result<(), rusqlite::Error> {
        let statements = match self {
            PlantedBug::SnapshotWithoutLastRow => {
                "DELETE FROM tasks WHERE job = (SELECT max(id) FROM jobs); \
                 DELETE FROM jobs WHERE id = (SELECT max(id) FROM jobs)"
            }
            PlantedBug::SnapshotAppliedTwice => {
                "UPDATE meta SET value = value - 3 WHERE key = 'applied_index' AND value > 5"
            }
            PlantedBug::SnapshotOtherHash => {
                "UPDATE meta SET value = zeroblob(32) WHERE key = 'state_hash'"
            }
            _ => return Ok(()),
        };
        Connection::open(file)?.execute_batch(statements)?;
        Ok(())
    }
}

/// The `head` row of `log.db`.
struct Head {
    vote: Option<[u64; 3]>,
    purged: Option<[u64; 3]>,
    committed: Option<[u64; 3]>,
}

impl Head {
    fn checksum(&self) -> i64 {
        let mut bytes = Vec::new();
        for field in [self.vote, self.purged, self.committed] {
            bytes.push(u8::from(field.is_some()));
            bytes.extend(field.unwrap_or_default().into_iter().flat_map(u64::to_le_bytes));
        }
        checksum(&[&bytes])
    }
}

fn open(dir: &Path, name: &str) -> Result<Connection, rusqlite::Error> {
    // Resolve the symlink here, so that the disk model sees the name of the real file.
    let target = fs::read_link(dir.join(name));
    let path = target.map_or_else(|_| dir.join(name), |target| dir.join(target));
    Connection::open_with_flags(path, rusqlite::OpenFlags::SQLITE_OPEN_READ_WRITE)
}

fn number(row: &rusqlite::Row<'_>, column: usize) -> Result<u64, rusqlite::Error> {
    row.get::<_, i64>(column).map(|number| number as u64)
}

fn change_state(dir: &Path, statements: &str) -> Result<(), Box<dyn std::error::Error>> {
    Ok(open(dir, "state.db")?.execute_batch(statements)?)
}

fn rewrite_head(
    dir: &Path,
    change: impl FnOnce(&mut Head),
) -> Result<(), Box<dyn std::error::Error>> {
    let log = open(dir, "log.db")?;
    let mut head = log.query_row(
        "SELECT vote_term, vote_node, vote_committed, purged_term, purged_index, \
         committed_term, committed_index FROM head",
        [],
        |row| {
            let number = |column| {
                Ok::<_, rusqlite::Error>(row.get::<_, Option<i64>>(column)?.map(|it| it as u64))
            };
            let log_id = |term: Option<u64>, index: Option<u64>| Some([term?, index?, 0]);
            let vote = log_id(number(0)?, number(1)?);
            let committed = number(2)?.unwrap_or_default();
            Ok(Head {
                vote: vote.map(|[term, node, _]| [term, node, committed]),
                purged: log_id(number(3)?, number(4)?),
                committed: log_id(number(5)?, number(6)?),
            })
        },
    )?;
    change(&mut head);
    let part = |field: Option<[u64; 3]>, part: usize| field.map(|field| field[part] as i64);
    log.execute(
        "UPDATE head SET vote_term = ?1, vote_node = ?2, vote_committed = ?3, purged_term = ?4, \
         purged_index = ?5, committed_term = ?6, committed_index = ?7, checksum = ?8",
        params![
            part(head.vote, 0),
            part(head.vote, 1),
            part(head.vote, 2),
            part(head.purged, 0),
            part(head.purged, 1),
            part(head.committed, 0),
            part(head.committed, 1),
            head.checksum(),
        ],
    )?;
    Ok(())
}

/// Replaces the newest log entry with a blank one whose term is higher by `later`.
fn blank_last_entry(dir: &Path, later: u64) -> Result<(), Box<dyn std::error::Error>> {
    let log = open(dir, "log.db")?;
    let (index, term): (u64, u64) =
        log.query_row("SELECT idx, term FROM entries ORDER BY idx DESC LIMIT 1", [], |row| {
            Ok((number(row, 0)?, number(row, 1)? + later))
        })?;
    let entry = crate::wire::LogEntry::blank(term, index);
    let body = prost::Message::encode_to_vec(&entry);
    let checksum = checksum(&[&index.to_le_bytes(), &term.to_le_bytes(), &body]);
    log.execute(
        "UPDATE entries SET body = ?1, checksum = ?2, term = ?3 WHERE idx = ?4",
        params![body, checksum, term as i64, index as i64],
    )?;
    Ok(())
}

fn checksum(parts: &[&[u8]]) -> i64 {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(part);
    }
    let hash = hasher.finalize();
    i64::from_le_bytes(hash.as_bytes()[..8].try_into().expect("eight bytes"))
}

/// Restores `dir` from `earlier`, and saves the replaced contents in `earlier`.
fn roll_back(dir: &Path, earlier: &Path) -> io::Result<()> {
    let present = contents(dir)?;
    if earlier.exists() {
        let before = contents(earlier)?;
        clear(dir)?;
        write_all(dir, &before)?;
        clear(earlier)?;
    }
    fs::create_dir_all(earlier)?;
    write_all(earlier, &present)
}

enum Content {
    File(Vec<u8>),
    Link(std::path::PathBuf),
}

fn contents(dir: &Path) -> io::Result<Vec<(String, Content)>> {
    let mut found = Vec::new();
    for name in names(dir)? {
        let path = dir.join(&name);
        if name.ends_with("-shm") {
            continue;
        }
        let content = match fs::symlink_metadata(&path)?.is_symlink() {
            true => Content::Link(fs::read_link(&path)?),
            false => Content::File(fs::read(&path)?),
        };
        found.push((name, content));
    }
    Ok(found)
}

fn write_all(dir: &Path, contents: &[(String, Content)]) -> io::Result<()> {
    for (name, content) in contents {
        match content {
            Content::File(bytes) => {
                let mut file = fs::File::create(dir.join(name))?;
                io::Write::write_all(&mut file, bytes)?;
                file.sync_all()?;
            }
            Content::Link(target) => std::os::unix::fs::symlink(target, dir.join(name))?,
        }
    }
    Ok(())
}

fn clear(dir: &Path) -> io::Result<()> {
    names(dir)?.iter().try_for_each(|name| fs::remove_file(dir.join(name)))
}

/// Returns the file names in `dir`, sorted because directory order is not deterministic.
fn names(dir: &Path) -> io::Result<Vec<String>> {
    let names =
        fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names: Vec<String> = names.collect::<io::Result<_>>()?;
    names.sort();
    Ok(names)
}
