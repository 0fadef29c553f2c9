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
const BYTE_INTERVAL: Duration = Duration::from_secs(1);
/// The server must close a connection after one minute without a response; this timeout adds a margin.
const TIMEOUT: Duration = Duration::from_secs(90);

/// One task per connection. Each task ends when the server closes its connection.
#[derive(Debug)]
pub struct IdleConnections(Vec<JoinHandle<()>>);

impl IdleConnections {
    pub async fn open(http: SocketAddr, grpc: SocketAddr) -> IdleConnections {
        let limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })
            .expect("the soft limit can be raised to the hard limit");
        let preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        let half = "POST /v1/jobs HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n{";
        let kinds = [
            (http, "", MANY),
            (grpc, "", MANY),
            (http, "GET /v1/jobs HTTP/1.1\r\nX-Eve: ", FEW),
            (http, half, FEW),
            (grpc, "P", FEW),
            (grpc, preface, FEW),
        ];
        let mut tasks = Vec::new();
        for (to, prefix, count) in kinds {
            for _ in 0..count {
                let stream = wire::connect(to).await;
                tasks.push(tokio::spawn(trickle(stream, prefix)));
            }
        }
        IdleConnections(tasks)
    }

    /// # Panics
    /// If the server leaves a connection open.
    pub async fn wait_until_closed(self) {
        let all = timeout(TIMEOUT, join_all(self.0));
        assert!(all.await.is_ok(), "the server left an idle connection open");
    }
}

/// Sends `prefix` and, unless that is empty, one byte per interval, until the server closes the connection.
async fn trickle(mut stream: TcpStream, prefix: &str) {
    let is_silent = prefix.is_empty();
    let _ = stream.write_all(prefix.as_bytes()).await;
    let mut buffer = [0; 1024];
    loop {
        match timeout(BYTE_INTERVAL, stream.read(&mut buffer)).await {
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
