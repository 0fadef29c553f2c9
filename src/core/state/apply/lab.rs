//! Records a lab's machines, program, lineage and problems, and what a rebuild must not undo.

use crate::level::{REBUILDS_LEVEL, REQUESTS_LEVEL};
use crate::model::revocations::{Revocation, Revocations, fingerprint, holder};
use crate::model::{
    BlobChange, BlobKind, Collect as _, Hold, LabChange, NotificationEvent, NotifyChange, Problem,
    SecretChange, StateSet, TaskState, Timestamp, TokenChange, TokenName, UserName, contest,
};
use crate::state::{Command, Event, Outcome, State, Target};

impl Command {
    /// Returns the [users' writes](Self::is_user_write) that this command is or wraps.
    pub fn user_writes(&self) -> Vec<&Command> {
        match self {
            Command::Once { command, .. } => command.user_writes(),
            Command::Keyed { commands, .. } => {
                commands.iter().flat_map(Command::user_writes).collect()
            }
            _ => Vec::from_iter(self.is_user_write().then_some(self)),
        }
    }

    /// Whether a user would miss the command's effect: a request, or a job's stored result. What a cluster does by itself does not
    /// count, and neither does adding or forgetting machines, which is a part of any rebuild.
    pub fn is_user_write(&self) -> bool {
        match self {
            Command::HoldJob { by, .. } => by.as_str() != Hold::FOR_ROOM,
            Command::ChangeBlobs(BlobChange::Commit(it)) => it.kind != BlobKind::Log,
            Command::ChangeBlobs(BlobChange::CommitGang(_) | BlobChange::Attach(_)) => true,
            Command::SubmitJob(_)
            | Command::SubmitJobWithFiles { .. }
            | Command::CancelTasks { .. }
            | Command::CancelInStates { .. }
            | Command::ReleaseJob { .. }
            | Command::RequeueTasks { .. }
            | Command::RequeueInStates { .. }
            | Command::SetPriority { .. }
            | Command::UpdateJob { .. }
            | Command::DrainWorker { .. }
            | Command::ResumeWorker { .. }
            | Command::PutQueue { .. }
            | Command::DeleteQueue { .. }
            | Command::ChangeRules(_)
            | Command::ChangeDatasets(_)
            | Command::SetReader { .. }
            | Command::RemoveUser { .. }
            | Command::ChangeBlobs(BlobChange::Delete { .. })
            | Command::ChangeTokens(TokenChange::Create { .. } | TokenChange::Revoke { .. })
            | Command::ChangeSecrets(
                SecretChange::Put { .. }
                | SecretChange::Delete { .. }
                | SecretChange::SetKey { replaces: Some(_), .. },
            )
            | Command::ChangeNotifications(
                NotifyChange::Put { .. } | NotifyChange::Delete { .. },
            ) => true,
            _ => false,
        }
    }
}

impl State {
    /// Returns the users whose removal a rebuild has undone, and who still own something.
    pub fn returned_users(&self) -> impl Iterator<Item = &UserName> {
        self.counters.lab.returned_users.iter().filter(|&user| {
            self.secrets.keys().any(|it| it.user == *user)
                || self.datasets.iter().any(|(id, it)| id.owner == *user && it.dataset.is_some())
                || self.blobs.values().any(|it| it.owner == *user)
                || self.indexes.unfinished.contains_key(user)
        })
    }

    /// Whether a [user's write](Command::is_user_write) is one that running jobs cause without a person.
    pub fn is_automatic(&self, write: &Command) -> bool {
        match write {
            _ if self.counters.feature_level < REQUESTS_LEVEL => false,
            Command::ChangeBlobs(BlobChange::Commit(_) | BlobChange::CommitGang(_)) => true,
            Command::ReleaseJob { job } => {
                let hold = self.jobs.get(job).and_then(|it| it.hold.as_ref());
                hold.is_some_and(|it| it.by.as_str() == Hold::FOR_ROOM)
            }
            // A task that has not started hands its GPUs over.
            Command::RequeueInStates { target: Target::Task(_), states } => {
                *states == StateSet::from(vec![TaskState::Scheduled])
            }
            _ => false,
        }
    }

    pub(in crate::state) fn record_user_write(&mut self, is_automatic: bool) {
        if self.keeps_lab_records() {
            self.counters.lab.count_write((!is_automatic).then_some(self.counters.now));
        }
    }

    /// `Lineage::rebuilt_at` and `LabProgram::since` stay: they only order and identify, and the machines have copies.
    pub(in crate::state) fn set_lab_time_back(&mut self, to: Timestamp) {
        self.counters.lab.work.distrust_times();
        let late = self.machines.iter().filter(|(_, it)| it.backup_at > Some(to));
        for (machine, mut record) in Vec::from_iter(late.map(|(id, it)| (*id, it.clone()))) {
            record.backup_at = Some(to);
            self.machines.insert(machine, record);
        }
    }

