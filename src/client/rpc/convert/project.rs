//! Protobuf conversions for projects, datasets and results.

use super::wire::{Malformed, Wire, invalid};
use crate::api::{Consistency, SecretOwner};
use crate::rpc::proto;
use drigs_core::model::{
    CudaCode, CudaVersion, Dataset, DatasetChange, DatasetId, DatasetRef, DatasetSource,
    DatasetUse, Environment, GitHistory, GitState, GitTag, NewDataset, PackageList, Project,
    Results,
};

message!(Project <=> Project in "project." { environment, setup, datasets, min_cuda, git, left_out, added_files });
message!(Environment <=> Environment { file, python, extras, with, build_once, rebuild, rerun_of, resolve_at: resolve_at_ms });
message!(PackageList <=> PackageList { key, lines, is_fallback });
message!(GitState <=> GitState { commit, dirty, history });
message!(GitHistory <=> GitHistory { commits, time, abbrev, branch, modified, tags, submodules });
message!((GitState, String) <=> GitSubmodule { state, path });
message!(GitTag <=> GitTag { name, distance, annotated });
message!(CudaCode <=> CudaCode { package, cuda, binaries, ptx });
message!(CudaVersion <=> CudaVersion { major, minor });
message!(Results <=> Results { values, error });

convert!(DatasetRef, String, |reference| reference.to_string(), |text, field| {
    text.parse().or(invalid(field, "not [USER/]NAME[@VERSION]"))
});
message!(DatasetUse <=> DatasetUse { reference, dir, resolved });
message!(DatasetId <=> DatasetId { owner, name, version });
message!(Dataset <=> Dataset { id, source, shared, created_at: created_at_ms });
wrapper!(DatasetSource => DatasetSource.kind);
oneof!(DatasetSource <=> dataset_source::Kind { Stored { tree, path }, Command(command), Path(path) });
message!(NewDataset <=> NewDataset { name, source, shared, contents, key where super::checks::valid_name });
wrapper!(DatasetChange => DatasetChange.kind);
oneof!(DatasetChange <=> dataset_change::Kind {
    Create { owner, dataset, gc_epoch },
    Delete { owner, name, version },
    RecordContents { id, contents },
});

wrapper!(Vec<Dataset> => DatasetList.datasets);
message!((SecretOwner, Consistency) <=> ListDatasetsRequest { owner, stale });
message!((SecretOwner, NewDataset) <=> CreateDatasetRequest { owner, dataset });
message!((SecretOwner, String, Option<u32>) <=> DeleteDatasetRequest { owner, name, version });
