//! TLS configuration. The cluster has its own certificate authority (CA), which signs only controller certificates. Users and
//! workers authenticate with tokens.

use std::{
    fmt, fs,
    io::{self, Cursor},
    path::{Path, PathBuf},
    sync::{Arc, LazyLock},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, anyhow, bail};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::Args;
use parking_lot::Mutex;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, RootCertStore, ServerConfig,
    client::{
        WantsClientCert, WebPkiServerVerifier, danger::ServerCertVerifier, verify_server_name,
    },
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _},
    server::{ParsedCertificate, WebPkiClientVerifier},
};
use tokio::{net::TcpStream, time::sleep};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tracing::{info, warn};

use crate::rpc::{fixed_name::FixedName, known_cluster::KnownCluster, pinned_ca::PinnedCa};

/// The fixed DNS name in every controller certificate. Clients verify this name instead of the address that they dialled, so any
/// address, port or tunnel that passes TLS through works. That is safe because only the cluster's CA issues the name.
pub const CONTROLLER: &str = "controller.drigs.internal";

static CONTROLLER_NAME: LazyLock<ServerName<'static>> =
    LazyLock::new(|| ServerName::try_from(CONTROLLER).expect("the constant is a valid DNS name"));
#[expect(deprecated, reason = "rustls prefers a post-quantum provider, which needs cmake to build")]
static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(ring::default_provider()));

/// A controller starts to warn this many days before its certificate expires.
const RENEWAL_DAYS: u32 = 30;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The TLS flags of a controller.
#[derive(Args, Clone, Debug, Default)]
pub struct TlsArgs {
    /// Controller certificate; enables TLS. `drigs cluster certificates` creates the certificate, key and CA files
    #[arg(long, env = "DRIGS_TLS_CERT", value_name = "FILE", requires = "tls_key")]
    pub tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert
    #[arg(long, env = "DRIGS_TLS_KEY", value_name = "FILE", requires = "tls_ca")]
    pub tls_key: Option<PathBuf>,
    /// CA certificate for verifying controllers
    #[arg(long, env = "DRIGS_TLS_CA", value_name = "FILE", requires = "tls_cert")]
    pub tls_ca: Option<PathBuf>,
}

/// The TLS configuration of a client or controller. Changed files are reloaded, so renewing a certificate needs no restart.
#[derive(Clone)]
pub struct Tls(Source, Option<Arc<KnownCluster>>);

#[derive(Clone)]
enum Source {
    Files(Arc<Files>),
    /// The TLS configuration of a client that has no CA file, and trusts the CA by its certificate's fingerprint.
    Pinned(Arc<PinnedCa>, Configs),
}

struct Files {
    ca: PathBuf,
    /// A controller's certificate and key.
    identity: Option<(PathBuf, PathBuf)>,
    loaded: Mutex<(Vec<FileVersion>, Configs)>,
}

/// A file's modification time and size, used to detect changes.
type FileVersion = Option<(SystemTime, u64)>;

#[derive(Clone)]
struct Configs {
    client: Arc<ClientConfig>,
    /// The TLS server configurations for the gRPC port and the HTTP port. `None` unless this process is a controller.
    server: Option<(Arc<ServerConfig>, Arc<ServerConfig>)>,
}

impl TlsArgs {
    /// Loads the files that the TLS flags name. Returns `None` if TLS is not configured.
    ///
    /// # Errors
    /// A certificate or key file is unreadable or invalid.
    pub fn read(self) -> anyhow::Result<Option<Tls>> {
        match (self.tls_ca, self.tls_cert, self.tls_key) {
            (Some(ca), Some(cert), Some(key)) => Tls::for_controller(ca, cert, key).map(Some),
            _ => Ok(None),
        }
    }
}

impl Tls {
    /// Also tells the clusters apart that share this CA.
    #[must_use]
    pub fn with_known_cluster(self, known: KnownCluster) -> Tls {
        Tls(self.0, Some(Arc::new(known)))
    }

    pub fn known_cluster(&self) -> Option<&Arc<KnownCluster>> {
        self.1.as_ref()
    }

    /// Returns the configuration for a client that verifies controllers with `ca`.
    ///
    /// # Errors
    /// The file is unreadable or contains no certificate.
    pub fn for_client(ca: PathBuf) -> anyhow::Result<Tls> {
        Tls::open(ca, None)
    }

    /// Loads a controller's TLS configuration from its CA, certificate and key files.
    ///
    /// # Errors
    /// A certificate or key file is unreadable or invalid.
    pub fn for_controller(ca: PathBuf, cert: PathBuf, key: PathBuf) -> anyhow::Result<Tls> {
        Tls::open(ca, Some((cert, key)))
    }