    /// Begins the count of a rebuilt cluster's writes.
    pub(super) fn begin_lineage(&mut self) {
        let (now, is_counted, lab) = (self.now(), self.keeps_lab_records(), &mut self.counters.lab);
        let Some(parent) = lab.lineage.as_ref().filter(|_| is_counted) else { return };
        lab.work = match lab.work.writes.contains_key(&parent.cluster_id) {
            // The parent was rebuilt again before it had recorded its id.
            true => lab.work(&format!("{}+{}", parent.cluster_id, now.0)),
            false => lab.work(&parent.cluster_id),
        };
        (lab.writes, lab.automatic, lab.work.rebuilt_at) = (0, 0, Some(now));
        // The inherited writes were dated by another clock. On this one, they are only known to precede the rebuild.
        lab.work.date(now);
    }

    pub(super) fn revoke_token(&mut self, name: &TokenName) {
        let revoked = self.revocation(name);
        self.counters.lab.revocations.merge(Vec::from_iter(revoked));
        self.tokens.delete(name);
    }

    /// Removes a user, and records that with each token that the user has had.
    pub(super) fn remove_user_for_good(&mut self, user: UserName) -> Outcome {
        let own = self.tokens.iter().filter(|(_, it)| holder(it) == Some(&user));
        let revoked = own.filter_map(|(name, _)| self.revocation(name)).collect();
        let events = self.remove_user(user.clone())?;
        let (removal, lab) = (self.counters.removed_users.get(&user), &mut self.counters.lab);
        lab.revocations.merge(revoked);
        for entry in lab.revocations.list.iter_mut().filter(|it| it.user.as_ref() == Some(&user)) {
            entry.removal = entry.removal.or(removal.copied());
        }
        lab.returned_users.remove(&user);
        Ok(events)
    }

    pub(super) fn change_lab(&mut self, change: LabChange) -> Outcome {
        match change {
            LabChange::PutMachine { machine, record: Some(record) } => {
                self.machines.insert(machine, record)
            }
            LabChange::PutMachine { machine, record: None } => self.machines.delete(&machine),
            LabChange::SetProgram(program) => self.counters.lab.program = Some(program),
            LabChange::SetLineage(lineage) => self.counters.lab.lineage = Some(lineage),
            LabChange::SetProblems { problems } => self.set_problems(problems),
            LabChange::Supersede { earlier, replaces } => {
                contest::merge(&mut self.counters.lab.work.earlier, &earlier);
                contest::merge(&mut self.counters.lab.replaces, &replaces);
            }
            LabChange::DistrustTimes => self.counters.lab.work.distrust_times(),
            LabChange::Revoke(revocations) => return Ok(self.revoke_again(revocations)),
        }
        Ok(Vec::new())
    }

    fn keeps_lab_records(&self) -> bool {
        self.counters.feature_level >= REBUILDS_LEVEL && self.counters.lab.lineage.is_some()
    }

    fn revocation(&self, name: &TokenName) -> Option<Revocation> {
        let token = self.tokens.get(name).filter(|_| self.keeps_lab_records())?;
        // It must count as the newest, also after the time was set back.
        let newest = self.counters.lab.revocations.list.first();
        let at = self.now().max(Timestamp(newest.map_or(0, |it| it.at.0.saturating_add(1))));
        Some(Revocation {
            at,
            token: fingerprint(token),
            user: holder(token).cloned(),
            removal: None,
        })
    }

    fn revoke_again(&mut self, Revocations { list }: Revocations) -> Vec<Event> {
        let revoked = list.iter().map(|it| it.token).into_set();
        let unremoved = self.counters.lab.revocations.list.iter().filter(|it| it.removal.is_none());
        let known =
            self.tokens.values().map(fingerprint).chain(unremoved.map(|it| it.token)).into_set();
        let returned = self.tokens.iter().filter(|(_, it)| revoked.contains(&fingerprint(it)));
        for name in Vec::from_iter(returned.map(|(name, _)| name.clone())) {
            self.tokens.delete(&name);
        }
        let mut events = vec![Event::TokensChanged];
        let missed = list.iter().filter(|it| known.contains(&it.token));
        for (user, removal) in missed.filter_map(|it| it.user.clone().zip(it.removal)).into_map() {
            // Another token belongs to the next person with the name.
            if self.tokens.values().any(|it| holder(it) == Some(&user)) {
                continue;
            }
            // The removal was not meant for anything that this cluster has stored since.
            let is_unused = self.counters.lab.writes == 0;
            if is_unused && let Ok(more) = self.remove_user(user.clone()) {
                events.extend(more);
                // A worker that has applied the removal must not take it for a new one.
                self.counters.removed_users.insert(user, removal);
            } else {
                self.counters.lab.returned_users.insert(user);
            }
        }
        self.counters.lab.revocations.merge(list);
        events
    }

    fn set_problems(&mut self, problems: Vec<Problem>) {
        let before = std::mem::take(&mut self.counters.lab.alerted);
        for problem in problems {
            if self.counters.lab.alerted.insert(problem.key()) && !before.contains(&problem.key()) {
                self.alert(&NotificationEvent::Problem { problem });
            }
        }
    }
}
