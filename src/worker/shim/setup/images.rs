//! Unpacks the images of Apptainer containers, and keeps them for later jobs of the same user.
//!
//! An image's [`Entry`] is named `KEY-VERSION`, where `KEY` stands for the user and the image's name. Its directory `data` belongs to
//! that user, who may have pulled it with private credentials and can change it.
//!
//! Image files are unpacked too. Mounting them needs FUSE, whose process would get the job's stop signal and pause with the job.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    os::{fd::IntoRawFd as _, unix::fs::MetadataExt as _},
    path::Path,
    process::{Command, Stdio},
};

use serde::{Deserialize, Serialize};

use super::command::{as_user, cannot, notice};
use super::key::hash;
use crate::data::attempt_dir::{DataDir, Launch, create_owned_dir, remove_tree};
use crate::data::cache;
use crate::data::datasets::{FILL_LOCK, contents, reset};
use crate::data::settings::apptainer::{Image, ImageConfig, Settings};
use crate::data::settings::setup::Entry;
use crate::system::account::Account;
use crate::system::env::JOB_USER;
use crate::system::sys::SingleThreaded;
use drigs_core::model::{Collect as _, Container, Pull, submit_context::Variables};

const ROOT: &str = "root";
const CONFIG: &str = "config.json";
/// The job's variables that Apptainer gets for a pull.
const REGISTRY_VARIABLES: [&str; 3] =
    ["APPTAINER_DOCKER_USERNAME", "APPTAINER_DOCKER_PASSWORD", "APPTAINER_NO_HTTPS"];
const MAX_ERROR_CHARS: usize = 600;

/// What the path of an image names.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Format {
    Directory,
    Sif,
    Squashfs,
}

/// Returns the unpacked image of `container`, and protects it from eviction for as long as this process or a descendant runs. Call
/// it in the job's process, before it gives up the worker's rights.
pub fn provide(
    proof: &SingleThreaded,
    launch: &Launch,
    settings: &Settings,
    container: &Container,
) -> Result<Image, String> {
    let provided = provide_entry(proof, launch, settings, container);
    match provided.map_err(|cause| format!("cannot use the image {}: {cause}", container.image))? {
        Some(entry) => {
            let dir = contents(&entry);
            Ok(Image { root: dir.join(ROOT), config: Some(dir.join(CONFIG)) })
        }
        None => Ok(Image { root: container.image.clone().into(), config: None }),
    }
}

/// Returns `None` for a directory, which is used in place.
fn provide_entry(
    proof: &SingleThreaded,
    launch: &Launch,
    settings: &Settings,
    container: &Container,
) -> Result<Option<Entry>, String> {
    let (image, account) = (&container.image, launch.account.as_ref());
    let Some(entry) = choose(proof, launch, &DataDir::at(&settings.data_dir), container)? else {
        return Ok(None);
    };
    let unwritable = |error| cannot("write to", entry.path(), &error);
    // The descriptor stays open until the processes that inherit it exit.
    let _ = entry.hold_across_exec().map_err(unwritable)?.into_raw_fd();
    launch.env.get(JOB_USER).map_or(Ok(()), |user| entry.set_owner(user)).map_err(unwritable)?;
    if entry.completed_at().is_some() {
        return Ok(Some(entry));
    }
    if container.pull == Pull::Never && !container.is_path() {
        return Err(String::from("this worker has not pulled it for you, and --pull is never"));
    }
    let wait = || notice(&format!("waiting for another task that fetches the image {image}"));
    let _lock = cache::lock(&entry.sibling(FILL_LOCK), wait).map_err(unwritable)?;
    if entry.completed_at().is_none() {
        let verb = if container.is_path() { "unpacking" } else { "pulling" };
        notice(&format!("{verb} the image {image} with Apptainer"));
        let dir = contents(&entry);
        reset(&entry).and_then(|()| create_owned_dir(&dir, account)).map_err(unwritable)?;
        let filled = as_user(proof, account, || unpack(launch, settings, container, &dir));
        let filled = filled.and_then(|()| entry.mark_complete().map_err(unwritable));
        // The periodic cleanup tries again.
        filled.inspect_err(|_| _ = remove_tree(entry.path()))?;
    }
    Ok(Some(entry))
}

/// Chooses the version of an image. All processes of an attempt get the same, even if the image changes meanwhile.
fn choose(
    proof: &SingleThreaded,
    launch: &Launch,
    data: &DataDir,
    container: &Container,
) -> Result<Option<Entry>, String> {
    let account = launch.account.as_ref();
    let key = hash(&(launch.env.get(JOB_USER), account.map(|it| it.uid), &container.image));
    let record = data.attempt(launch.attempt).path().join(format!("image-{key}"));
    let unwritable = |error| cannot("write to", &record, &error);
    let _lock = cache::lock(&record, || ()).map_err(unwritable)?;
    let mut version = fs::read_to_string(&record).map_err(unwritable)?;
    if version.is_empty() {
        version = match container.pull {
            _ if container.is_path() => {
                match as_user(proof, account, || inspect(Path::new(&container.image)))? {
                    (Format::Directory, _) => return Ok(None),
                    (Format::Sif | Format::Squashfs, version) => version,
                }
            }
            Pull::Always => launch.attempt.task.job.to_string(),
            Pull::Missing | Pull::Never => {
                cache::newest_image(data, &key).unwrap_or_else(|| String::from("0"))
            }
        };
        fs::write(&record, &version).map_err(unwritable)?;
    }
    Ok(Some(Entry::of_image(data, &key, &version)))
}

