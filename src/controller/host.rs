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

use parking_lot::Mutex;
use serde::{Deserialize, de::DeserializeOwned};
use tokio::time::Instant;
use tracing::{info, warn};

use drigs_client::api::machines::{ASK_TIMEOUT, KnownLineage, Management, files};
use drigs_core::model::contest::{self, Counts, Work};
use drigs_core::model::{Problem, ProblemKind};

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
    /// Until when [`files::ASKING`] counts, because the agent may never delete it.
    asks_until: Option<Instant>,
    /// Until when this cluster is about to give way to one that an admin has chosen.
    pub yields_until: Mutex<Option<Instant>>,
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
            asks_until: root.join(files::ASKING).exists().then(|| Instant::now() + 2 * ASK_TIMEOUT),
            yields_until: Mutex::default(),
            lineage,
            earlier,
            moved: read(&root.join(files::MOVED)),
            root,
            program,
        }))
    }

    /// Whether the machine may still return to its previous program.
    pub fn is_on_probation(&self) -> bool {
        self.on_probation.load(Ordering::Relaxed)
    }

    /// Says why the controller refuses users' writes, which would now be likely to be set aside.
    pub fn write_obstacle(&self) -> Option<Problem> {
        let now = Some(Instant::now());
        let (cause, remedy) = if now < *self.yields_until.lock() {
            ("an admin has chosen another cluster of this lab", String::from("wait a minute"))
        } else if now < self.asks_until && self.root.join(files::ASKING).exists() {
            let cause = "the leader's machine has just started, and asks the others whether the lab was rebuilt";
            (cause, format!("wait about {ASK_TIMEOUT:?}"))
        } else {
            return None;
        };
        Some(Problem::new(
            ProblemKind::Lineage,
            format!("writes are refused, because {cause}"),
            remedy,
        ))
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
