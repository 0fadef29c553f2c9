//! Protobuf conversions for the messages in `blob.proto`, which upload and download job files.

use crate::api::blob::{
    Board, ChunkHold, Commit, Exchange, GangRoots, NodeRoot, Operation, PackageAnswer,
    PackageQuery, Peer, PeerRequest, Request, Response, Scope, StorageStatus,
};
use crate::rpc::{
    convert::wire::{Malformed, Wire},
    proto,
};
use drigs_core::model::UserName;

impl Wire<proto::blob_scope::User> for Option<UserName> {
    fn to_proto(&self) -> proto::blob_scope::User {
        proto::blob_scope::User { name: self.as_ref().map(UserName::to_string) }
    }

    fn from_proto(user: proto::blob_scope::User, _: &'static str) -> Result<Self, Malformed> {
        Ok(user.name.map(UserName::new))
    }
}

oneof!(Scope <=> blob_scope::Kind {
    User(user),
    Job(job),
    Attempt { worker, attempt },
    Dataset { worker, attempt, index },
    Output { worker, attempt },
});
wrapper!(Scope => BlobScope.kind);
message!(Commit <=> TreeCommit { worker, attempt, kind, root, sequence, complete });
message!(Exchange <=> NoteExchange { worker, attempt, note });
message!(Board <=> GangBoard { peers, snapshot, snapshot_sequence, artifacts_sequence, now: now_ms });
message!(Peer <=> GangPeer { note, has_ended, has_succeeded, checkpoint_part, artifacts_part, age: age_ms });
message!(NodeRoot <=> NodeRoot { node, root });
message!(GangRoots <=> GangRoots { worker, attempt, kind, roots, sequence, is_final: interim });
message!(PackageQuery <=> PackageQuery { worker, attempt, key, proposal });
message!(PackageAnswer <=> PackageAnswer { list, last, must_wait });

oneof!(Request <=> blob_request::Kind {
    Missing { scope, hashes },
    Put { scope, chunks },
    Get { scope, hash },
    Commit(commit),
    Downloads { worker, attempt },
    Status(),
    Collect { discard_uploads },
    Pause { id, paused },
    Exchange(exchange),
    CommitPart(commit),
    CommitGang(commit),
    Packages(query),
});
wrapper!(Request => BlobRequest.kind);

oneof!(Response <=> blob_response::Kind {
    Done(),
    Missing { hashes, put_bytes },
    Chunk(chunk),
    Downloads(downloads),
    Status { controllers },
    LogIndex(index),
    Board(board),
    Packages(answer),
});
wrapper!(Response => BlobResponse.kind);
message!(StorageStatus <=> StorageStatus {
    controller, location, used_bytes, available_bytes, chunks, missing_chunks, damaged_jobs, error,
});

enumeration!(ChunkHold { Upload, Commit, Release });
oneof!(Operation <=> blob_peer_request::Operation {
    Hold { owner, hashes, hold },
    NoRoom { attempt, cause },
    Put { owner, chunks, is_repair },
    Get { owner, hash },
    Commit(commit),
    Status(),
    Collect { discard_uploads },
    Pause { id, paused },
    ReadIndex(),
    AdvanceEpoch(),
    CheckLocation(),
    Exchange(exchange),
    CommitPart(commit),
    CommitGang(commit),
    Packages(query),
});
message!(PeerRequest <=> BlobPeerRequest { cluster_id, to, location, operation });
