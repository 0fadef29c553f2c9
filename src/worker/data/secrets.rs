//! Passes a job's secrets from the agent to the job's environment, without writing them to disk or to a command line.

use std::{
    fs::File,
    io::{self, Write as _},
    os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd},
    os::unix::fs::FileExt as _,
    sync::Arc,
};

use rustix::fs::{MemfdFlags, memfd_create};

use super::attempt_dir::Launch;
use crate::system::env::affects_client;
use drigs_core::model::{Collect as _, submit_context::Variables};

/// Prefixes of the environment variables that identify a job and select its GPUs. A secret may not have such a name.
const RESERVED: [&str; 3] = ["DRIGS_", "CUDA_VISIBLE_DEVICES", "NVIDIA_VISIBLE_DEVICES"];

/// A job's secret environment variables, stored as `NAME=VALUE\0` entries in an in-memory file.
///
/// Using a file keeps the secrets out of the memory of the launcher process, which only passes on the descriptor. The launcher
/// forks the supervisors of all jobs, and each would otherwise inherit a copy of other jobs' secrets.
#[derive(Clone, Debug)]
pub struct SecretEnv(Arc<File>);

impl SecretEnv {
    /// Writes a job's secret environment variables to a new in-memory file.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidInput`] if a name is reserved, or a value is not text.
    pub fn new<'a>(variables: impl IntoIterator<Item = (&'a str, &'a [u8])>) -> io::Result<Self> {
        let env = SecretEnv(Arc::new(memory_file()?));
        for (name, value) in variables {
            let is_valid = |byte: u8| byte.is_ascii_graphic() && byte != b'=';
            if !name.bytes().all(is_valid) || RESERVED.iter().any(|it| name.starts_with(it)) {
                return Err(invalid(
                    name,
                    "the secret's name is reserved or invalid; choose another name",
                ));
            }
            if value.contains(&0) || std::str::from_utf8(value).is_err() {
                return Err(invalid(
                    name,
                    "the secret contains a NUL byte or invalid UTF-8; encode it with base64",
                ));
            }
            env.add(name, value)?;
        }
        Ok(env)
    }

    /// Adds a variable without checking it. Use it only for variables that DRIGS sets itself.
    pub fn add(&self, name: &str, value: &[u8]) -> io::Result<()> {
        [name.as_bytes(), b"=", value, b"\0"].iter().try_for_each(|it| (&*self.0).write_all(it))
    }

    /// Reads a job's secret environment variables from the in-memory file whose descriptor another process has sent.
    pub fn read(descriptor: OwnedFd) -> io::Result<Variables> {
        let file = File::from(descriptor);
        let mut bytes = vec![0; file.metadata()?.len() as usize];
        file.read_exact_at(&mut bytes, 0)?;
        let text = String::from_utf8_lossy(&bytes);
        let entries = text.split('\0').filter_map(|entry| entry.split_once('='));
        Ok(entries.map(|(name, value)| (name.to_owned(), value.to_owned())).into_map())
    }
}

impl AsFd for SecretEnv {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Adds secrets to a job's environment. For a container job, also returns a file that must stay open until Docker has read it.
///
/// Most secrets reach a container through the Docker client's own environment. Those that would affect the client, such as
/// `HTTPS_PROXY`, are written to the returned in-memory file instead, which is passed as `--env-file`. Their values cannot contain
/// line breaks.
pub fn add_to(launch: &mut Launch, secrets: Variables) -> io::Result<Option<File>> {
    let Some(container) = launch.container.as_ref().filter(|_| !secrets.is_empty()) else {
        launch.env.extend(secrets);
        return Ok(None);
    };
    let mut file = memory_file()?;
    let mut flags =
        vec![format!("--env-file=/proc/{}/fd/{}", std::process::id(), file.as_raw_fd())];
    for (name, value) in secrets {
        container.remove_run_flags(&mut launch.argv, &format!("--env={name}="));
        // Keys have several lines, and `ssh` reads no variable with such a name.
        let is_ssh_key = name.starts_with("SSH_") && name.ends_with("_KEY");
        if is_ssh_key || !affects_client(&name) {
            flags.push(format!("--env={name}"));
            launch.env.insert(name, value);
        } else if value.contains(['\n', '\r']) {
            return Err(invalid(
                &name,
                "the secret has several lines, which Docker cannot pass in an environment variable of that name; choose another name",
            ));
        } else {
            writeln!(file, "{name}={value}")?;
        }
    }
    container.add_run_flags(&mut launch.argv, flags);
    Ok(Some(file))
}

fn memory_file() -> io::Result<File> {
    Ok(memfd_create("drigs-secrets", MemfdFlags::CLOEXEC)?.into())
}

fn invalid(name: &str, problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("cannot use the secret {name}: {problem}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_can_be_read_again_when_a_start_request_is_repeated() {
        let secrets = SecretEnv::new([("KEY", "a=b\né".as_bytes()), ("EMPTY", &[][..])]).unwrap();
        for _ in 0..2 {
            let read = SecretEnv::read(secrets.as_fd().try_clone_to_owned().unwrap()).unwrap();
            assert_eq!((read.len(), &*read["KEY"], &*read["EMPTY"]), (2, "a=b\né", ""));
        }
    }

    #[test]
    fn reserved_names_and_binary_values_are_rejected() {
        for (name, byte) in [("NVIDIA_VISIBLE_DEVICES", b'0'), ("A=B", b'0'), ("A", 0), ("A", 255)]
        {
            let error = SecretEnv::new([(name, &[byte][..])]).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "{name}");
        }
    }
}
