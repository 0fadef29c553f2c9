//! Finds the groups that a job needs in order to open the GPUs' device nodes, such as `video` and `render`.

use std::{
    os::unix::fs::{FileTypeExt as _, MetadataExt as _},
    path::Path,
};

use crate::system::account::Account;

/// Directories below `/dev`, each with the prefix of its nodes' names. The last two are those of Jetson.
const NODES: [(&str, &str); 5] = [
    ("", "nvidia"),
    ("nvidia-caps", "nvidia"),
    ("dri", "renderD"),
    ("", "nvmap"),
    ("", "nvhost-gpu"),
];

/// Never adds root's group. The nodes of a mock driver are beside its `library`.
pub fn add(account: &mut Account, library: Option<&Path>) {
    let devices = library.and_then(Path::parent).unwrap_or(Path::new("/dev"));
    for (dir, prefix) in NODES {
        let entries = devices.join(dir).read_dir().into_iter().flatten().flatten();
        let nodes =
            entries.filter(|it| it.file_name().as_encoded_bytes().starts_with(prefix.as_bytes()));
        for node in
            nodes.filter_map(|it| it.metadata().ok()).filter(|it| it.file_type().is_char_device())
        {
            let needs_group = node.mode() & 0o060 == 0o060 && node.mode() & 0o006 != 0o006;
            if needs_group && node.gid() != 0 && !account.groups.contains(&node.gid()) {
                account.groups.push(node.gid());
            }
        }
    }
}
