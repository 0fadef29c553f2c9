//! The SFTP server of a job without a container: version 3 of the protocol, as OpenSSH speaks it (its file `PROTOCOL`, section 4).
//!
//! It runs as a command of the job, so it has the job's user, working directory, umask and mounts.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions, ReadDir},
    io::{self, ErrorKind, Read as _, Write as _},
    os::fd::{AsFd as _, AsRawFd as _},
    os::unix::fs::{
        DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _,
        PermissionsExt as _, chown, symlink,
    },
    path::{Path, PathBuf},
};

use bytes::{Buf as _, Bytes};
use russh_sftp::{
    de,
    extensions::{EXPAND_PATH, FSYNC, HARDLINK, STATVFS, Statvfs},
    protocol::{
        self, Attrs, Data, Extended, ExtendedReply, FileAttributes, Name, Packet, StatusCode,
        Version,
    },
    ser,
};
use rustix::fs::{AtFlags, CWD, FileType, Timespec, Timestamps, statvfs, utimensat};

use crate::system::sys::{self, error_text};
use drigs_client::telemetry::print_stderr;

/// The command-line argument that makes the worker's executable run as an SFTP server on stdin and stdout.
pub const ARGUMENT: &str = "__sftp";
const POSIX_RENAME: &str = "posix-rename@openssh.com";
/// The extensions, with their versions.
const EXTENSIONS: [(&str, &str); 5] =
    [(POSIX_RENAME, "1"), (HARDLINK, "1"), (FSYNC, "1"), (EXPAND_PATH, "1"), (STATVFS, "2")];
/// OpenSSH's limit for a message.
const MAX_PACKET_BYTES: u32 = 256 << 10;
const MAX_READ_BYTES: u32 = MAX_PACKET_BYTES - 1024;
const ENTRIES_PER_REPLY: usize = 100;

/// The client's open files and directories, by handle.
#[derive(Default)]
struct Server {
    files: BTreeMap<String, File>,
    dirs: BTreeMap<String, ReadDir>,
    handles_issued: u64,
}

/// If this process was started as the SFTP server, serves the client and exits. Otherwise returns at once.
pub fn run_if_asked() {
    let Some(mut arguments) = sys::helper_arguments(ARGUMENT) else { return };
    let start = expand_home(Path::new(&arguments.next().unwrap_or_else(|| ".".into())));
    let result = start.and_then(env::set_current_dir).and_then(|()| Server::default().serve());
    let result = result.inspect_err(|it| print_stderr(format_args!("drigs: SFTP failed: {it}")));
    sys::exit_now(result.is_err().into())
}

impl Server {
    fn serve(&mut self) -> io::Result<()> {
        let mut input = io::stdin().lock();
        // `Stdout` would split the replies at line breaks.
        let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let mut length = [0; 4];
        while input.read(&mut length[..1])? > 0 {
            input.read_exact(&mut length[1..])?;
            let length = u32::from_be_bytes(length);
            if length > MAX_PACKET_BYTES {
                return Err(io::Error::other("a request exceeds 256 KiB; use a smaller buffer"));
            }
            let mut bytes = vec![0; length as usize];
            input.read_exact(&mut bytes)?;
            let id = bytes.get(1..5).map_or(0, |mut id| id.get_u32());
            let reply = match Packet::try_from(&mut Bytes::from(bytes)) {
                Ok(request) => self.answer(id, request).unwrap_or_else(|it| failure(id, &it)),
                Err(_) => Packet::error(id, StatusCode::BadMessage),
            };
            output.write_all(&Bytes::try_from(reply).map_err(io::Error::other)?)?;
        }
        Ok(())
    }

