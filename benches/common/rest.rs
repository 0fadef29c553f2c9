//! A minimal HTTP/1.1 client that submits jobs over its own connection.

use anyhow::{Context as _, ensure};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufStream},
    net::TcpStream,
};

#[derive(Debug)]
pub struct RestClient {
    stream: BufStream<TcpStream>,
    token: String,
}

impl RestClient {
    pub async fn connect(address: &str, token: &str) -> anyhow::Result<RestClient> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(RestClient { stream: BufStream::new(stream), token: token.to_owned() })
    }

    /// Submits a held job, with `key` as both name and idempotency key.
    pub async fn submit(&mut self, key: &str, padding: &str) -> anyhow::Result<()> {
        let job = serde_json::json!({
            "name": key,
            "hold": true,
            "execution": {"entrypoint": ["true"], "env": {"PADDING": padding}},
        });
        let (job, token) = (job.to_string(), &self.token);
        let length = job.len();
        let head = format!(
            "POST /v1/jobs HTTP/1.1\r\nHost: drigs\r\nAuthorization: Bearer {token}\r\nIdempotency-Key: {key}\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n"
        );
        self.stream.write_all((head + &job).as_bytes()).await?;
        self.stream.flush().await?;
        let mut status = String::new();
        self.stream.read_line(&mut status).await?;
        let mut length = 0;
        loop {
            let mut line = String::new();
            ensure!(self.stream.read_line(&mut line).await? > 0, "the connection ended");
            let Some((name, value)) = line.trim_end().split_once(": ") else { break };
            if name.eq_ignore_ascii_case("content-length") {
                length = value.parse().context("invalid Content-Length")?;
            }
        }
        let mut body = vec![0; length];
        self.stream.read_exact(&mut body).await?;
        let is_created = status.contains(" 201 ");
        ensure!(is_created, "{} {}", status.trim_end(), String::from_utf8_lossy(&body));
        Ok(())
    }
}
