//! Encrypted connections. The cluster has a certificate authority of its own, which vouches for controllers and nobody else: people
//! and workers show tokens.

use std::{
    fmt, fs,
    io::{self, Cursor},
    path::{Path, PathBuf},
    sync::{Arc, LazyLock, Mutex, PoisonError},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, anyhow, bail};
use clap::Args;
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier as _, verify_server_name},
    crypto::{CryptoProvider, ring},
    pki_types::{
        CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime,
        pem::PemObject as _,
    },
    server::{ParsedCertificate, WebPkiClientVerifier},
};
use tokio::{net::TcpStream, time::sleep};
use tokio_rustls::{TlsAcceptor, TlsConnector, client::TlsStream};
use tracing::{info, warn};

/// The name in every controller's certificate, wherever it runs. Nobody else gives certificates for it, so whoever dials need not
/// care by which address, tunnel or port a controller is reached.
pub const CONTROLLER: &str = "controller.drigs.internal";

static CONTROLLER_NAME: LazyLock<ServerName<'static>> =
    LazyLock::new(|| ServerName::try_from(CONTROLLER).expect("it is a name"));
#[expect(
    deprecated,
    reason = "rustls prefers one with post-quantum keys, which needs cmake to build"
)]
static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(ring::default_provider()));

/// So long before its end a controller's certificate is complained about.
const RENEWAL_DAYS: u32 = 30;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Flags of a controller.
#[derive(Args, Clone, Debug, Default)]
pub struct TlsArgs {
    /// This controller's certificate: connections to it are encrypted. `drigs cluster init` makes the three files
    #[arg(long, env = "DRIGS_TLS_CERT", value_name = "FILE", requires = "tls_key")]
    pub tls_cert: Option<PathBuf>,
    /// Its key
    #[arg(long, env = "DRIGS_TLS_KEY", value_name = "FILE", requires = "tls_ca")]
    pub tls_key: Option<PathBuf>,
    /// The certificate of the authority that vouches for the controllers
    #[arg(long, env = "DRIGS_TLS_CA", value_name = "FILE", requires = "tls_cert")]
    pub tls_ca: Option<PathBuf>,
}

/// What one end needs for encrypted connections. The files are read again when they change, so certificates are renewed without a
/// restart.
#[derive(Clone)]
pub struct Tls(Arc<Files>);

struct Files {
    ca: PathBuf,
    /// A controller's certificate and key.
    own: Option<(PathBuf, PathBuf)>,
    read: Mutex<(Vec<Stamp>, Configs)>,
}

/// By which a file is told from the one before.
type Stamp = Option<(SystemTime, u64)>;

#[derive(Clone)]
struct Configs {
    client: Arc<ClientConfig>,
    /// Of controllers: for gRPC, and for HTTP.
    server: Option<(Arc<ServerConfig>, Arc<ServerConfig>)>,
}

/// For one connection: nobody vouches for the certificate that it shows, so the other end has to be told it. That is given, too.
///
/// # Errors
/// There is no randomness to be had.
pub fn passing() -> anyhow::Result<(TlsAcceptor, CertificateDer<'static>)> {
    let key = rcgen::KeyPair::generate()?;
    let certificate = rcgen::CertificateParams::default().self_signed(&key)?.der().clone();
    let secret = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![certificate.clone()], secret)?;
    // Nobody comes back.
    config.send_tls13_tickets = 0;
    Ok((TlsAcceptor::from(Arc::new(config)), certificate))
}

impl TlsArgs {
    /// # Errors
    /// A file can not be read, or is not what it should be.
    pub fn read(self) -> anyhow::Result<Option<Tls>> {
        match (self.tls_ca, self.tls_cert, self.tls_key) {
            (Some(ca), Some(cert), Some(key)) => Tls::of_controller(ca, cert, key).map(Some),
            _ => Ok(None),
        }
    }
}