    fn answer(&mut self, id: u32, request: Packet) -> io::Result<Packet> {
        let attrs = |metadata| Ok(Attrs { id, attrs: attributes(&metadata) }.into());
        match request {
            Packet::Init(_) => {
                let extensions = EXTENSIONS.map(|(name, it)| (name.into(), it.into())).into();
                return Ok(Version { extensions, ..Version::new() }.into());
            }
            Packet::Open(it) => {
                let mode = it.attrs.permissions.unwrap_or(0o666);
                let file = OpenOptions::from(it.pflags).mode(mode).open(path(&it.filename)?)?;
                let handle = self.new_handle();
                self.files.insert(handle.clone(), file);
                return Ok(protocol::Handle { id, handle }.into());
            }
            Packet::OpenDir(it) => {
                let (dir, handle) = (fs::read_dir(path(&it.path)?)?, self.new_handle());
                self.dirs.insert(handle.clone(), dir);
                return Ok(protocol::Handle { id, handle }.into());
            }
            Packet::Read(it) => {
                let mut data = vec![0; it.len.min(MAX_READ_BYTES) as usize];
                let count = self.file(&it.handle)?.read_at(&mut data, it.offset)?;
                if count == 0 && it.len > 0 {
                    return Ok(Packet::error(id, StatusCode::Eof));
                }
                data.truncate(count);
                return Ok(Data { id, data }.into());
            }
            Packet::ReadDir(it) => return self.list(id, &it.handle),
            Packet::Stat(it) => return attrs(fs::metadata(path(&it.path)?)?),
            Packet::Lstat(it) => return attrs(fs::symlink_metadata(path(&it.path)?)?),
            Packet::Fstat(it) => return attrs(self.file(&it.handle)?.metadata()?),
            Packet::RealPath(it) => return Ok(name(id, &resolve(path(&it.path)?)?)),
            Packet::ReadLink(it) => return Ok(name(id, &fs::read_link(path(&it.path)?)?)),
            Packet::Extended(it) => return self.extended(it),
            Packet::Close(it) => match self.files.remove(&it.handle) {
                // A network file system may report a failed write only here.
                Some(file) => nix::unistd::close(file)?,
                None => drop(self.dirs.remove(&it.handle).ok_or_else(unknown_handle)?),
            },
            Packet::Write(it) => self.file(&it.handle)?.write_all_at(&it.data, it.offset)?,
            Packet::SetStat(it) => set_attributes(path(&it.path)?, &it.attrs, None)?,
            Packet::FSetStat(it) => {
                let file = self.file(&it.handle)?;
                let link = format!("/proc/self/fd/{}", file.as_raw_fd());
                set_attributes(link.as_ref(), &it.attrs, Some(file))?;
            }
            Packet::Remove(it) => fs::remove_file(path(&it.filename)?)?,
            Packet::MkDir(it) => {
                let mode = it.attrs.permissions.unwrap_or(0o777);
                DirBuilder::new().mode(mode).create(path(&it.path)?)?;
            }
            Packet::RmDir(it) => fs::remove_dir(path(&it.path)?)?,
            Packet::Rename(it) if fs::symlink_metadata(path(&it.newpath)?).is_ok() => {
                return Err(ErrorKind::AlreadyExists.into());
            }
            Packet::Rename(it) => fs::rename(path(&it.oldpath)?, path(&it.newpath)?)?,
            // Clients follow OpenSSH, which sends the two paths in the opposite order of the specification.
            Packet::Symlink(it) => symlink(path(&it.linkpath)?, path(&it.targetpath)?)?,
            _ => return Ok(Packet::error(id, StatusCode::BadMessage)),
        }
        Ok(Packet::error(id, StatusCode::Ok))
    }

    fn extended(&self, Extended { id, request, data }: Extended) -> io::Result<Packet> {
        let mut data = Bytes::from(data);
        let mut next = || de::from_bytes::<String>(&mut data).map_err(io::Error::other);
        match request.as_str() {
            POSIX_RENAME => fs::rename(path(&next()?)?, path(&next()?)?)?,
            HARDLINK => fs::hard_link(path(&next()?)?, path(&next()?)?)?,
            FSYNC => self.file(&next()?)?.sync_all()?,
            EXPAND_PATH => return Ok(name(id, &resolve(&expand_home(path(&next()?)?)?)?)),
            STATVFS => {
                let data = ser::to_bytes(&file_system(path(&next()?)?)?);
                return Ok(
                    ExtendedReply { id, data: data.map_err(io::Error::other)?.into() }.into()
                );
            }
            _ => return Ok(Packet::error(id, StatusCode::OpUnsupported)),
        }
        Ok(Packet::error(id, StatusCode::Ok))
    }

    fn list(&mut self, id: u32, handle: &str) -> io::Result<Packet> {
        let dir = self.dirs.get_mut(handle).ok_or_else(unknown_handle)?;
        let mut files = Vec::new();
        while files.len() < ENTRIES_PER_REPLY
            && let Some(entry) = dir.next().transpose()?
        {
            let metadata = match entry.metadata() {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                other => other?,
            };
            let name = entry.file_name().to_string_lossy().into_owned();
            let mut file = protocol::File::new(name, attributes(&metadata));
            // The library knows only two file types.
            file.longname.replace_range(..1, type_letter(&metadata));
            files.push(file);
        }
        Ok(match files.is_empty() {
            true => Packet::error(id, StatusCode::Eof),
            false => Name { id, files }.into(),
        })
    }