    fn open(ca: PathBuf, identity: Option<(PathBuf, PathBuf)>) -> anyhow::Result<Tls> {
        let versions = file_versions(&ca, identity.as_ref());
        let configs = Configs::read(&ca, identity.as_ref())?;
        let files = Files { ca, identity, loaded: Mutex::new((versions, configs)) };
        Ok(Tls(Source::Files(Arc::new(files)), None))
    }

    /// Returns the configuration for a client that trusts only the CAs with the given fingerprints.
    pub(crate) fn pinned(fingerprints: Vec<String>) -> anyhow::Result<Tls> {
        let verifier = Arc::new(PinnedCa::new(fingerprints, PROVIDER.clone()));
        let client = client_builder(verifier.clone())?.with_no_client_auth();
        let client = Arc::new(client_with_alpn(client, b"h2"));
        Ok(Tls(Source::Pinned(verifier, Configs { client, server: None }), None))
    }

    /// Returns the trusted CA certificates. A client that was given only the CA's fingerprint has none until its first connection.
    pub fn ca_certificates(&self) -> anyhow::Result<Vec<CertificateDer<'static>>> {
        match &self.0 {
            Source::Files(files) => certificates(&files.ca),
            Source::Pinned(verifier, _) => Ok(verifier.learn(&[])),
        }
    }

    /// Returns the TLS configuration, reloading the certificate files if they changed. Invalid files may be half written, so the
    /// previous configuration stays in use until they are valid.
    fn configs(&self) -> Configs {
        let Files { ca, identity, loaded: read } = match &self.0 {
            Source::Files(files) => &**files,
            Source::Pinned(_, configs) => return configs.clone(),
        };
        let now = file_versions(ca, identity.as_ref());
        let mut loaded = read.lock();
        if loaded.0 != now {
            loaded.0 = now;
            match Configs::read(ca, identity.as_ref()) {
                Ok(configs) => {
                    info!("reloaded the TLS certificates");
                    loaded.1 = configs;
                }
                Err(error) => warn!(
                    error = format!("{error:#}"),
                    "cannot reload the TLS certificates; keeping the previous ones"
                ),
            }
        }
        loaded.1.clone()
    }

    /// Returns the [trusted CA certificates](Self::ca_certificates) in PEM format.
    pub fn ca_pem(&self) -> anyhow::Result<String> {
        const BYTES_PER_LINE: usize = 48;
        let mut pem = String::new();
        for certificate in self.ca_certificates()? {
            pem += "-----BEGIN CERTIFICATE-----\n";
            for line in certificate.chunks(BYTES_PER_LINE) {
                BASE64_STANDARD.encode_string(line, &mut pem);
                pem.push('\n');
            }
            pem += "-----END CERTIFICATE-----\n";
        }
        Ok(pem)
    }

    /// Returns the TLS configuration for serving gRPC, or `None` if no server certificate is configured.
    pub(super) fn grpc(&self) -> Option<Arc<ServerConfig>> {
        self.configs().server.map(|(grpc, _)| grpc)
    }

    /// Returns the TLS configuration for serving HTTP/1.1, or `None` if no server certificate is configured.
    pub fn http(&self) -> Option<Arc<ServerConfig>> {
        self.configs().server.map(|(_, http)| http)
    }

    /// Logs a daily warning while this controller's certificate is invalid or about to expire. Otherwise the problem would show
    /// only as failed handshakes in the logs of other machines, where it is easy to miss.
    pub async fn monitor_expiry(self) {
        loop {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            match self.certificate_warning(now) {
                Ok(None) => {}
                Ok(Some(warning)) => warn!("{warning}"),
                Err(error) => {
                    warn!(error = format!("{error:#}"), "cannot check the TLS certificate")
                }
            }
            sleep(DAY).await;
        }
    }

    /// Returns a warning if this controller's certificate is invalid or about to expire. `now` is the time since the Unix epoch.
    ///
    /// # Errors
    /// A certificate file is unreadable or invalid.
    pub(super) fn certificate_warning(&self, now: Duration) -> anyhow::Result<Option<String>> {
        let Source::Files(files) = &self.0 else { return Ok(None) };
        let Files { ca, identity, .. } = &**files;
        let Some((file, _)) = identity else { return Ok(None) };
        let roots = Arc::new(authorities(ca)?);
        let verifier =
            WebPkiServerVerifier::builder_with_provider(roots, PROVIDER.clone()).build()?;
        let chain = certificates(file)?;
        let error_at = |at| {
            let at = UnixTime::since_unix_epoch(at);
            verifier.verify_server_cert(&chain[0], &chain[1..], &CONTROLLER_NAME, &[], at).err()
        };
        let file = file.display();
        let warning = if let Some(error) = error_at(now) {
            format!("other controllers will reject {file}: {error}")
        } else if error_at(now + DAY * RENEWAL_DAYS).is_some() {
            format!("{file} expires within {RENEWAL_DAYS} days")
        } else {
            return Ok(None);
        };
        Ok(Some(format!("{warning}; renew the certificate with `drigs cluster certificates`")))
    }

    /// Starts TLS on an open connection, and verifies that the server is a controller of this cluster.
    ///
    /// The greeting names the dialled `host` (SNI), by which tunnels that share a port choose the destination. It cannot hold an
    /// IP address, so it then names [`CONTROLLER`].
    pub(super) async fn handshake(
        &self,
        stream: TcpStream,
        host: &str,
    ) -> io::Result<TlsStream<TcpStream>> {
        Tls::handshake_with(self.configs().client, stream, host).await
    }

    /// Like [`Self::handshake`], for a controller's HTTP port.
    pub(super) async fn http_handshake(
        &self,
        stream: TcpStream,
        host: &str,
    ) -> io::Result<TlsStream<TcpStream>> {
        let config = client_with_alpn(Arc::unwrap_or_clone(self.configs().client), b"http/1.1");
        Tls::handshake_with(Arc::new(config), stream, host).await
    }

    async fn handshake_with(
        config: Arc<ClientConfig>,
        stream: TcpStream,
        host: &str,
    ) -> io::Result<TlsStream<TcpStream>> {
        let name = match ServerName::try_from(host) {
            Ok(name @ ServerName::DnsName(_)) => name.to_owned(),
            _ => CONTROLLER_NAME.clone(),
        };
        let connector = TlsConnector::from(config);
        connector.connect(name, stream).await.map_err(|error| {
            match error.get_ref().and_then(|cause| cause.downcast_ref()) {
                Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                    let remedy = "check --tls-ca, and that any tunnel passes TLS through unchanged";
                    io::Error::new(error.kind(), format!("{error}; {remedy}"))
                }
                Some(rustls::Error::InvalidCertificate(CertificateError::NotValidYetContext {
                    time,
                    not_before,
                })) => clock_error("not valid yet: it starts", *not_before, *time, ""),
                Some(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext {
                    time,
                    not_after,
                })) => clock_error("expired", *not_after, *time, ", or else renew the certificate"),
                // Remove the prefix "other error" that rustls puts before a fingerprint mismatch.
                Some(rustls::Error::Other(cause)) => io::Error::other(cause.to_string()),
                _ => error,
            }
        })
    }
}

