//! Golden files for every command, because Raft log entries must stay readable by all later versions.

mod samples;
mod specs;

use std::{fs, path::PathBuf};

use self::samples::samples;
use super::{decode_batch, encode_commands, join_commands};
use crate::rpc::convert::Malformed;
use drigs_core::model::Timestamp;
use drigs_core::state::{Batch, Command};

#[test]
fn every_command_reads_back_from_its_golden_file() {
    for (name, command) in samples() {
        let bytes = encode_commands(std::slice::from_ref(&command));
        let golden = golden_file(name);
        if std::env::var_os("UPDATE_EXPECT").is_some() {
            fs::write(&golden, &bytes).unwrap();
        }
        let stored =
            fs::read(&golden).unwrap_or_else(|error| panic!("{}: {error}", golden.display()));
        let batch = decode_batch(&stored).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert_eq!(batch.commands, [command], "{name} no longer decodes to the same command");
        assert_eq!(bytes, stored, "{name} no longer encodes to the same bytes");
    }
}

#[test]
fn every_command_has_a_sample() {
    let named: Vec<&str> = samples().iter().map(|(_, command)| name_of(command)).collect();
    let files: Vec<&str> = samples().iter().map(|(name, _)| *name).collect();
    for (name, file) in named.iter().zip(&files) {
        assert!(file.starts_with(name), "{file} holds a {name}");
    }
    let mut kinds = named;
    kinds.sort_unstable();
    kinds.dedup();
    assert_eq!(kinds.len(), 58, "a new command needs a sample, and a golden file");
}

/// Also brings every field of a job spec into the recorded logs of `tests/releases`.
#[test]
fn every_sample_submission_is_accepted() {
    for (name, command) in samples().into_iter().filter(|it| name_of(&it.1) == "submit_job") {
        let mut world = drigs_core::state::testing::World::default();
        for line in ["queue night", "job a", "job b", "job c", "job d", "job e"] {
            world.run(line);
        }
        assert!(world.apply(command).is_ok(), "{name}");
        assert_eq!(world.run("cancel 6"), "job 6 finished: CANCELLED\n", "{name}");
    }
}

/// Also brings the stored form of every remote job field into the recorded logs of `tests/releases`.
#[test]
fn every_sample_submission_with_stored_files_is_accepted() {
    let mut world = drigs_core::state::testing::World::default();
    for line in [
        "level 9",
        "job source user ada artifacts array 0-2",
        "secret key k",
        "secret put ada HF_TOKEN k",
    ] {
        world.run(line);
    }
    for epoch in 0..6 {
        world.run(&format!("blob gc {epoch}"));
    }
    let (_, command) = samples().into_iter().find(|it| it.0 == "submit_stored_files").unwrap();
    world.apply(command).unwrap();
    assert_eq!(world.run("cancel 2"), "job 2 finished: CANCELLED\n");
}

#[test]
fn parts_of_several_proposers_are_one_batch() {
    let commands: Vec<Command> = samples().into_iter().map(|(_, command)| command).collect();
    let (first, second) = commands.split_at(3);
    let parts = [encode_commands(first), encode_commands(&[]), encode_commands(second)];
    let bytes = join_commands(Timestamp(17), parts.iter().map(|part| &part[..]));
    assert_eq!(decode_batch(&bytes).unwrap(), Batch { at: Timestamp(17), commands });
}

#[test]
fn unknown_commands_are_rejected() {
    // A command of the unknown kind 999, and a spec without a layout.
    let unknown = [0x12, 0x03, 0xBA, 0x3E, 0x00];
    assert!(matches!(decode_batch(&unknown), Err(Malformed::UnknownCommand)));
    let bare = [0x12, 0x04, 0x0A, 0x02, 0x0A, 0x00];
    let error = decode_batch(&bare).unwrap_err().to_string();
    assert_eq!(error, "field `command` is missing");
    assert!(matches!(decode_batch(&[0xFF]), Err(Malformed::Bytes(_))));
}

fn golden_file(name: &str) -> PathBuf {
    let dir = test_support::root().join("src/client/rpc/convert/golden");
    dir.join(format!("{name}.bin"))
}

fn name_of(command: &Command) -> &'static str {
    match command {
        Command::SubmitJob(_) => "submit_job",
        Command::SubmitJobWithFiles { .. } => "submit_stored_files",
        Command::SetRenewers { .. } => "set_renewers",
        Command::RecordSilence { .. } => "record_silence",
        Command::SetCapabilities { .. } => "set_capabilities",
        Command::ChangeBlobs(_) => "change_blobs",
        Command::ChangeSecrets(_) => "change_secrets",
        Command::ChangeNotifications(_) => "change_notifications",
        Command::CancelTasks { .. } => "cancel_tasks",
        Command::CancelInStates { .. } => "cancel_in_states",
        Command::HoldJob { .. } => "hold_job",
        Command::ReleaseJob { .. } => "release_job",
        Command::RequeueTasks { .. } => "requeue_tasks",
        Command::SetPriority { .. } => "set_priority",
        Command::UpdateJob { .. } => "update_job",
        Command::RequeueInStates { .. } => "requeue_in_states",
        Command::ChangeDatasets(_) => "change_datasets",
        Command::ChangeLab(_) => "change_lab",
        Command::SetReader { .. } => "set_reader",
        Command::RemoveUser { .. } => "remove_user",
        Command::EndDataWait { .. } => "end_data_wait",
        Command::AddDirectoryWorkers { .. } => "add_directory_workers",
        Command::SetAsleep { .. } => "set_asleep",
        Command::StopAsleep { .. } => "stop_asleep",
        Command::DeleteQueue { .. } => "delete_queue",
        Command::Keyed { .. } => "keyed",
        Command::SetTimeBack { .. } => "set_time_back",
        Command::Once { .. } => "once",
        Command::RegisterWorker(_) => "register_worker",
        Command::StartPart { .. } => "start_part",
        Command::EndPart { .. } => "end_part",
        Command::UpdateGpus { .. } => "update_gpus",
        Command::PlaceTask(_) => "place_task",
        Command::SilenceWorker { .. } => "silence_worker",
        Command::ReconnectWorker { .. } => "reconnect_worker",
        Command::ReleasePart { .. } => "release_part",
        Command::SetStage { .. } => "set_stage",
        Command::SetProgress { .. } => "set_progress",
        Command::RecordPackages { .. } => "record_packages",
        Command::RecordExpiry { .. } => "record_expiry",
        Command::RecordDeletion { .. } => "record_deletion",
        Command::DropRunLease { .. } => "drop_run_lease",
        Command::RecordWarning { .. } => "record_warning",
        Command::GiveUpAttempt { .. } => "give_up_attempt",
        Command::ReinstateAttempt { .. } => "reinstate_attempt",
        Command::RecallAttempt { .. } => "recall_attempt",
        Command::VacateWorker { .. } => "vacate_worker",
        Command::PreemptAttempt { .. } => "preempt_attempt",
        Command::ChangeRules(_) => "change_rules",
        Command::ChangeTokens(_) => "change_tokens",
        Command::RetireJobs { .. } => "retire_jobs",
        Command::DrainWorker { .. } => "drain_worker",
        Command::ResumeWorker { .. } => "resume_worker",
        Command::ForgetWorker { .. } => "forget_worker",
        Command::PutQueue { .. } => "put_queue",
        Command::BeginGeneration { .. } => "begin_generation",
        Command::SettleWorker { .. } => "settle_worker",
        Command::RaiseFeatureLevel { .. } => "raise_feature_level",
    }
}
