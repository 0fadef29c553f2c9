//! A three-member etcd cluster with default timeouts, and a minimal gRPC client for it.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::Context as _;
use tempfile::TempDir;
use test_lab::member::{Member, Memory};
use test_support::{ports, wait::try_wait_until_async};
use tonic::{
    Request, Status,
    client::Grpc,
    codegen::http::uri::PathAndQuery,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

use super::namespace::Namespace;

const MEMBERS: u64 = 3;
const START_DEADLINE: Duration = Duration::from_secs(30);
const STATUS_DEADLINE: Duration = Duration::from_millis(500);
/// A member counts as caught up if it lags by at most this many entries.
const MAX_LAG: u64 = 100;

/// The messages of etcd's `rpc.proto` that the benchmarks use.
mod wire {
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct PutRequest {
        #[prost(bytes = "bytes", tag = "1")]
        pub key: bytes::Bytes,
        #[prost(bytes = "bytes", tag = "2")]
        pub value: bytes::Bytes,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct PutResponse {
        #[prost(message, optional, tag = "1")]
        pub header: Option<ResponseHeader>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct ResponseHeader {
        #[prost(uint64, tag = "2")]
        pub member_id: u64,
        #[prost(int64, tag = "3")]
        pub revision: i64,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct StatusRequest {}

    #[derive(Clone, PartialEq, prost::Message)]
    pub struct StatusResponse {
        #[prost(message, optional, tag = "1")]
        pub header: Option<ResponseHeader>,
        #[prost(uint64, tag = "4")]
        pub leader: u64,
        #[prost(uint64, tag = "7")]
        pub applied: u64,
    }
}

#[derive(Debug)]
pub struct Etcd {
    members: BTreeMap<u64, Node>,
    /// The data directory, deleted after the processes have exited.
    _dir: TempDir,
}

#[derive(Debug)]
struct Node {
    member: Member,
    url: String,
}

impl Etcd {
    pub async fn start(root: &Path, _: Namespace) -> anyhow::Result<Etcd> {
        let dir = tempfile::Builder::new()
            .prefix("etcd-")
            .tempdir_in(root)
            .with_context(|| format!("cannot create a directory in {}", root.display()))?;
        let addresses: Vec<_> = (0..2 * MEMBERS).map(|_| ports::reserve()).collect();
        let urls: Vec<String> = addresses.iter().map(|it| format!("http://{it}")).collect();
        let cluster: Vec<String> =
            (1..=MEMBERS).map(|id| format!("m{id}={}", urls[2 * id as usize - 1])).collect();
        let mut etcd = Etcd { members: BTreeMap::new(), _dir: dir };
        for id in 1..=MEMBERS {
            let (url, peer) = (&urls[2 * id as usize - 2], &urls[2 * id as usize - 1]);
            let argv = argv(id, url, peer, &cluster.join(","), etcd._dir.path());
            let log = etcd._dir.path().join(format!("m{id}.log"));
            let node = Node { member: Member::start(&argv, log)?, url: url.clone() };
            etcd.members.insert(id, node);
        }
        for id in 1..=MEMBERS {
            etcd.wait_until_caught_up(id).await?;
        }
        Ok(etcd)
    }

    /// Returns a client with its own connections, which starts with member `first`.
    pub fn client(&self, first: u64, timeout: Duration) -> anyhow::Result<EtcdClient> {
        let rest = self.members.iter().filter(|(id, _)| **id != first);
        let all = self.members.get_key_value(&first).into_iter().chain(rest);
        let channels = all
            .map(|(_, node)| {
                Ok(Endpoint::from_shared(node.url.clone())?.tcp_nodelay(true).connect_lazy())
            })
            .collect::<anyhow::Result<Vec<Channel>>>()?;
        Ok(EtcdClient { channels: Arc::new(channels), at: Arc::default(), timeout })
    }

    pub fn ids(&self) -> Vec<u64> {
        self.members.keys().copied().collect()
    }

    pub fn member(&mut self, id: u64) -> anyhow::Result<&mut Member> {
        let node = self.members.get_mut(&id);
        Ok(&mut node.with_context(|| format!("unknown etcd member {id}"))?.member)
    }

    pub async fn leader(&self) -> anyhow::Result<u64> {
        let mut leader = None;
        try_wait_until_async("etcd has a leader", START_DEADLINE, async || {
            for id in self.ids() {
                if let Ok(status) = self.status(id).await
                    && status.header.is_some_and(|header| header.member_id == status.leader)
                {
                    leader = Some(id);
                }
            }
            leader.is_some()
        })
        .await?;
        leader.context("etcd has no leader")
    }

    pub async fn wait_until_caught_up(&self, id: u64) -> anyhow::Result<()> {
        let what = format!("etcd member {id} catches up");
        try_wait_until_async(&what, START_DEADLINE, async || {
            let Ok(status) = self.status(id).await else { return false };
            let mut highest = 0;
            for other in self.ids() {
                if let Ok(other_status) = self.status(other).await {
                    highest = highest.max(other_status.applied);
                }
            }
            status.leader != 0 && status.applied + MAX_LAG >= highest
        })
        .await
    }

    pub fn memory(&self) -> anyhow::Result<Vec<Memory>> {
        self.members.values().map(|node| node.member.memory()).collect()
    }

    async fn status(&self, id: u64) -> anyhow::Result<wire::StatusResponse> {
        let client = self.client(id, STATUS_DEADLINE)?;
        Ok(client.unary("/etcdserverpb.Maintenance/Status", wire::StatusRequest {}).await?)
    }
}

fn argv(id: u64, url: &str, peer: &str, cluster: &str, dir: &Path) -> Vec<OsString> {
    let flags = [
        ("--name", format!("m{id}")),
        ("--data-dir", dir.join(format!("m{id}")).display().to_string()),
        ("--listen-client-urls", url.to_owned()),
        ("--advertise-client-urls", url.to_owned()),
        ("--listen-peer-urls", peer.to_owned()),
        ("--initial-advertise-peer-urls", peer.to_owned()),
        ("--initial-cluster", cluster.to_owned()),
        ("--initial-cluster-token", format!("bench-{}", std::process::id())),
        ("--initial-cluster-state", String::from("new")),
        ("--logger", String::from("zap")),
        ("--log-level", String::from("warn")),
        // The benchmark soon fills the default quota of 2 GiB, after which etcd rejects puts.
        ("--quota-backend-bytes", String::from("8589934592")),
    ];
    let flags = flags.into_iter().flat_map(|(flag, value)| [flag.into(), value.into()]);
    [OsString::from("etcd")].into_iter().chain(flags).collect()
}

/// An etcd client. Clones share their connections.
#[derive(Clone, Debug)]
pub struct EtcdClient {
    channels: Arc<Vec<Channel>>,
    at: Arc<AtomicUsize>,
    /// Timeout of one request.
    timeout: Duration,
}

impl EtcdClient {
    /// Writes a key, without retrying.
    pub async fn put(&self, key: &str, value: bytes::Bytes) -> Result<(), Status> {
        let key = bytes::Bytes::copy_from_slice(key.as_bytes());
        let request = wire::PutRequest { key, value };
        let _: wire::PutResponse = self.unary("/etcdserverpb.KV/Put", request).await?;
        Ok(())
    }

    /// Sends future requests to the next member.
    pub fn next_member(&self) {
        self.at.fetch_add(1, Ordering::Relaxed);
    }

    async fn unary<Q, A>(&self, path: &'static str, request: Q) -> Result<A, Status>
    where
        Q: prost::Message + Send + Sync + 'static,
        A: prost::Message + Default + Send + Sync + 'static,
    {
        let at = self.at.load(Ordering::Relaxed) % self.channels.len();
        let call = async {
            let mut grpc = Grpc::new(self.channels[at].clone());
            grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
            let path = PathAndQuery::from_static(path);
            grpc.unary(Request::new(request), path, ProstCodec::default()).await
        };
        let response = tokio::time::timeout(self.timeout, call).await;
        let response = response.map_err(|_| Status::deadline_exceeded("request timed out"))??;
        Ok(response.into_inner())
    }
}
