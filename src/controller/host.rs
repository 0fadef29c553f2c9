//! What a managed controller reads from its machine's [files].

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use serde::{Deserialize, de::DeserializeOwned};
use tracing::{info, warn};

use drigs_client::api::machines::{KnownLineage, Management, files};
use drigs_core::model::contest::{self, Counts, Work};

#[derive(Debug, Default)]
pub struct Host {
    pub root: PathBuf,
    /// The hash of this controller's program.
    pub program: String,
    pub lineage: KnownLineage,
    /// The writes that the machine knew of when it rebuilt the cluster, if it has just done so.
    pub earlier: Counts,
    pub moved: BTreeMap<u64, String>,
    on_probation: AtomicBool,
}

#[derive(Default, Deserialize)]
struct Launch {
    program: String,
}

const INTERVAL: Duration = Duration::from_secs(1);

impl Host {
    /// Returns `None` unless a machine agent runs the controller with this data directory.
    pub fn find(data_dir: &Path) -> Option<Arc<Host>> {
        let management = fs::read_link(data_dir.join(Management::FILE)).ok()?;
        let root = management.parent()?.parent()?.to_owned();
        let Launch { program } = read(&root.join(files::CONTROLLER_LAUNCH));
        let lineage: KnownLineage = read(&root.join(files::LINEAGE));
        let Work { writes, mut earlier, .. } = match lineage.next {
            Some(_) => read(&root.join(files::LINEAGE).with_file_name(files::WORK)),
            None => Work::default(),
        };
        contest::merge(&mut earlier, &writes);
        Some(Arc::new(Host {
            on_probation: AtomicBool::new(!is_committed(&root, &program)),
            lineage,
            earlier,
            moved: read(&root.join(files::MOVED)),
            root,
            program,
        }))
    }

    /// Whether the machine may still return to its previous program. An agent of 0.4.0 commits no program, so this holds until the
    /// new agent has taken over.
    pub fn is_on_probation(&self) -> bool {
        self.on_probation.load(Ordering::Relaxed)
    }

    /// Notices the end of the probation.
    pub async fn watch(self: Arc<Self>) {
        while self.is_on_probation() {
            tokio::time::sleep(INTERVAL).await;
            let this = self.clone();
            let read =
                drigs_client::spawn_blocking(move || is_committed(&this.root, &this.program));
            if read.await.unwrap_or(false) {
                info!("the machine has committed this program");
                self.on_probation.store(false, Ordering::Relaxed);
            }
        }
    }
}

fn is_committed(root: &Path, program: &str) -> bool {
    fs::read_to_string(root.join(files::COMMITTED_PROGRAM)).is_ok_and(|it| it == program)
}

fn read<T: DeserializeOwned + Default>(path: &Path) -> T {
    let value = fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    value.unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            warn!(path = %path.display(), %error, "ignoring a file of the machine agent");
        }
        T::default()
    })
}
