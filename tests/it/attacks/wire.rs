//! Raw HTTP requests, and gRPC calls with arbitrary headers.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        OnceLock,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::{Buf as _, BufMut as _};
use futures::{StreamExt as _, stream};
use prost_reflect::{DescriptorPool, DynamicMessage, prost::Message as _};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
    time::timeout,
};
use tonic::{
    Code, Request, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    transport::Endpoint,
};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Everything received on one connection until it closed.
#[derive(Debug)]
pub struct Reply {
    pub text: String,
    /// The status code of each response.
    pub statuses: Vec<u16>,
}

/// One gRPC call: `Service/Method`, the encoded message and the headers.
#[derive(Clone, Debug)]
pub struct Call {
    pub method: String,
    pub message: Vec<u8>,
    pub headers: Vec<(&'static str, String)>,
}

/// Returns a new loopback source address, because failed authentication is rate limited per address.
pub fn unique_address() -> IpAddr {
    static LAST: AtomicU32 = AtomicU32::new(0);
    let number = LAST.fetch_add(1, Ordering::Relaxed) + 1;
    IpAddr::V4(Ipv4Addr::from(u32::from(Ipv4Addr::new(127, 1, 0, 0)) + number))
}

pub async fn connect(to: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind((unique_address(), 0).into()).expect("all of 127.0.0.0/8 is this machine");
    socket.connect(to).await.expect("the controller listens")
}

/// Sends `request` and reads until the connection closes.
pub async fn send_raw(to: SocketAddr, request: &[u8]) -> Reply {
    let mut stream = connect(to).await;
    let (mut reader, mut writer) = stream.split();
    let mut received = Vec::new();
    // Errors are ignored: a reset connection is a valid rejection.
    let both = async { tokio::join!(writer.write_all(request), reader.read_to_end(&mut received)) };
    let _ = timeout(TIMEOUT, both).await;
    let text = String::from_utf8_lossy(&received).into_owned();
    let answers = text.split("HTTP/1.1 ").skip(1);
    let statuses = answers.filter_map(|answer| answer.get(..3)?.parse().ok()).collect();
    Reply { text, statuses }
}

/// Returns the protobuf descriptors that `build.rs` wrote.
pub fn descriptors() -> DescriptorPool {
    static POOL: OnceLock<DescriptorPool> = OnceLock::new();
    POOL.get_or_init(|| {
        DescriptorPool::decode(drigs_client::rpc::DESCRIPTORS).expect("valid descriptors")
    })
    .clone()
}

impl Call {
    pub fn new(method: &str, json: &str) -> Call {
        let pool = descriptors();
        let (service, name) = method.split_once('/').expect("Service/Method");
        let service = pool.get_service_by_name(&format!("drigs.v1.{service}"));
        let service = service.unwrap_or_else(|| panic!("{method}: no such service"));
        let input = service.methods().find(|it| it.name() == name);
        let input = input.unwrap_or_else(|| panic!("{method}: no such call")).input();
        let mut json = serde_json::Deserializer::from_str(json);
        let message = DynamicMessage::deserialize(input, &mut json);
        let message = message.unwrap_or_else(|error| panic!("{method}: {error}")).encode_to_vec();
        // Without this header, a write would be refused as that of an old client before its caller's rights are checked.
        let headers = vec![("drigs-needs", format!("{} attack", drigs_core::level::FLOOR))];
        Call { method: method.to_owned(), message, headers }
    }

    pub fn with(mut self, name: &'static str, value: impl ToString) -> Call {
        self.headers.push((name, value.to_string()));
        self
    }

    pub fn with_token(self, token: Option<&str>) -> Call {
        match token {
            Some(token) => self.with("authorization", format!("Bearer {token}")),
            None => self,
        }
    }

    /// Sends the call and returns its status.
    pub async fn send(self, to: &str) -> Status {
        self.receive(to, 1).await.0
    }

    /// Sends the call, and returns its status and up to `limit` messages.
    pub async fn receive(self, to: &str, limit: usize) -> (Status, Vec<Vec<u8>>) {
        let mut messages = Vec::new();
        let endpoint = Endpoint::from_shared(format!("http://{to}")).expect("an address");
        let endpoint = endpoint.local_address(Some(unique_address())).connect_timeout(TIMEOUT);
        let response = async {
            let channel = match endpoint.connect().await {
                Ok(channel) => channel,
                Err(error) => return Status::unavailable(format!("{error:?}")),
            };
            let mut caller = Grpc::new(channel);
            if let Err(error) = caller.ready().await {
                return Status::unavailable(format!("{error:?}"));
            }
            let mut request = Request::new(stream::iter([self.message]));
            for (name, value) in self.headers {
                let value = value.parse().expect("a valid header value");
                request.metadata_mut().insert(name, value);
            }
            let path = format!("/drigs.v1.{}", self.method).parse().expect("a path");
            let mut answer = match caller.streaming(request, path, Raw).await {
                Ok(answer) => answer.into_inner().take(limit),
                Err(status) => return status,
            };
            while let Some(message) = answer.next().await {
                match message {
                    Ok(message) => messages.push(message),
                    Err(status) => return status,
                }
            }
            Status::ok("the call succeeded")
        };
        let timed_out = || Status::new(Code::DeadlineExceeded, "the call timed out");
        let status = timeout(TIMEOUT, response).await.unwrap_or_else(|_| timed_out());
        (status, messages)
    }
}

/// A codec that passes messages through as bytes.
#[derive(Clone, Copy, Debug)]
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        let mut message = vec![0; from.remaining()];
        from.copy_to_slice(&mut message);
        Ok(Some(message))
    }
}