/// The error of a connection whose certificate has dates that do not fit the clock.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct WrongClock(String);

/// Whether a call failed because a controller answered with a certificate whose dates do not fit the clock.
pub fn blames_clock(status: &tonic::Status) -> bool {
    let mut causes =
        std::iter::successors(Some(status as &dyn std::error::Error), |it| it.source());
    causes.any(|it| {
        it.downcast_ref().and_then(io::Error::get_ref).is_some_and(|it| it.is::<WrongClock>())
    })
}

fn clock_error(fault: &str, limit: UnixTime, now: UnixTime, other_remedy: &str) -> io::Error {
    // Without seconds, because daemons log an error again when its text changes.
    let [limit, now] = [limit, now].map(|it| {
        let at = jiff::Timestamp::from_second(it.as_secs().cast_signed());
        at.unwrap_or(jiff::Timestamp::MAX).strftime("%F %R UTC")
    });
    io::Error::other(WrongClock(format!(
        "certificate {fault} at {limit}, and the clock here shows {now}; if either machine's clock is wrong, run `sudo timedatectl set-ntp true` there{other_remedy}"
    )))
}

/// Reads the client configuration from `DRIGS_TLS_CA`, for programs without a `--tls-ca` flag.
///
/// # Errors
/// As [`Tls::for_client`].
pub fn from_environment() -> anyhow::Result<Option<Tls>> {
    let ca = std::env::var_os("DRIGS_TLS_CA").filter(|file| !file.is_empty());
    ca.map(|file| Tls::for_client(file.into())).transpose()
}

/// Converts `https://host:7070` to `host:7070`. Other addresses are returned unchanged.
///
/// # Errors
/// The address starts with `https://`, and no CA certificate is configured.
pub fn address(text: &str, encrypted: bool) -> anyhow::Result<String> {
    match text.strip_prefix("https://") {
        Some(address) if encrypted => Ok(address.trim_end_matches('/').to_owned()),
        Some(_) => {
            bail!("{text} requires --tls-ca with the cluster's CA certificate")
        }
        None => Ok(text.to_owned()),
    }
}

