//! Protobuf conversions for references to stored job files, encrypted secrets, cluster settings, and the job fields that use them.

use super::wire::{Malformed, Wire, invalid};
use crate::rpc::proto;
use drigs_core::model::{
    BlobChange, BlobCommit, BlobCopy, BlobHash, BlobKey, BlobKind, BlobRef, Bytes, Capabilities,
    Downloads, GangCommit, GpuRules, Input, InputTree, LateUpload, NodeTree, Remote, Resume,
    ResumeOutput, SecretChange, SecretId, Service, Setting, Settings, TreeRef, UserName,
    is_default,
};

message!(Remote <=> Remote in "remote." {
    files, artifacts, inputs, checkpoint_sync, secrets, ports, service, interactive,
    optional_artifacts, resume, discard_output, resumable, resume_output, file_times, results,
    no_device_filter, results_patterns,
});
message!(ResumeOutput <=> ResumeOutput { attempt, prefers_upload, from_snapshot });
message!(Resume <=> Resume { job, task });
message!(Input <=> Input { job, task, path, dest });
message!(Service <=> JobService {
    name, ready_path, shared, open_port, keep_prefix, model, requests_per_task,
    sleep_after: sleep_after_ms,
    wake_timeout: wake_timeout_ms,
});
convert!(Capabilities, u32, |set| set.0, |bits, _| Ok(Capabilities(bits)));

convert!(BlobHash, bytes::Bytes, |hash| bytes::Bytes::copy_from_slice(&hash.0), |bytes, field| {
    BlobHash::try_from(&bytes[..]).or(invalid(field, "not 32 bytes"))
});
message!(TreeRef <=> TreeRef in "tree." { root, size: size_bytes });
enumeration!(BlobKind { Files, Artifacts, Checkpoint, Log, Output });
message!(BlobKey <=> BlobKey in "key." { job, kind, task, attempt, node });
message!(BlobRef <=> BlobRef in "blob." { owner, tree, sequence, complete, array, worker, at: at_ms });
message!(Downloads <=> Downloads {
    inputs, checkpoints, outputs, original_files, has_copied_checkpoints, has_earlier_output, local_output,
});
message!(InputTree <=> InputTree in "input." { job, tree, path, directory });
message!(BlobCommit <=> blob_change::Commit in "commit." {
    attempt, worker, epoch, kind, tree, sequence, complete, gc_epoch,
});
message!(GangCommit <=> blob_change::CommitGang in "commit." {
    attempt, worker, epoch, kind, trees, sequence, gc_epoch,
    is_final: interim,
});
// Older workers and log entries have no mark, and all their commits count as final.
impl Wire<Option<proto::Interim>> for bool {
    fn to_proto(&self) -> Option<proto::Interim> {
        (!self).then_some(proto::Interim {})
    }

    fn from_proto(mark: Option<proto::Interim>, _: &'static str) -> Result<Self, Malformed> {
        Ok(mark.is_none())
    }
}
message!(NodeTree <=> blob_change::NodeTree { node, tree });
message!(LateUpload <=> blob_change::Attach { key, owner, tree, complete, array, gc_epoch });
message!(BlobCopy <=> blob_change::BlobCopy { from, task, node });
wrapper!(BlobChange => BlobChange.kind);
oneof!(BlobChange <=> blob_change::Kind {
    Commit(commit),
    Delete { job, kind },
    Expire { job },
    AdvanceGcEpoch { from },
    CommitPart(commit),
    CommitGang(commit),
    Attach(upload),
    Await { job, reason },
    Provide { job, copies, warning, output_inputs },
    NoRoom { attempt, cause },
    Refuse { job, reason },
    StartEarly { job, attempt, worker },
});

message!(SecretId <=> secret_change::Id { user, name });
wrapper!(SecretChange => SecretChange.kind);
oneof!(SecretChange <=> secret_change::Kind {
    SetKey { id, replaces },
    Put { id, key_id, ciphertext },
    Delete { id },
});

wrapper!(Setting => Setting.kind);
oneof!(Setting <=> setting::Kind {
    StorageQuota { user, quota },
    Retention(period),
    MaxFilesSize(size),
    PrivateJobs(enabled),
    Failover { timeout: timeout_ms },
    Protection(enabled),
    ReleaseModel(name),
    WithholdGpu { gpu, reason },
    CudaCheck(enabled),
});
convert!(
    GpuRules,
    Option<proto::GpuRules>,
    |rules| (!is_default(rules)).then(|| proto::GpuRules {
        withheld: rules.withheld.clone(),
        skips_cuda_check: rules.skips_cuda_check,
    }),
    |rules, _| {
        let proto::GpuRules { withheld, skips_cuda_check } = rules.unwrap_or_default();
        Ok(GpuRules { withheld, skips_cuda_check })
    }
);
message!((Bytes, UserName) <=> UserStorageQuota { quota_bytes, user });
// An absent message means the default settings, because older controllers send none.
convert!(
    Settings,
    Option<proto::Settings>,
    |settings| (!is_default(settings)).then(|| proto::Settings {
        storage_quota_bytes: settings.storage_quota.to_proto(),
        user_storage_quotas: settings.user_storage_quotas.to_proto(),
        retention_ms: settings.retention.0,
        max_files_bytes: settings.max_files_size.0,
        private_jobs: settings.private_jobs,
        protection: settings.protection,
        failover_ms: settings.failover.to_proto(),
        gpus: settings.gpus.to_proto(),
    }),
    |settings, field| {
        let Some(settings) = settings else { return Ok(Settings::default()) };
        Ok(Settings {
            storage_quota: settings.storage_quota_bytes.map(Bytes),
            user_storage_quotas: Wire::from_proto(settings.user_storage_quotas, field)?,
            retention: Wire::from_proto(settings.retention_ms, field)?,
            max_files_size: Bytes(settings.max_files_bytes),
            private_jobs: settings.private_jobs,
            protection: settings.protection,
            failover: Wire::from_proto(settings.failover_ms, field)?,
            gpus: Wire::from_proto(settings.gpus, field)?,
        })
    }
);