impl Tls {
    /// For whoever calls controllers.
    ///
    /// # Errors
    /// The file can not be read, or holds no certificate.
    pub fn towards(ca: PathBuf) -> anyhow::Result<Tls> {
        Tls::open(ca, None)
    }

    /// # Errors
    /// A file can not be read, or is not what it should be.
    pub fn of_controller(ca: PathBuf, cert: PathBuf, key: PathBuf) -> anyhow::Result<Tls> {
        Tls::open(ca, Some((cert, key)))
    }

    fn open(ca: PathBuf, own: Option<(PathBuf, PathBuf)>) -> anyhow::Result<Tls> {
        let stamps = stamps(&ca, own.as_ref());
        let configs = Configs::read(&ca, own.as_ref())?;
        Ok(Tls(Arc::new(Files { ca, own, read: Mutex::new((stamps, configs)) })))
    }

    /// By the files as they are now; as they were while they make no sense, for somebody may be writing them.
    fn configs(&self) -> Configs {
        let Files { ca, own, read } = &*self.0;
        let now = stamps(ca, own.as_ref());
        let mut read = read.lock().unwrap_or_else(PoisonError::into_inner);
        if read.0 != now {
            read.0 = now;
            match Configs::read(ca, own.as_ref()) {
                Ok(configs) => {
                    info!("the certificates have changed, and are used from now on");
                    read.1 = configs;
                }
                Err(error) => warn!(
                    error = format!("{error:#}"),
                    "the certificates have changed and make no sense; those of before are used"
                ),
            }
        }
        read.1.clone()
    }

    /// How a controller speaks gRPC; `None` for whoever has no certificate.
    pub(super) fn grpc(&self) -> Option<Arc<ServerConfig>> {
        self.configs().server.map(|(grpc, _)| grpc)
    }

    /// How a controller speaks HTTP/1.1.
    pub fn http(&self) -> Option<Arc<ServerConfig>> {
        self.configs().server.map(|(_, http)| http)
    }

    /// Says each day in the log if the others refuse this controller's certificate, or soon will. They may say it where nobody looks.
    pub async fn watch_over_own(self) {
        loop {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            match self.complaint(now) {
                Ok(None) => {}
                Ok(Some(complaint)) => warn!("{complaint}"),
                Err(error) => warn!(error = format!("{error:#}"), "a certificate is of no use"),
            }
            sleep(DAY).await;
        }
    }

    /// What is wrong with this controller's certificate, `now` after 1970.
    ///
    /// # Errors
    /// A file can not be read, or is not what it should be.
    pub(super) fn complaint(&self, now: Duration) -> anyhow::Result<Option<String>> {
        let Files { ca, own, .. } = &*self.0;
        let Some((file, _)) = own else { return Ok(None) };
        let roots = Arc::new(authorities(ca)?);
        let verifier =
            WebPkiServerVerifier::builder_with_provider(roots, PROVIDER.clone()).build()?;
        let chain = certificates(file)?;
        let fault = |at| {
            let at = UnixTime::since_unix_epoch(at);
            verifier.verify_server_cert(&chain[0], &chain[1..], &CONTROLLER_NAME, &[], at).err()
        };
        let file = file.display();
        let complaint = if let Some(fault) = fault(now) {
            format!("other controllers refuse {file}: {fault}")
        } else if fault(now + DAY * RENEWAL_DAYS).is_some() {
            format!("{file} expires within {RENEWAL_DAYS} days")
        } else {
            return Ok(None);
        };
        Ok(Some(format!("{complaint}; `drigs cluster init` makes a new one")))
    }

    /// # Errors
    /// Nobody answers there, or somebody who is no controller of this cluster.
    pub(super) async fn connect(&self, address: &str) -> io::Result<TlsStream<TcpStream>> {
        let stream = super::dns::connect(address).await?;
        let connector = TlsConnector::from(self.configs().client);
        connector.connect(CONTROLLER_NAME.clone(), stream).await
    }
}