/// Whether a peer's certificate chain identifies it as a controller. The chain must already have been verified against the CA.
pub(super) fn is_controller_chain(chain: Option<&[CertificateDer<'_>]>) -> bool {
    let identity = chain
        .and_then(<[_]>::first)
        .and_then(|identity| ParsedCertificate::try_from(identity).ok());
    identity.is_some_and(|identity| verify_server_name(&identity, &CONTROLLER_NAME).is_ok())
}

impl Configs {
    fn read(ca: &Path, identity: Option<&(PathBuf, PathBuf)>) -> anyhow::Result<Configs> {
        let roots = Arc::new(authorities(ca)?);
        let verifier = WebPkiServerVerifier::builder_with_provider(roots.clone(), PROVIDER.clone());
        let client = client_builder(verifier.build()?)?;
        let Some((cert, key)) = identity else {
            let client = client_with_alpn(client.with_no_client_auth(), b"h2");
            return Ok(Configs { client: Arc::new(client), server: None });
        };
        let mismatch =
            || format!("certificate {} does not match key {}", cert.display(), key.display());
        let chain = certificates(cert)?;
        let secret = PrivateKeyDer::from_pem_file(key)
            .map_err(|error| anyhow!("cannot read a key in {}: {error}", key.display()))?;
        let client = client.with_client_auth_cert(chain.clone(), secret.clone_key());
        let client = client_with_alpn(client.with_context(mismatch)?, b"h2");
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, PROVIDER.clone())
            .allow_unauthenticated()
            .build()?;
        let server = || {
            ServerConfig::builder_with_provider(PROVIDER.clone())
                .with_safe_default_protocol_versions()
        };
        let grpc = server()?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain_with_ca(&chain, ca)?, secret.clone_key())?;
        let http = server()?.with_no_client_auth().with_single_cert(chain, secret)?;
        let servers = (
            Arc::new(server_with_alpn(grpc, b"h2")),
            Arc::new(server_with_alpn(http, b"http/1.1")),
        );
        Ok(Configs { client: Arc::new(client), server: Some(servers) })
    }
}

/// Appends the CA certificates to a controller's chain, for clients that know only their fingerprints.
fn chain_with_ca(
    chain: &[CertificateDer<'static>],
    ca: &Path,
) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    // A large CA bundle would exceed the size limit of a TLS handshake.
    const MAX_CAS: usize = 4;
    let added = certificates(ca)?.into_iter().filter(|ca| !chain.contains(ca)).take(MAX_CAS);
    Ok(chain.iter().cloned().chain(added).collect())
}

/// Starts the configuration of a client that checks the server's certificate with `verifier`, for the name [`CONTROLLER`].
fn client_builder(
    verifier: Arc<dyn ServerCertVerifier>,
) -> anyhow::Result<ConfigBuilder<ClientConfig, WantsClientCert>> {
    let verifier = Arc::new(FixedName { name: CONTROLLER_NAME.clone(), verifier });
    Ok(ClientConfig::builder_with_provider(PROVIDER.clone())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(verifier))
}

fn client_with_alpn(mut config: ClientConfig, protocol: &[u8]) -> ClientConfig {
    config.alpn_protocols = vec![protocol.to_vec()];
    config
}

fn server_with_alpn(mut config: ServerConfig, protocol: &[u8]) -> ServerConfig {
    config.alpn_protocols = vec![protocol.to_vec()];
    config
}

fn authorities(ca: &Path) -> anyhow::Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for root in certificates(ca)? {
        roots
            .add(root)
            .with_context(|| format!("{} is not a valid CA certificate", ca.display()))?;
    }
    Ok(roots)
}

fn certificates(path: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let text = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let read: Result<Vec<_>, _> = CertificateDer::pem_reader_iter(Cursor::new(text)).collect();
    let read =
        read.map_err(|error| anyhow!("{} is not a valid certificate: {error}", path.display()))?;
    anyhow::ensure!(!read.is_empty(), "there is no certificate in {}", path.display());
    Ok(read)
}

fn file_versions(ca: &Path, identity: Option<&(PathBuf, PathBuf)>) -> Vec<FileVersion> {
    let version = |path: &Path| {
        let file = fs::metadata(path).ok()?;
        Some((file.modified().ok()?, file.len()))
    };
    let identity = identity.into_iter().flat_map(|(cert, key)| [&**cert, &**key]);
    [ca].into_iter().chain(identity).map(version).collect()
}

/// Debug output omits the private keys, to keep them out of logs.
impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut tls = f.debug_struct("Tls");
        if let Source::Files(files) = &self.0 {
            tls.field("ca", &files.ca);
        }
        tls.finish_non_exhaustive()
    }
}
