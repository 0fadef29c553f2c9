//! Names the programs that use GPUs outside DRIGS. Their arguments can hold secrets, and are never read.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt as _,
    sync::{Arc, OnceLock},
};

use nix::unistd::User;

use super::raw::Holder;
use crate::system::gpu::snapshot::{Owner, Reading};
use crate::system::{clock, process::Process, sys};
use drigs_core::model::{ForeignProgram, GpuUuid, Timestamp};

#[derive(Debug, Default)]
pub struct ForeignPrograms {
    /// Since when each process of the last reading uses the GPU.
    since: BTreeMap<GpuUuid, BTreeMap<Process, Timestamp>>,
    accounts: BTreeMap<u32, Arc<OnceLock<String>>>,
}

impl ForeignPrograms {
    /// Returns the largest programs, without a desktop session. `holders` are the processes of `reading`, in the same order.
    pub fn list(&mut self, holders: &[Holder], reading: &Reading) -> Vec<ForeignProgram> {
        let all = holders.iter().zip(&reading.users);
        let foreign = all.filter(|(_, user)| user.owner == Owner::Stranger).map(|(it, _)| it);
        let graphics = foreign.clone().filter(|it| it.graphics).filter_map(|it| it.memory);
        let is_desktop = graphics.sum::<u64>() <= reading.desktop.0;
        let (before, mut seen) = (self.since.remove(&reading.gpu), BTreeMap::new());
        let mut programs = BTreeMap::new();
        for holder in foreign.filter(|it| !(it.graphics && is_desktop)) {
            let Some(process) = Process::with_pid(holder.pid.cast_signed()) else { continue };
            let Some(key) = uid_and_name(process) else { continue };
            let since = match &before {
                Some(known) => known.get(&process).copied().unwrap_or_else(clock::wall_clock),
                None => started_at(process),
            };
            seen.insert(process, since);
            let (memory, first) = programs.entry(key).or_insert((0, since));
            (*memory, *first) = (*memory + holder.memory.unwrap_or(0), since.min(*first));
        }
        self.since.insert(reading.gpu.clone(), seen);
        let mut programs = Vec::from_iter(programs);
        programs.sort_by_key(|(_, (memory, _))| Reverse(*memory));
        programs.truncate(ForeignProgram::MAX_LISTED);
        Vec::from_iter(programs.into_iter().map(|((uid, program), (_, since))| {
            ForeignProgram { account: self.account(uid), program, since }.printable()
        }))
    }

    /// Returns the number until the name is known, because a directory service can hang.
    fn account(&mut self, uid: u32) -> String {
        let name = self.accounts.entry(uid).or_default();
        if name.get().is_none() && Arc::strong_count(name) == 1 {
            let name = name.clone();
            let look_up = move || Some(name.set(User::from_uid(uid.into()).ok()??.name));
            drigs_client::spawn_blocking(look_up);
        }
        name.get().cloned().unwrap_or_else(|| format!("uid {uid}"))
    }
}

fn uid_and_name(process: Process) -> Option<(u32, String)> {
    let dir = process.proc_dir();
    let mut name = String::from_utf8_lossy(&fs::read(dir.join("comm")).ok()?).into_owned();
    // PyTorch renames the process to `pt_main_thread`.
    if let (true, Ok(file)) = (name.ends_with("_thread\n"), fs::read_link(dir.join("exe"))) {
        name = file.file_name()?.to_string_lossy().into_owned();
    }
    // A program that sets its title may put arguments there.
    let name = name.split_whitespace().next().unwrap_or("?");
    Some((fs::metadata(dir).ok()?.uid(), name.to_owned()))
}

fn started_at(process: Process) -> Timestamp {
    let after_boot = process.start * 1000 / sys::ticks_per_second();
    Timestamp(after_boot.saturating_add_signed(clock::booted_at()))
}
