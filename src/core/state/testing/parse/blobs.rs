//! Parses the lines that change uploads.

use super::{Words, part};
use crate::model::{BlobChange, BlobCommit, BlobKind};
use crate::state::State;

/// Parses `gc EPOCH`, `expire JOB`, `delete JOB KIND|all`, or `[part|gang] KIND ATTEMPT NAME SIZE [and NAME SIZE]... [on WORKER]
/// [epoch N] [seq N] [gc EPOCH] [final]`. For output files: `attach ATTEMPT OWNER NAME SIZE [partial]`, `await|refuse JOB WORD`,
/// `no-room ATTEMPT WORD`, `early JOB ATTEMPT WORKER` or `provide JOB [from [snapshot] ATTEMPT] [output-of JOB]`.
pub(super) fn blob_change(words: &mut Words, state: &State) -> BlobChange {
    let (is_part, is_gang) = (words.take("part"), words.take("gang"));
    let kind = match words.next() {
        "gc" => return BlobChange::AdvanceGcEpoch { from: words.parse() },
        "expire" => return BlobChange::Expire { job: words.parse() },
        "attach" => {
            let key = crate::model::BlobKey::new(BlobKind::Output, words.parse(), 0);
            let (owner, tree) = (crate::model::UserName::new(words.next()), words.tree());
            let (complete, gc_epoch) = (!words.take("partial"), state.counters.gc_epoch);
            return BlobChange::Attach(crate::model::LateUpload {
                key,
                owner,
                tree,
                complete,
                array: false,
                gc_epoch,
            });
        }
        "await" => return BlobChange::Await { job: words.parse(), reason: words.parse() },
        "early" => {
            let (job, attempt) = (words.parse(), words.parse());
            return BlobChange::StartEarly { job, attempt, worker: words.worker(state) };
        }
        "refuse" => return BlobChange::Refuse { job: words.parse(), reason: words.parse() },
        "no-room" => return BlobChange::NoRoom { attempt: words.parse(), cause: words.parse() },
        "provide" => {
            let job = words.parse();
            let from = words.take("from").then(|| {
                let kind =
                    if words.take("snapshot") { BlobKind::Checkpoint } else { BlobKind::Output };
                crate::model::BlobKey::new(kind, words.parse(), 0)
            });
            let output_inputs = Vec::from_iter(words.take("output-of").then(|| words.parse()));
            let copies =
                Vec::from_iter(from.map(|from| crate::model::BlobCopy { from, task: 0, node: 0 }));
            return BlobChange::Provide { job, copies, warning: None, output_inputs };
        }
        "delete" => {
            return BlobChange::Delete {
                job: words.parse(),
                kind: BlobKind::from_name(words.next()),
            };
        }
        kind => BlobKind::from_name(kind).expect("a kind of blob"),
    };
    let (attempt, tree) = (words.parse(), words.tree());
    let others = std::iter::from_fn(|| words.take("and").then(|| words.tree()));
    let trees = (0..).zip([tree].into_iter().chain(others));
    let trees = trees.map(|(node, tree)| crate::model::NodeTree { node, tree }).collect();
    let (worker, epoch) = part(words, state, attempt);
    let sequence = if words.take("seq") { words.parse() } else { 0 };
    let gc_epoch = if words.take("gc") { words.parse() } else { state.counters.gc_epoch };
    let is_final = words.take("final");
    if is_gang {
        use crate::model::GangCommit;
        let commit =
            GangCommit { attempt, worker, epoch, kind, trees, sequence, gc_epoch, is_final };
        return BlobChange::CommitGang(commit);
    }
    let commit =
        BlobCommit { attempt, worker, epoch, kind, tree, sequence, complete: is_final, gc_epoch };
    if is_part { BlobChange::CommitPart(commit) } else { BlobChange::Commit(commit) }
}
