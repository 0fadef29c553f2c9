//! Clients that hold connections open: they send nothing, or one byte at a time of a request that never completes.

use std::{net::SocketAddr, time::Duration};

use futures::future::join_all;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinHandle,
    time::timeout,
};

use super::wire;

/// Number of connections per port that send nothing.
const MANY: usize = 1000;
const FEW: usize = 50;
const A_LETTER_EVERY: Duration = Duration::from_secs(1);
/// The server must close a connection after one minute without a response; this timeout adds a margin.
const PATIENCE: Duration = Duration::from_secs(90);

/// One task per connection. Each task ends when the server closes its connection.
#[derive(Debug)]
pub struct Crowd(Vec<JoinHandle<()>>);

impl Crowd {
    pub async fn gather(http: SocketAddr, grpc: SocketAddr) -> Crowd {
        let limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })
            .expect("the soft limit can be raised to the hard limit");
        let greeting = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        let half = "POST /v1/jobs HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n{";
        let kinds = [
            (http, "", MANY),
            (grpc, "", MANY),
            (http, "GET /v1/jobs HTTP/1.1\r\nX-Eve: ", FEW),
            (http, half, FEW),
            (grpc, "P", FEW),
            (grpc, greeting, FEW),
        ];
        let mut crowd = Vec::new();
        for (to, begins, count) in kinds {
            for _ in 0..count {
                let stream = wire::connect(to).await;
                crowd.push(tokio::spawn(dawdle(stream, begins)));
            }
        }
        Crowd(crowd)
    }

    /// # Panics
    /// If the server leaves a connection open.
    pub async fn leaves(self) {
        let all = timeout(PATIENCE, join_all(self.0));
        assert!(all.await.is_ok(), "the server left an idle connection open");
    }
}

/// Sends `prefix` and, unless that is empty, one byte per interval, until the server closes the connection.
async fn dawdle(mut stream: TcpStream, begins: &str) {
    let is_silent = begins.is_empty();
    let _ = stream.write_all(begins.as_bytes()).await;
    let mut heard = [0; 1024];
    loop {
        match timeout(A_LETTER_EVERY, stream.read(&mut heard)).await {
            Ok(Ok(0) | Err(_)) => return,
            Ok(Ok(_)) => {}
            Err(_) if is_silent => {}
            Err(_) => {
                if stream.write_all(b"a").await.is_err() {
                    return;
                }
            }
        }
    }
}
