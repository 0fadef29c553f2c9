//! Protobuf conversions for the messages about managed machines.

use uuid::Uuid;

use super::checks::{Checked, valid_name};
use super::wire::{Malformed, Wire, invalid};
use crate::api::machines::{
    ChoiceEffects, ClusterChoice, FreshIds, HttpPortOrder, KeyFiles, MachineHealth, MachineJoin,
    MachineJoined, MachineOrders, MachineReport, MachineRole, MachineView, MachineWorker,
    ProgramChunk, ProgramDownload, SetAside, SetAsideId, UpgradeOrder, UpgradeResult,
};
use crate::rpc::proto;
use drigs_core::model::{
    Contender, LabChange, LabProgram, Lineage, MachineRecord, Problem, Removal, TokenHash,
    contest::Work,
    revocations::{Revocation, Revocations},
};

wrapper!(Uuid => MachineId.machine);
wrapper!(TokenHash => JoinDigest.hash);
wrapper!(Vec<MachineView> => MachineList.machines);
enumeration!(MachineRole { Voter, Copy, Spare, Worker });
message!(MachineJoin <=> MachineJoin { machine, name where valid_name, token_hash, permit, cluster_id, now: now_ms });
message!(MachineJoined <=> MachineJoined { cluster_id, management });
message!(MachineReport <=> MachineReport {
    machine, name where valid_name, cluster_id where valid_name, address, controller, leaving, version where valid_name,
    architecture where valid_name, program where is_hash, accepts_upgrades, upgrade, backup_at: backup_at_ms,
    problems where short_texts::<Vec<String>>, health,
});
message!(MachineHealth <=> MachineHealth {
    feature_level, controller_program where is_hash, on_probation, room: room_bytes, unreachable, problems where short_problems,
    now: now_ms, is_damaged, contenders, revocations_digest, revocations,
    set_aside where short_list::<SetAside>, former_clusters where cluster_ids, http_port, wants_hosts,
});
message!(SetAside <=> SetAside {
    name where short_text, size: size_bytes, note where short_text, error where short_texts::<Option<String>>,
});
message!(SetAsideId <=> SetAsideId { machine, name where short_text });
message!(HttpPortOrder <=> HttpPortOrder { machine, port });
message!(MachineOrders <=> MachineOrders {
    cluster_id, is_leader, members, candidates, start_controller, retire_controller, take_backups, upgrade, view,
    contender, names, feature_level, fresh_ids, revocations, misses_candidates, delete_set_aside, http_port, hosts,
});
message!((String, String) <=> MachineAddress { address, name });
message!(FreshIds <=> FreshIds { job, attempt });
message!((String, u64) <=> ControllerAddress { address, id });
message!(MachineView <=> MachineView { report, online, role, controller_ready, worker, roles_settled });
message!(MachineWorker <=> MachineWorker { heard_ms_ago, running, fault });
message!(ProgramChunk <=> ProgramChunk { program where is_hash, offset, data });
message!(ProgramDownload <=> ProgramDownload { path, sha256 where is_sha256, size, architecture });
message!(UpgradeOrder <=> UpgradeOrder { id, machine, program where is_hash, controller_only });
message!(UpgradeResult <=> UpgradeResult { id, error where short_texts::<Option<String>> });
message!(KeyFiles <=> KeyFiles { files });
message!(Problem <=> Problem { kind, machine, cause, remedy, controller });
message!(LabProgram <=> LabProgram { hash, version, architecture, since: since_ms });
message!(MachineRecord <=> MachineRecord {
    name, address, version, architecture, program, upgraded_to: upgraded_to_ms, backup_at: backup_at_ms,
});
message!(Lineage <=> Lineage { cluster_id, rebuilt_at: rebuilt_at_ms, rebuilds, is_unconfirmed });
message!(Contender <=> Contender { lineage, is_working, has_leader, is_lone_copy, work, now: now_ms, replaces, yields_to });
message!((u64, String) <=> WriteCount { count, cluster_id });
message!(Work <=> LineageWork { writes, automatic, earlier, written_at: written_at_ms, is_dated, rebuilt_at: rebuilt_at_ms });
message!(Removal <=> revocation::Removal { at: at_ms, last_worker, retires_uid });
message!(Revocation <=> Revocation { at: at_ms, token, user, removal });
message!(Revocations <=> Revocations { list });
message!(ClusterChoice <=> ClusterChoice { cluster_id where valid_name, losers });
message!(ChoiceEffects <=> ChoiceEffects { losses });
wrapper!(LabChange => LabChange.kind);
oneof!(LabChange <=> lab_change::Kind {
    PutMachine { machine, record }, SetProgram(program), SetLineage(lineage), SetProblems { problems },
    Supersede { earlier, replaces }, DistrustTimes(), Revoke(revocations),
});

/// A program's hash becomes a file name.
fn is_hash(text: String, field: &'static str) -> Checked<String> {
    blake3::Hash::from_hex(&text).map(|_| text).or(invalid(field, "not a BLAKE3 hash"))
}

fn is_sha256(text: String, field: &'static str) -> Checked<String> {
    is_hash(text, field).or(invalid(field, "not a SHA-256 hash"))
}

fn short_list<T>(list: Vec<T>, field: &'static str) -> Checked<Vec<T>> {
    if list.len() <= MachineReport::MAX_LISTED { Ok(list) } else { invalid(field, "too long") }
}

fn cluster_ids(ids: Vec<String>, field: &'static str) -> Checked<Vec<String>> {
    short_list(ids, field)?.into_iter().map(|id| valid_name(id, field)).collect()
}

fn short_text(text: String, field: &'static str) -> Checked<String> {
    short_texts::<[String; 1]>([text], field).map(|[text]| text)
}

fn short_problems(problems: Vec<Problem>, field: &'static str) -> Checked<Vec<Problem>> {
    problems.iter().try_for_each(|it| valid_name(it.kind.clone(), field).map(drop))?;
    short_texts(Vec::from_iter(problems.iter().map(|it| it.cause.clone())), field)?;
    short_texts(Vec::from_iter(problems.iter().map(|it| it.remedy.clone())), field)
        .map(|_| problems)
}

fn short_texts<T>(texts: T, field: &'static str) -> Checked<T>
where
    for<'a> &'a T: IntoIterator<Item = &'a String>,
{
    let fits = (&texts).into_iter().enumerate().all(|(index, text)| {
        index < MachineReport::MAX_PROBLEMS && text.chars().count() <= MachineReport::MAX_TEXT
    });
    if fits { Ok(texts) } else { invalid(field, "too long") }
}