/// Returns the format of the image at `path`, and a version that changes with the file.
fn inspect(path: &Path) -> Result<(Format, String), String> {
    let unreadable = |error| cannot("read", path, &error) + "; the path must exist on the worker";
    let it = fs::metadata(path).map_err(unreadable)?;
    let mut start = Vec::new();
    if it.is_file() {
        File::open(path).and_then(|it| it.take(64).read_to_end(&mut start)).map_err(unreadable)?;
    }
    // Apptainer would run any other file as a build script.
    let format = match start.get(32..41) {
        _ if it.is_dir() => Format::Directory,
        Some(b"SIF_MAGIC") => Format::Sif,
        _ if start.starts_with(b"hsqs") => Format::Squashfs,
        _ => return Err(String::from("it is not a SIF file, a SquashFS file or a directory")),
    };
    Ok((format, hash(&(it.ino(), it.len(), it.mtime(), it.ctime(), it.ctime_nsec()))))
}

/// Writes [`ROOT`] and [`CONFIG`] into `dir`. Call it as the job's user.
fn unpack(
    launch: &Launch,
    settings: &Settings,
    container: &Container,
    dir: &Path,
) -> Result<(), String> {
    let unwritable = |error| cannot("write to", dir, &error);
    // Each try has its own directory, because the Apptainer of a killed job may still be writing.
    let temporary = dir.join(format!("{:x}", rand::random::<u64>()));
    fs::create_dir(&temporary).map_err(unwritable)?;
    let (image, root) = (&container.image, temporary.join(ROOT));
    let format = container.is_path().then(|| inspect(Path::new(image))).transpose()?;
    let mut command = Command::new(&settings.apptainer.program);
    command.args(["--silent", "--nocolor", "build", "--fix-perms", "--sandbox"]).arg(&root);
    command.arg(if format.is_some() { image.clone() } else { format!("docker://{image}") });
    command
        .env_clear()
        .envs(&settings.pull_variables)
        .envs(launch.account.iter().flat_map(Account::env));
    command.envs(REGISTRY_VARIABLES.iter().filter_map(|name| launch.env.get_key_value(*name)));
    command.envs(settings.apptainer.environment());
    command.envs(["APPTAINER_TMPDIR", "APPTAINER_CACHEDIR"].map(|name| (name, &temporary)));
    let output = command.current_dir(dir).stdin(Stdio::null()).output();
    let output = output.map_err(|error| cannot("run", &settings.apptainer.program, &error))?;
    if !output.status.success() {
        let text = String::from_utf8_lossy(&output.stderr);
        let words = Vec::from_iter(text.split_whitespace()).join(" ");
        let cause = String::from_iter(words.chars().take(MAX_ERROR_CHARS));
        return Err(format!("`apptainer build` failed ({}): {cause}", output.status));
    }
    let config = match format {
        None => oci_config(&temporary.join("cache/blob"))
            .map_err(|error| format!("cannot read its configuration: {error}"))?,
        Some((Format::Squashfs, _)) => enroot_config(&root),
        Some((Format::Sif | Format::Directory, _)) => ImageConfig::default(),
    };
    let json = serde_json::to_vec(&config).expect("the keys are strings");
    fs::write(dir.join(CONFIG), json).map_err(unwritable)?;
    fs::rename(root, dir.join(ROOT)).and_then(|()| remove_tree(&temporary)).map_err(unwritable)
}

/// Reads the configuration of the only image in an OCI image layout.
fn oci_config(layout: &Path) -> io::Result<ImageConfig> {
    let read = |path: &str| -> io::Result<serde_json::Value> {
        Ok(serde_json::from_slice(&fs::read(layout.join(path))?)?)
    };
    let follow = |descriptor: &serde_json::Value| {
        let digest = descriptor["digest"].as_str().ok_or(io::ErrorKind::InvalidData)?;
        read(&format!("blobs/{}", digest.replace(':', "/")))
    };
    let manifest = follow(&read("index.json")?["manifests"][0])?;
    let config = Option::deserialize(&follow(&manifest["config"])?["config"])?;
    Ok(config.unwrap_or_default())
}

/// Enroot, which makes the images of Slurm's Pyxis plugin, stores their variables in `/etc/environment`.
fn enroot_config(root: &Path) -> ImageConfig {
    let path = root.join("etc/environment");
    // A link would be resolved on the host.
    let is_inside =
        path.canonicalize().ok() == root.canonicalize().ok().map(|it| it.join("etc/environment"));
    let text = fs::read_to_string(path).ok().filter(|_| is_inside).unwrap_or_default();
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let variables: Variables = lines
        .filter_map(|line| line.split_once('='))
        .map(|(name, value)| {
            let unquoted = value.strip_prefix('"').and_then(|it| it.strip_suffix('"'));
            (name.to_owned(), unquoted.unwrap_or(value).to_owned())
        })
        .filter(|(name, _)| name != "HOME")
        .into_map();
    ImageConfig { variables, ..ImageConfig::default() }
}