/// By `DRIGS_TLS_CA`, for programs that have no flag for it.
///
/// # Errors
/// As [`Tls::towards`].
pub fn from_environment() -> anyhow::Result<Option<Tls>> {
    let ca = std::env::var_os("DRIGS_TLS_CA").filter(|file| !file.is_empty());
    ca.map(|file| Tls::towards(file.into())).transpose()
}

/// `https://host:7070` is `host:7070`, for whoever knows the authority.
///
/// # Errors
/// The caller does not.
pub fn address(text: &str, encrypted: bool) -> anyhow::Result<String> {
    match text.strip_prefix("https://") {
        Some(address) if encrypted => Ok(address.trim_end_matches('/').to_owned()),
        Some(_) => {
            bail!("{text}: say --tls-ca as well, the certificate by which controllers are known")
        }
        None => Ok(text.to_owned()),
    }
}

/// Whether a certificate, for which the authority vouches, is a controller's.
pub(super) fn is_controllers(chain: Option<&[CertificateDer<'_>]>) -> bool {
    let own = chain.and_then(<[_]>::first).and_then(|own| ParsedCertificate::try_from(own).ok());
    own.is_some_and(|own| verify_server_name(&own, &CONTROLLER_NAME).is_ok())
}

impl Configs {
    fn read(ca: &Path, own: Option<&(PathBuf, PathBuf)>) -> anyhow::Result<Configs> {
        let roots = Arc::new(authorities(ca)?);
        let client = ClientConfig::builder_with_provider(PROVIDER.clone())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots.clone());
        let Some((cert, key)) = own else {
            let client = speaking(client.with_no_client_auth(), b"h2");
            return Ok(Configs { client: Arc::new(client), server: None });
        };
        let fits = || format!("{} and {} do not belong together", cert.display(), key.display());
        let chain = certificates(cert)?;
        let secret = PrivateKeyDer::from_pem_file(key)
            .map_err(|error| anyhow!("cannot read a key in {}: {error}", key.display()))?;
        let client = client.with_client_auth_cert(chain.clone(), secret.clone_key());
        let client = speaking(client.with_context(fits)?, b"h2");
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, PROVIDER.clone())
            .allow_unauthenticated()
            .build()?;
        let server = || {
            ServerConfig::builder_with_provider(PROVIDER.clone())
                .with_safe_default_protocol_versions()
        };
        let grpc = server()?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), secret.clone_key())?;
        let http = server()?.with_no_client_auth().with_single_cert(chain, secret)?;
        let servers = (Arc::new(serving(grpc, b"h2")), Arc::new(serving(http, b"http/1.1")));
        Ok(Configs { client: Arc::new(client), server: Some(servers) })
    }
}

fn speaking(mut config: ClientConfig, protocol: &[u8]) -> ClientConfig {
    config.alpn_protocols = vec![protocol.to_vec()];
    config
}

fn serving(mut config: ServerConfig, protocol: &[u8]) -> ServerConfig {
    config.alpn_protocols = vec![protocol.to_vec()];
    config
}

fn authorities(ca: &Path) -> anyhow::Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for root in certificates(ca)? {
        roots.add(root).with_context(|| format!("{} vouches for nobody", ca.display()))?;
    }
    Ok(roots)
}

fn certificates(path: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let text = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let read: Result<Vec<_>, _> = CertificateDer::pem_reader_iter(Cursor::new(text)).collect();
    let read = read.map_err(|error| anyhow!("{} is no certificate: {error}", path.display()))?;
    anyhow::ensure!(!read.is_empty(), "there is no certificate in {}", path.display());
    Ok(read)
}

fn stamps(ca: &Path, own: Option<&(PathBuf, PathBuf)>) -> Vec<Stamp> {
    let stamp = |path: &Path| {
        let file = fs::metadata(path).ok()?;
        Some((file.modified().ok()?, file.len()))
    };
    let own = own.into_iter().flat_map(|(cert, key)| [&**cert, &**key]);
    [ca].into_iter().chain(own).map(stamp).collect()
}

/// What it holds is secret.
impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").field("ca", &self.0.ca).finish_non_exhaustive()
    }
}
