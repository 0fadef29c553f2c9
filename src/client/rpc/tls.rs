//! TLS configuration. The cluster has its own certificate authority (CA), which signs only controller certificates. Users and
//! workers authenticate with tokens.

use std::{
    fmt, fs,
    io::{self, Cursor},
    path::{Path, PathBuf},
    sync::{Arc, LazyLock, OnceLock},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, anyhow};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::{Args, builder::BoolishValueParser};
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

use crate::rpc::{
    authority::{self, CONTROLLER, Issued, fingerprint},
    derived_ca,
    fixed_name::FixedName,
    known_cluster::KnownCluster,
    pinned_ca::{MAX_CAS, PinnedCa, Pins},
};
use drigs_core::model::Timestamp;

static CONTROLLER_NAME: LazyLock<ServerName<'static>> =
    LazyLock::new(|| ServerName::try_from(CONTROLLER).expect("the constant is a valid DNS name"));
#[expect(deprecated, reason = "rustls prefers a post-quantum provider, which needs cmake to build")]
static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(ring::default_provider()));

/// A controller starts to warn this many days before its certificate expires.
const RENEWAL_DAYS: u32 = 30;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The `--tls` flag of a daemon.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct TlsSetting {
    /// Whether to encrypt connections: on or off. With off, anyone on the network can read tokens and jobs [default: on beyond
    /// loopback, if there is a secret or token]
    #[arg(id = "tls", long = "tls", env = "DRIGS_TLS", value_name = "BOOL", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub is_on: Option<bool>,
}

/// The TLS flags of a controller.
#[derive(Args, Clone, Debug, Default)]
pub struct TlsArgs {
    #[command(flatten)]
    pub setting: TlsSetting,
    /// Controller certificate, in place of the one that follows from the cluster secret. `drigs cluster certificates` creates the certificate, key and CA files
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
pub struct Tls {
    source: Source,
    known_cluster: Option<Arc<KnownCluster>>,
    /// Set for a caller that has only loopback addresses, and no CA. The first controller to answer tells whether it uses TLS.
    is_offered: Option<Arc<OnceLock<bool>>>,
}

#[derive(Clone)]
enum Source {
    Files(Arc<Files>),
    /// The TLS configuration of a client that has no CA file, and trusts the CA by its certificate's fingerprint.
    Pinned(Arc<PinnedCa>, Configs),
    Derived(Arc<Derived>),
}

/// The certificate of a controller without certificate files. It exists only in memory.
struct Derived {
    ca: Issued,
    host: String,
    aliases: Vec<String>,
    issued: Mutex<(Timestamp, Configs)>,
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
    fn new(source: Source) -> Tls {
        Tls { source, known_cluster: None, is_offered: None }
    }

    /// Lets the caller use plain text on loopback, if the first controller that answers does. Such a controller listens only there.
    pub(super) fn optional_on_loopback(self) -> Tls {
        Tls { is_offered: Some(Arc::default()), ..self }
    }

    pub(super) fn is_offered(&self) -> Option<&OnceLock<bool>> {
        self.is_offered.as_deref()
    }

    /// Whether the cluster is known to use TLS.
    pub(super) fn is_in_use(&self) -> bool {
        self.is_offered().is_none_or(|it| it.get() == Some(&true))
    }

    /// Whether this is a controller whose CA follows from the cluster secret.
    pub fn is_derived(&self) -> bool {
        matches!(self.source, Source::Derived(_))
    }

    /// Returns the configuration of the controller on `host`, with the [CA of the cluster secret](derived_ca).
    ///
    /// # Errors
    /// The secret is too short, or the host name is invalid.
    pub fn derived(secret: &str, host: String, aliases: Vec<String>) -> anyhow::Result<Tls> {
        let (ca, now) = (derived_ca::derive(secret)?, crate::wall_clock());
        let issued = Mutex::new((now, Configs::issue(&ca, &host, &aliases, now)?));
        Ok(Tls::new(Source::Derived(Arc::new(Derived { ca, host, aliases, issued }))))
    }