    fn new_handle(&mut self) -> String {
        self.handles_issued += 1;
        self.handles_issued.to_string()
    }

    fn file(&self, handle: &str) -> io::Result<&File> {
        self.files.get(handle).ok_or_else(unknown_handle)
    }
}

fn unknown_handle() -> io::Error {
    io::Error::other("unknown handle")
}

fn failure(id: u32, error: &io::Error) -> Packet {
    let code = match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => StatusCode::NoSuchFile,
        ErrorKind::PermissionDenied => StatusCode::PermissionDenied,
        _ => StatusCode::Failure,
    };
    // OpenSSH's clients print only the code, which is "Failure" for all of these.
    if let ErrorKind::StorageFull
    | ErrorKind::QuotaExceeded
    | ErrorKind::ReadOnlyFilesystem
    | ErrorKind::InvalidFilename = error.kind()
    {
        print_stderr(format_args!("drigs: {}", error_text(error)));
    }
    Packet::status(id, code, &error_text(error), "en")
}

/// Checks a path from the client. The library has replaced invalid UTF-8 in it, which would silently name another file.
fn path(text: &str) -> io::Result<&Path> {
    if text.contains(char::REPLACEMENT_CHARACTER) {
        let message = format!("the name {text:?} is not UTF-8; copy it with rsync or tar");
        return Err(io::Error::new(ErrorKind::InvalidFilename, message));
    }
    Ok(Path::new(text))
}

/// Returns the canonical form of `path`, whose last component need not exist.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    let path = Path::new(".").join(path);
    path.canonicalize().or_else(|error| match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) if error.kind() == ErrorKind::NotFound => {
            Ok(parent.canonicalize()?.join(name))
        }
        _ => Err(error),
    })
}

/// Replaces a leading `~` with the job's `HOME`.
fn expand_home(path: &Path) -> io::Result<PathBuf> {
    let Ok(rest) = path.strip_prefix("~") else { return Ok(path.to_owned()) };
    Ok(env::home_dir().ok_or(ErrorKind::NotFound)?.join(rest))
}

fn name(id: u32, path: &Path) -> Packet {
    Name { id, files: vec![protocol::File::dummy(path.to_string_lossy())] }.into()
}

/// The library's own conversion marks links and devices as regular files.
fn attributes(metadata: &Metadata) -> FileAttributes {
    FileAttributes { permissions: Some(metadata.mode()), ..metadata.into() }
}

fn type_letter(metadata: &Metadata) -> &'static str {
    match FileType::from_raw_mode(metadata.mode()) {
        FileType::Directory => "d",
        FileType::Symlink => "l",
        FileType::Fifo => "p",
        FileType::Socket => "s",
        FileType::CharacterDevice => "c",
        FileType::BlockDevice => "b",
        FileType::RegularFile | FileType::Unknown => "-",
    }
}

/// Changes the file at `path`. If the client has it `open`, that descriptor may truncate it even if its mode forbids writing.
fn set_attributes(path: &Path, attrs: &FileAttributes, open: Option<&File>) -> io::Result<()> {
    match (attrs.size, open) {
        (Some(size), Some(file)) => file.set_len(size)?,
        (Some(size), None) => File::options().write(true).open(path)?.set_len(size)?,
        (None, _) => {}
    }
    if attrs.uid.is_some() {
        chown(path, attrs.uid, attrs.gid)?;
    }
    if let Some(mode) = attrs.permissions {
        fs::set_permissions(path, Permissions::from_mode(mode & 0o7777))?;
    }
    if let Some(times) = attrs.atime.zip(attrs.mtime) {
        let [last_access, last_modification] =
            <[u32; 2]>::from(times).map(|it| Timespec { tv_sec: it.into(), tv_nsec: 0 });
        utimensat(CWD, path, &Timestamps { last_access, last_modification }, AtFlags::empty())?;
    }
    Ok(())
}

fn file_system(path: &Path) -> io::Result<Statvfs> {
    let it = statvfs(path)?;
    Ok(Statvfs {
        block_size: it.f_bsize,
        fragment_size: it.f_frsize,
        blocks: it.f_blocks,
        blocks_free: it.f_bfree,
        blocks_avail: it.f_bavail,
        inodes: it.f_files,
        inodes_free: it.f_ffree,
        inodes_avail: it.f_favail,
        fs_id: it.f_fsid,
        // The protocol knows read-only and no-setuid, with Linux's values.
        flags: it.f_flag.bits() & 0b11,
        name_max: it.f_namemax,
    })
}
