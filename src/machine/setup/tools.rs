//! Installs the package managers that `--project` needs.

use std::{
    fs::{self, Permissions},
    io::{self, Cursor, Read},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use ring::digest::{SHA256, digest};
use tokio::process::Command;

use crate::{
    layout::{Layout, Readers, create_dir},
    note,
    process::output,
    records::Env,
};
use drigs_worker::system::{network::CERTIFICATES, programs};

/// The directories that are on the `PATH` of every service.
const SYSTEM_DIRS: [&str; 2] = ["/usr/local/bin", "/usr/bin"];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(900);
const MAX_SIZE: usize = 128 << 20;

/// A wheel or a conda package.
#[derive(Clone, Copy)]
struct Package<'a> {
    url: &'a str,
    sha256: &'a str,
    /// The program's path in the package.
    path: &'a str,
}

fn package(name: &str) -> Option<Package<'static>> {
    const UV: &str = "uv-0.12.21.data/scripts/uv";
    match (name, std::env::consts::ARCH) {
        ("uv", "x86_64") => Some(Package {
            url: "https://files.pythonhosted.org/packages/c6/2b/8700206efe193fc279fe32c11ab9a502c8364e7882e3f6f36a00a6cc8af7/uv-0.12.21-py3-none-manylinux_2_17_x86_64.manylinux2014_x86_64.whl",
            sha256: "0083454d25479f1cd03547c8c98c235b4af92bd07f0e61c3eae5d1cbb0c1834c",
            path: UV,
        }),
        ("uv", "aarch64") => Some(Package {
            url: "https://files.pythonhosted.org/packages/c2/5a/09c78f5864c33958cd6d2682f71cd03d44265669a5c3cd426abecc369000/uv-0.12.21-py3-none-manylinux_2_28_aarch64.whl",
            sha256: "fcd28fd87972f677f0e12d577842deb5d445adf36bcd4cd1ebaaec4c67788d7f",
            path: UV,
        }),
        ("pixi", "x86_64") => Some(Package {
            url: "https://conda.anaconda.org/conda-forge/linux-64/pixi-0.69.0-ha759004_0.conda",
            sha256: "b6426645b55f1a20c1160635d6e2bf336889a0ccbb5db84481469c6947d9de08",
            path: "bin/pixi",
        }),
        ("micromamba", "x86_64") => Some(Package {
            url: "https://conda.anaconda.org/conda-forge/linux-64/micromamba-2.9.0-0.tar.bz2",
            sha256: "8761c382127e6363bd9e0a2451aa3ef90d071a79133f736e2f759a3bf13040dd",
            path: "bin/micromamba",
        }),
        ("micromamba", "aarch64") => Some(Package {
            url: "https://conda.anaconda.org/conda-forge/linux-aarch64/micromamba-2.9.0-0.tar.bz2",
            sha256: "e705ffeed90ce0659eb546e4b1e1028c9eaf0bc9cc854867b19ac5ce0ba5852f",
            path: "bin/micromamba",
        }),
        _ => None,
    }
}

/// Installs the programs that the machine lacks, or has only in an unsupported version. A failure is only a warning, because other jobs do not need them.
/// `network` has the machine's proxies and certificates.
pub async fn install_missing(layout: &Layout, network: &Env) {
    let install = async |name: &'static str| {
        let target = layout.tools().join(name);
        let system = SYSTEM_DIRS.map(|dir| Path::new(dir).join(name));
        if system.iter().chain([&target]).any(|it| programs::is_supported(name, it)) {
            return;
        }
        note(format!("installing {name}, which builds the environments of --project jobs"));
        let installed = async {
            let package = package(name).context("DRIGS knows no build for this processor")?;
            create_dir(&layout.tools(), Readers::Everyone)?;
            install(package, &target, network).await
        };
        if let Err(error) = installed.await {
            note(format!(
                "warning: cannot install {name}: {error:#}. Jobs that need it may be unable to run here. To fix that, run this command again, or put {name} into /usr/local/bin and restart the worker"
            ));
        }
    };
    futures::future::join_all(programs::NAMES.map(install)).await;
}

/// Creates `target` only if the package is the expected one and its program runs here.
async fn install(package: Package<'_>, target: &Path, network: &Env) -> anyhow::Result<()> {
    let bytes = download(package.url, network).await?;
    ensure!(
        sha256(&bytes) == package.sha256,
        "the download from {} has the wrong checksum",
        package.url
    );
    let mut file = tempfile::NamedTempFile::new_in(target.with_file_name(""))?;
    extract(&bytes, package.path, file.as_file_mut())?;
    file.as_file().set_permissions(Permissions::from_mode(0o755))?;
    file.as_file().sync_all()?;
    // A file that is open for writing cannot be executed.
    let path = file.into_temp_path();
    output(Command::new(&path).arg("--version")).await.context("it does not run here")?;
    Ok(path.persist(target)?)
}

fn sha256(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(digest(&SHA256, bytes).as_ref())
}