    /// Also tells the clusters apart that share this CA.
    #[must_use]
    pub fn with_known_cluster(self, known: KnownCluster) -> Tls {
        Tls { known_cluster: Some(Arc::new(known)), ..self }
    }

    pub fn known_cluster(&self) -> Option<&Arc<KnownCluster>> {
        self.known_cluster.as_ref()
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
        Ok(Tls::new(Source::Files(Arc::new(files))))
    }

    /// Returns the configuration for a client that trusts only the CAs with the given fingerprints.
    pub(crate) fn pinned(pins: Pins) -> anyhow::Result<Tls> {
        let verifier = Arc::new(PinnedCa::new(pins, PROVIDER.clone()));
        let client = client_builder(verifier.clone())?.with_no_client_auth();
        let client = Arc::new(client_with_alpn(client, b"h2"));
        Ok(Tls::new(Source::Pinned(verifier, Configs { client, server: None })))
    }

    /// Returns the trusted CA certificates. A client that was given only the CA's fingerprint has none until its first connection.
    pub fn ca_certificates(&self) -> anyhow::Result<Vec<CertificateDer<'static>>> {
        match &self.source {
            Source::Files(files) => certificates(&files.ca),
            Source::Pinned(verifier, _) => Ok(verifier.learn(&[])),
            Source::Derived(derived) => Ok(vec![parse_certificate(&derived.ca)?]),
        }
    }

    /// Returns the fingerprints of the [trusted CA certificates](Self::ca_certificates).
    pub fn fingerprints(&self) -> anyhow::Result<Vec<String>> {
        Ok(self.ca_certificates()?.iter().map(fingerprint).collect())
    }

