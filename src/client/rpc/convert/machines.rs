//! Protobuf conversions for the messages about managed machines.

use uuid::Uuid;

use super::checks::{Checked, valid_name};
use super::wire::{Malformed, Wire, invalid};
use crate::api::machines::{
    KeyFiles, MachineJoin, MachineJoined, MachineOrders, MachineReport, MachineRole, MachineView,
    MachineWorker, ProgramChunk, UpgradeOrder, UpgradeResult,
};
use crate::rpc::proto;
use drigs_core::model::TokenHash;

wrapper!(Uuid => MachineId.machine);
wrapper!(TokenHash => JoinDigest.hash);
wrapper!(Vec<MachineView> => MachineList.machines);
enumeration!(MachineRole { Voter, Copy, Spare, Worker });
message!(MachineJoin <=> MachineJoin { machine, name where valid_name, token_hash, permit, cluster_id, now: now_ms });
message!(MachineJoined <=> MachineJoined { cluster_id, management });
message!(MachineReport <=> MachineReport {
    machine, name where valid_name, cluster_id where valid_name, address, controller, leaving, version where valid_name,
    architecture where valid_name, program where is_hash, accepts_upgrades, upgrade, backup_at: backup_at_ms,
    problems where short_texts::<Vec<String>>,
});
message!(MachineOrders <=> MachineOrders {
    cluster_id, is_leader, members, candidates, start_controller, retire_controller, take_backups, upgrade, view,
});
message!((String, u64) <=> ControllerAddress { address, id });
message!(MachineView <=> MachineView { report, online, role, controller_ready, worker, roles_settled });
message!(MachineWorker <=> MachineWorker { heard_ms_ago, running, fault });
message!(ProgramChunk <=> ProgramChunk { program where is_hash, offset, data });
message!(UpgradeOrder <=> UpgradeOrder { id, machine, program where is_hash, controller_only });
message!(UpgradeResult <=> UpgradeResult { id, error where short_texts::<Option<String>> });
message!(KeyFiles <=> KeyFiles { files });

/// A program's hash becomes a file name.
fn is_hash(text: String, field: &'static str) -> Checked<String> {
    blake3::Hash::from_hex(&text).map(|_| text).or(invalid(field, "not a BLAKE3 hash"))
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
