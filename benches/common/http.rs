//! An HTTP/1.1 client for JSON APIs.

use anyhow::ensure;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{Method, Request, header};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};

/// A client of one server. It keeps a connection open for each concurrent request, and clones share the connections.
#[derive(Clone, Debug)]
pub struct HttpClient {
    pool: Client<HttpConnector, Full<Bytes>>,
    address: String,
    token: Option<String>,
}

impl HttpClient {
    pub fn new(address: &str, token: Option<&str>) -> HttpClient {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        HttpClient {
            pool: Client::builder(TokioExecutor::new()).build(connector),
            address: address.to_owned(),
            token: token.map(str::to_owned),
        }
    }

    pub async fn get(&self, path: &str) -> anyhow::Result<Bytes> {
        self.send(Method::GET, path, Bytes::new()).await
    }

    /// Sends a request and returns the body of the response. Fails unless the status is 2xx.
    pub async fn send(&self, method: Method, path: &str, body: Bytes) -> anyhow::Result<Bytes> {
        let uri = format!("http://{}{path}", self.address);
        let mut request = Request::builder().method(method).uri(uri);
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let response = self.pool.request(request.body(Full::new(body))?).await?;
        let status = response.status();
        let body = response.into_body().collect().await?.to_bytes();
        ensure!(status.is_success(), "{path}: {status}: {}", String::from_utf8_lossy(&body));
        Ok(body)
    }
}
