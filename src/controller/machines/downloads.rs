//! Serves the machine's programs to machines without DRIGS, over plain HTTP on the gRPC port, which every join string names.
//!
//! A download needs no token, because it is not encrypted. The client checks a hash instead. The limits here keep downloads from
//! delaying the controller's other traffic.

use std::{
    fs::File,
    io::{self, Read as _},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderValue, Method, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use tokio::{
    io::AsyncReadExt as _,
    sync::{OnceCell, Semaphore, mpsc},
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_stream::wrappers::ReceiverStream;

use drigs_client::api::machines::{ProgramDownload, files};
use drigs_client::rpc::server::connection::Caller;

pub struct Downloads {
    machine_dir: PathBuf,
    /// The hash of this controller's program.
    program: String,
    description: OnceCell<ProgramDownload>,
    slots: Arc<Semaphore>,
    /// When any download may send its next chunk.
    next_chunk_at: Mutex<Instant>,
}

const MAX_DOWNLOADS: usize = 64;
const CHUNK_BYTES: usize = 256 << 10;
/// All downloads together get 32 MiB/s, about a quarter of a gigabit link.
const CHUNK_INTERVAL: Duration = Duration::from_nanos(1_000_000_000 / 128);
/// A client that takes no chunk for this long is disconnected.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

impl Downloads {
    pub fn new(machine_dir: PathBuf, program: String) -> Arc<Downloads> {
        Arc::new(Downloads {
            machine_dir,
            program,
            description: OnceCell::new(),
            slots: Arc::new(Semaphore::new(MAX_DOWNLOADS)),
            next_chunk_at: Mutex::new(Instant::now()),
        })
    }

    /// Describes this controller's program. Fails if its file is missing or has changed.
    pub async fn describe(&self) -> io::Result<ProgramDownload> {
        let (dir, program) = (self.machine_dir.clone(), self.program.clone());
        let read = move || describe(File::open(dir.join(files::program(&program)))?, &program);
        let read = || async { drigs_client::spawn_blocking(read).await? };
        self.description.get_or_try_init(read).await.cloned()
    }

    /// Answers an HTTP/1 request. The machine also keeps its previous program, so a line outlasts one upgrade.
    pub async fn respond(self: Arc<Self>, request: Request) -> Response {
        let program = requested_program(&request);
        let caller = request.extensions().get::<Caller>().cloned();
        let mut response = match program {
            Some(program) => self.start(&program, caller).await,
            None => (
                StatusCode::BAD_REQUEST,
                "this is the controller's gRPC port; the dashboard and the HTTP API have another\n",
            )
                .into_response(),
        };
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        response
    }

    async fn start(self: Arc<Self>, program: &str, caller: Option<Caller>) -> Response {
        let Ok(slot) = self.slots.clone().try_acquire_owned() else {
            let message = "too many downloads; try again in a minute\n";
            return (StatusCode::SERVICE_UNAVAILABLE, message).into_response();
        };
        let open = async {
            let file =
                tokio::fs::File::open(self.machine_dir.join(files::program(program))).await?;
            io::Result::Ok((file.metadata().await?.len(), file))
        };
        let Ok((size, file)) = open.await else {
            let message = "this controller does not have that program; ask for a new line\n";
            return (StatusCode::NOT_FOUND, message).into_response();
        };
        // An HTTP/1 client answers no pings.
        caller.iter().for_each(Caller::allow_slow_link);
        let (chunks, body) = mpsc::channel(1);
        drigs_client::spawn(async move {
            let is_sent = self.send(file, chunks).await.is_some();
            drop(slot);
            if is_sent {
                // The last chunks are still in buffers.
                sleep(STALL_TIMEOUT).await;
            }
            caller.iter().for_each(Caller::disconnect);
        });
        let body = Body::from_stream(ReceiverStream::new(body));
        ([(header::CONTENT_LENGTH, size)], body).into_response()
    }

    /// Returns `None` if the file cannot be read, or the client has left or stalled.
    async fn send(
        &self,
        mut file: tokio::fs::File,
        chunks: mpsc::Sender<io::Result<Vec<u8>>>,
    ) -> Option<()> {
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            if file.read_buf(&mut chunk).await.ok()? == 0 {
                return Some(());
            }
            sleep_until(self.take_turn()).await;
            timeout(STALL_TIMEOUT, chunks.send(Ok(chunk))).await.ok()?.ok()?;
        }
    }

    fn take_turn(&self) -> Instant {
        let mut next = self.next_chunk_at.lock();
        let turn = Instant::now().max(*next);
        *next = turn + CHUNK_INTERVAL;
        turn
    }
}

fn requested_program(request: &Request) -> Option<String> {
    let hash = request.uri().path().strip_prefix("/programs/")?;
    let hash = blake3::Hash::from_hex(hash).ok()?;
    (request.method() == Method::GET).then(|| hash.to_string())
}

fn describe(mut file: File, program: &str) -> io::Result<ProgramDownload> {
    let (mut sha256, mut blake3) = (Context::new(&SHA256), blake3::Hasher::new());
    let mut chunk = vec![0; CHUNK_BYTES];
    while let length @ 1.. = file.read(&mut chunk)? {
        sha256.update(&chunk[..length]);
        blake3.update(&chunk[..length]);
    }
    if blake3.finalize().to_hex().as_str() != program {
        return Err(io::Error::other("the file is damaged"));
    }
    Ok(ProgramDownload {
        path: format!("/programs/{program}"),
        sha256: data_encoding::HEXLOWER.encode(sha256.finish().as_ref()),
        size: blake3.count(),
        architecture: std::env::consts::ARCH.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use futures::future::join_all;

    use super::*;

    fn downloads_of(bytes: &[u8]) -> (tempfile::TempDir, Arc<Downloads>) {
        let (dir, program) = (tempfile::tempdir().unwrap(), blake3::hash(bytes).to_string());
        let path = dir.path().join(files::program(&program));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
        let downloads = Downloads::new(dir.path().to_owned(), program);
        (dir, downloads)
    }

    async fn get(downloads: &Arc<Downloads>) -> Response {
        let request = Request::get(format!("/programs/{}", downloads.program));
        downloads.clone().respond(request.body(Body::empty()).unwrap()).await
    }

    #[tokio::test]
    async fn a_damaged_program_gets_no_line() {
        let (dir, downloads) = downloads_of(b"abc");
        let path = dir.path().join(files::program(&downloads.program));
        fs::write(&path, b"abd").unwrap();
        assert_eq!(downloads.describe().await.unwrap_err().to_string(), "the file is damaged");
        fs::write(&path, b"abc").unwrap();
        let ProgramDownload { sha256, size, .. } = downloads.describe().await.unwrap();
        // FIPS 180-2, B.1.
        assert_eq!(sha256, "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
        assert_eq!(size, 3);
    }

    #[tokio::test(start_paused = true)]
    async fn downloads_share_one_rate() {
        let bytes = vec![7; 8 * CHUNK_BYTES];
        let ((_dir, downloads), started) = (downloads_of(&bytes), Instant::now());
        let read =
            async |_| axum::body::to_bytes(get(&downloads).await.into_body(), usize::MAX).await;
        for body in join_all((0..4).map(read)).await {
            assert!(body.unwrap() == bytes);
        }
        assert!(started.elapsed() >= 31 * CHUNK_INTERVAL);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_downloads_are_limited_and_then_ended() {
        let (_dir, downloads) = downloads_of(&vec![7; 4 * CHUNK_BYTES]);
        let stalled = join_all((0..MAX_DOWNLOADS).map(|_| get(&downloads))).await;
        assert!(stalled.iter().all(|it| it.status() == StatusCode::OK));
        assert_eq!(get(&downloads).await.status(), StatusCode::SERVICE_UNAVAILABLE);
        sleep(2 * STALL_TIMEOUT).await;
        assert_eq!(get(&downloads).await.status(), StatusCode::OK);
    }
}