async fn download(url: &str, network: &Env) -> anyhow::Result<Vec<u8>> {
    // This fails only if a provider is already installed.
    #[expect(deprecated, reason = "the post-quantum provider needs cmake to build")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut builder = reqwest::Client::builder().connect_timeout(CONNECT_TIMEOUT);
    let get = |name: &str| network.get(name).or_else(|| network.get(&name.to_uppercase()));
    // Otherwise the command's own variables apply, which can have a password.
    if let Some(proxy) = get("https_proxy").or_else(|| get("all_proxy")) {
        let bypass = get("no_proxy").and_then(|it| reqwest::NoProxy::from_string(it));
        builder = builder.proxy(reqwest::Proxy::https(proxy)?.no_proxy(bypass));
    }
    let files = CERTIFICATES.iter().filter_map(|it| network.get(*it));
    for file in files.filter(|it| Path::new(it).is_file()) {
        let pem = fs::read(file).with_context(|| format!("cannot read {file}"))?;
        builder = builder.tls_certs_merge(reqwest::Certificate::from_pem_bundle(&pem)?);
    }
    let client = builder.read_timeout(READ_TIMEOUT).timeout(TIMEOUT).build()?;
    let (mut response, mut bytes) = (client.get(url).send().await?.error_for_status()?, Vec::new());
    while let Some(chunk) = response.chunk().await? {
        bytes.extend(chunk);
        ensure!(bytes.len() <= MAX_SIZE, "the download from {url} is too large");
    }
    Ok(bytes)
}

/// Copies the file `path` of a package. A conda package is a `.tar.bz2`, or a zip archive with its files in `pkg-*.tar.zst`.
fn extract(package: &[u8], path: &str, to: &mut fs::File) -> anyhow::Result<()> {
    if package.starts_with(b"BZh") {
        return extract_tar(&mut bzip2::read::MultiBzDecoder::new(package), path, to);
    }
    let mut zip = zip::ZipArchive::new(Cursor::new(package))?;
    let inner =
        zip.file_names().flatten().find(|it| it.starts_with("pkg-")).map(|it| it.to_string());
    let Some(inner) = inner else { return Ok(io::copy(&mut zip.by_name(path)?, to).map(drop)?) };
    extract_tar(&mut zstd::Decoder::new(zip.by_name(&inner)?)?, path, to)
}

fn extract_tar(archive: &mut dyn Read, path: &str, to: &mut fs::File) -> anyhow::Result<()> {
    let mut archive = tar::Archive::new(archive);
    let found = archive.entries()?.flatten().find(|it| *it.path_bytes() == *path.as_bytes());
    io::copy(&mut found.with_context(|| format!("the package has no {path}"))?, to)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    fn zip(name: &str, contents: &[u8]) -> Vec<u8> {
        let mut zip = zip::ZipWriter::new(Cursor::new(Vec::new()));
        zip.start_file(name, zip::write::SimpleFileOptions::default()).unwrap();
        zip.write_all(contents).unwrap();
        zip.finish().unwrap().into_inner()
    }

    fn tar(name: &str, contents: &[u8]) -> Vec<u8> {
        let (mut tar, mut header) = (tar::Builder::new(Vec::new()), tar::Header::new_gnu());
        header.set_size(contents.len() as u64);
        tar.append_data(&mut header, name, contents).unwrap();
        tar.into_inner().unwrap()
    }

    fn conda(name: &str, contents: &[u8]) -> Vec<u8> {
        zip("pkg-a.tar.zst", &zstd::encode_all(&tar(name, contents)[..], 0).unwrap())
    }

    fn tar_bz2(name: &str, contents: &[u8]) -> Vec<u8> {
        let mut encoder = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
        encoder.write_all(&tar(name, contents)).unwrap();
        encoder.finish().unwrap()
    }

    async fn serve(status: u16, body: Vec<u8>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            let head = format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n", body.len());
            stream.write_all(&[head.as_bytes(), &body].concat()).await.unwrap();
        });
        url
    }

    #[tokio::test]
    async fn only_a_verified_program_that_runs_is_installed() {
        let (works, fails) = (b"#!/bin/sh\n".as_slice(), b"#!/bin/sh\necho no libssl >&2; false");
        for (status, package, is_changed, error) in [
            (200, zip("bin/a", works), false, None),
            (200, tar_bz2("bin/a", works), false, None),
            (200, conda("bin/a", works), false, None),
            (200, zip("bin/a", works), true, Some("has the wrong checksum")),
            (200, conda("bin/a", fails), false, Some("it does not run here: no libssl")),
            (403, Vec::new(), false, Some("client error (403")),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let sha256 = sha256(&package[usize::from(is_changed)..]);
            let url = serve(status, package).await;
            let package = Package { url: &url, sha256: &sha256, path: "bin/a" };
            let result = install(package, &dir.path().join("a"), &Env::new()).await;
            match (result.map_err(|it| format!("{it:#}")), error) {
                (Ok(()), None) => assert_eq!(fs::read(dir.path().join("a")).unwrap(), works),
                (Err(text), Some(error)) => {
                    assert!(text.contains(error), "{text}");
                    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
                }
                other => panic!("{other:?}"),
            }
        }
    }

    #[tokio::test]
    async fn a_download_uses_the_machines_proxy() {
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let network =
            Env::from([("HTTPS_PROXY".into(), format!("http://{}", proxy.local_addr().unwrap()))]);
        let request = async {
            let mut start = [0; 27];
            proxy.accept().await.unwrap().0.read_exact(&mut start).await.unwrap();
            start
        };
        let both = async { tokio::join!(download("https://package.invalid/a", &network), request) };
        let (result, request) = tokio::time::timeout(READ_TIMEOUT, both).await.unwrap();
        assert!(result.is_err());
        assert_eq!(&request, b"CONNECT package.invalid:443");
    }
}
