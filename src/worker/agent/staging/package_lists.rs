//! Serves the [`package_socket`](crate::data::package_socket).

use std::{io, time::Duration};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{UnixListener, UnixStream},
    task::JoinSet,
};
use tracing::debug;

use super::client::Client;
use crate::data::package_socket::{Question, Reply};

/// Time after which a failed `accept`, as for lack of descriptors, is repeated.
const ACCEPT_RETRY: Duration = Duration::from_millis(200);

pub async fn serve(listener: UnixListener, client: Client) {
    let mut tasks = JoinSet::new();
    loop {
        match listener.accept().await {
            Ok((stream, _)) => _ = tasks.spawn(relay(stream, client.clone())),
            Err(_) => tokio::time::sleep(ACCEPT_RETRY).await,
        }
        while let Some(result) = tasks.try_join_next() {
            if let Ok(Err(error)) = result {
                debug!(%error, "cannot answer a request for a package list");
            }
        }
    }
}

async fn relay(mut stream: UnixStream, client: Client) -> io::Result<()> {
    let mut text = Vec::new();
    stream.read_to_end(&mut text).await?;
    let Question { attempt, key, proposal } = serde_json::from_slice(&text)?;
    let answer = Client { attempt, ..client }.packages(key, proposal).await;
    let reply: Reply = answer.map_err(|error| error.message);
    stream.write_all(&serde_json::to_vec(&reply)?).await
}
