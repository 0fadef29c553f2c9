//! Reads the status of all GPUs once, without needing a running worker.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use futures::future::join_all;
use tokio::time::timeout;

use super::helper::{Answer, DriverError, Helper as _, Process, Reply, Request};
use super::owner::Identities;
use super::raw::Holder;
pub use super::reader::{Card, Part, Unavailable};
use crate::system::gpu::{delay::NOT_RESPONDING, fake, snapshot::Owner};

/// A process that uses VRAM and was not started by DRIGS.
#[derive(Clone, Debug)]
pub struct ForeignProcess {
    /// The UUID of the GPU that the process uses.
    pub gpu: String,
    pub holder: Holder,
}

/// For the driver's start, and again for the cards.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the status of each physical GPU, or why it cannot be read, in NVML's order.
pub async fn read_cards() -> Result<Vec<Result<Card, String>>, Unavailable> {
    Ok(Vec::from_iter(read(None).await?.into_iter().map(|it| Ok(it?.0))))
}

/// Returns the processes that use this machine's GPUs and were not started by DRIGS. `data_dir` is the worker's data directory.
/// GPUs that cannot be read are skipped.
pub async fn foreign_processes(data_dir: &Path) -> Vec<ForeignProcess> {
    let library = Some(fake::library_path(data_dir)).filter(|library| library.exists());
    let mut processes = Vec::new();
    for (card, identities) in read(library).await.into_iter().flatten().flatten() {
        let is_foreign =
            |it: &Holder| matches!(identities.get(&it.pid), Some((Owner::Stranger, _)));
        for part in card.parts {
            let foreign = part.holders.into_iter().flatten().filter(is_foreign);
            processes
                .extend(foreign.map(|holder| ForeignProcess { gpu: part.uuid.clone(), holder }));
        }
    }
    processes
}

async fn read(
    library: Option<PathBuf>,
) -> Result<Vec<Result<(Card, Identities), String>>, Unavailable> {
    // This helper keeps the driver started for the others.
    let mut first = Process::new(library.clone());
    let count = match ask(&mut first, Request::Survey).await {
        Ok(Reply::Survey(survey)) => survey.cards,
        Ok(Reply::Card(..) | Reply::Links(_)) => unreachable!("a reply matches its request"),
        Err(DriverError::Unavailable(unavailable)) => return Err(unavailable),
        Err(error) => return Err(Unavailable::Broken(error.message().to_owned())),
    };
    let card =
        async |index| match ask(&mut Process::new(library.clone()), Request::Card(index)).await {
            Ok(Reply::Card(card, identities)) => Ok((*card, identities)),
            Ok(Reply::Survey(_) | Reply::Links(_)) => unreachable!("a reply matches its request"),
            Err(error) => Err(error.message().to_owned()),
        };
    Ok(join_all((0..count).map(card)).await)
}

async fn ask(helper: &mut Process, request: Request) -> Answer {
    let answer = timeout(TIMEOUT, async {
        helper.start().await?;
        helper.call(request).await
    });
    let silent = |_| DriverError::NoAnswer(format!("{NOT_RESPONDING} within {TIMEOUT:?}"));
    answer.await.map_err(silent)?
}