    /// Returns the TLS configuration, reloading the certificate files if they changed. Invalid files may be half written, so the
    /// previous configuration stays in use until they are valid.
    fn configs(&self) -> Configs {
        let Files { ca, identity, loaded: read } = match &self.source {
            Source::Files(files) => &**files,
            Source::Pinned(_, configs) => return configs.clone(),
            Source::Derived(derived) => return derived.configs(crate::wall_clock()),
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
        let Source::Files(files) = &self.source else { return Ok(None) };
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
                Some(rustls::Error::InvalidMessage(_)) => io::Error::other(NotOffered),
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

/// Whether a handshake failed because the server answered in another protocol.
pub(super) fn is_not_offered(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|it| it.is::<NotOffered>())
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the server does not use TLS, so no token was sent; check the address. If the cluster runs without TLS, pass --tls off or set DRIGS_TLS=off, and give no CA"
)]
struct NotOffered;

/// Whether a peer's certificate chain identifies it as a controller. The chain must already have been verified against the CA.
pub(super) fn is_controller_chain(chain: Option<&[CertificateDer<'_>]>) -> bool {
    let identity = chain
        .and_then(<[_]>::first)
        .and_then(|identity| ParsedCertificate::try_from(identity).ok());
    identity.is_some_and(|identity| verify_server_name(&identity, &CONTROLLER_NAME).is_ok())
}

impl Derived {
    /// Issues a new certificate once a third of the lifetime has passed, or the clock was set back.
    fn configs(&self, now: Timestamp) -> Configs {
        let mut issued = self.issued.lock();
        if now < issued.0 || now.since(issued.0).0 >= authority::MAX_LIFETIME.0 / 3 {
            match Configs::issue(&self.ca, &self.host, &self.aliases, now) {
                Ok(configs) => *issued = (now, configs),
                Err(error) => warn!(error = format!("{error:#}"), "cannot renew the certificate"),
            }
        }
        issued.1.clone()
    }
}

impl Configs {
    fn read(ca: &Path, identity: Option<&(PathBuf, PathBuf)>) -> anyhow::Result<Configs> {
        let roots = Arc::new(authorities(ca)?);
        let Some((cert, key)) = identity else {
            let client = client_with_alpn(client_of(roots)?.with_no_client_auth(), b"h2");
            return Ok(Configs { client: Arc::new(client), server: None });
        };
        let chain = certificates(cert)?;
        let secret = PrivateKeyDer::from_pem_file(key)
            .map_err(|error| anyhow!("cannot read a key in {}: {error}", key.display()))?;
        Configs::of_controller(roots, certificates(ca)?, chain, secret).with_context(|| {
            format!("certificate {} does not match key {}", cert.display(), key.display())
        })
    }

    fn issue(
        ca: &Issued,
        host: &str,
        aliases: &[String],
        now: Timestamp,
    ) -> anyhow::Result<Configs> {
        let own =
            authority::issue_with_aliases(&ca.key, host, aliases, now, authority::MAX_LIFETIME)?;
        let (ca, mut roots) = (parse_certificate(ca)?, RootCertStore::empty());
        roots.add(ca.clone())?;
        let secret = PrivateKeyDer::from_pem_slice(own.key.as_bytes())?;
        Configs::of_controller(roots.into(), vec![ca], vec![parse_certificate(&own)?], secret)
    }

    fn of_controller(
        roots: Arc<RootCertStore>,
        cas: Vec<CertificateDer<'static>>,
        chain: Vec<CertificateDer<'static>>,
        secret: PrivateKeyDer<'static>,
    ) -> anyhow::Result<Configs> {
        let client =
            client_of(roots.clone())?.with_client_auth_cert(chain.clone(), secret.clone_key());
        let client = client_with_alpn(client?, b"h2");
        // The gRPC port also sends the CAs, for callers that know only their fingerprints.
        let added = cas.into_iter().filter(|ca| !chain.contains(ca)).take(MAX_CAS);
        let with_cas = chain.iter().cloned().chain(added).collect();
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, PROVIDER.clone())
            .allow_unauthenticated()
            .build()?;
        let server = || {
            ServerConfig::builder_with_provider(PROVIDER.clone())
                .with_safe_default_protocol_versions()
        };
        let grpc = server()?
            .with_client_cert_verifier(verifier)
            .with_single_cert(with_cas, secret.clone_key())?;
        let http = server()?.with_no_client_auth().with_single_cert(chain, secret)?;
        let servers = (
            Arc::new(server_with_alpn(grpc, b"h2")),
            Arc::new(server_with_alpn(http, b"http/1.1")),
        );
        Ok(Configs { client: Arc::new(client), server: Some(servers) })
    }
}

fn parse_certificate(issued: &Issued) -> anyhow::Result<CertificateDer<'static>> {
    Ok(CertificateDer::from_pem_slice(issued.certificate.as_bytes())?)
}

fn client_of(
    roots: Arc<RootCertStore>,
) -> anyhow::Result<ConfigBuilder<ClientConfig, WantsClientCert>> {
    client_builder(WebPkiServerVerifier::builder_with_provider(roots, PROVIDER.clone()).build()?)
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
        if let Source::Files(files) = &self.source {
            tls.field("ca", &files.ca);
        }
        tls.finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_core::model::Millis;

    #[test]
    fn a_derived_certificate_is_renewed_in_time_and_after_a_clock_jump() {
        let tls = Tls::derived("correct horse battery staple", "a".into(), Vec::new()).unwrap();
        let Source::Derived(derived) = &tls.source else { panic!("{tls:?}") };
        let start = derived.issued.lock().0;
        let at = |days: u64| derived.configs(start + Millis::from_hours(days * 24)).client;
        let (first, kept, renewed, set_back) = (at(0), at(270), at(280), at(1));
        assert!(Arc::ptr_eq(&first, &kept));
        assert!(!Arc::ptr_eq(&kept, &renewed) && !Arc::ptr_eq(&renewed, &set_back));
    }
}
