//! The walker, the extractor, tar archives and copies from running jobs.

use std::{
    fs,
    io::Read,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
};

use rustix::fs::{CWD, Mode, mkfifoat};
use tempfile::TempDir;

use super::support::{Item, add_all, assert_fails, directory, file, link, sample};
use crate::blob::{
    Entry, Extractor, Limits, Result, Root, Sink, TarWriter, WalkOptions, Walked,
    live::receive_files, open_dir, read_tar, serve_files, walk,
};

fn extract(path: &Path, items: &[Item], limits: Limits) -> Result<()> {
    let mut extractor = Extractor::new(&open_dir(path)?, limits)?;
    add_all(items, &mut extractor)?;
    extractor.finish()
}

fn create(items: &[Item]) -> TempDir {
    let root = TempDir::new().unwrap();
    extract(root.path(), items, Limits::default()).unwrap();
    root
}

fn read(root: &Path, paths: &[&str]) -> (Vec<Item>, Walked) {
    let paths: Vec<PathBuf> = paths.iter().map(PathBuf::from).collect();
    let mut items: Vec<Item> = Vec::new();
    let walked = walk(&open_dir(root).unwrap(), &paths, WalkOptions::default(), &mut items);
    (items, walked.unwrap())
}

fn untar(mut archive: &[u8], limits: Limits) -> Result<Vec<Item>> {
    let mut items: Vec<Item> = Vec::new();
    read_tar(&mut archive, limits, &mut items).map(|()| items)
}

#[test]
fn directories_and_archives_round_trip() {
    let long = "n".repeat(200);
    let items = [vec![link("a", &long), file(format!("b{long}"), "x")], sample()].concat();
    assert_eq!(read(create(&items).path(), &[".", "out"]).0, items);
    let mut archive: Vec<u8> = Vec::new();
    let mut writer = TarWriter::new(&mut archive);
    add_all(&items, &mut writer).unwrap();
    writer.finish().unwrap();
    assert_eq!(untar(&archive, Limits::default()).unwrap(), items);
    assert_fails(
        untar(&archive, Limits::with_size(100)),
        "limit of 100B in total after adding `out/model`",
    );
    for len in (0..archive.len() - 512).step_by(128) {
        assert_fails(untar(&archive[..len], Limits::default()), "truncated");
    }
    let mut unfinished: Vec<u8> = Vec::new();
    add_all(&items, &mut TarWriter::new(&mut unfinished)).unwrap();
    assert_fails(untar(&unfinished, Limits::default()), "truncated");
}

#[test]
fn a_refused_extraction_changes_nothing() {
    let root = create(&[file("dest/keep", "old"), directory("dest/sub"), link("dest/up", "..")]);
    let (before, _) = read(root.path(), &["."]);
    let absolute = root.path().join("escaped");
    for (items, expected) in [
        (vec![file("../escaped", "")], "points outside the directory"),
        (vec![file(&absolute, "")], "points outside the directory"),
        (vec![link("a", absolute.to_str().unwrap())], "points outside the directory"),
        (vec![link("a/b", "../../escaped")], "points outside the directory"),
        (vec![link("a", "."), link("b", "a/..")], "points outside the directory"),
        (vec![link("a", "."), link("a/b", "..")], "below the symbolic link"),
        (vec![file("up/escaped", "")], "is not a directory"),
        (vec![file("sub", "")], "is not a regular file"),
        (vec![file("", "")], "not a valid file name"),
        (vec![file("a/".repeat(200) + "a", "")], "128 directory levels"),
        (vec![file("a/".repeat(20) + "a", "")], "the limit of 10;"),
        (vec![file("a", [0; 100])], "the limit of 100B"),
    ] {
        let items = [vec![file("keep", "new")], items].concat();
        let limits = Limits { entries: 10, size: 100 };
        assert_fails(extract(&root.path().join("dest"), &items, limits), expected);
        assert_eq!(read(root.path(), &["."]).0, before);
    }
}

#[test]
fn extraction_merges_replaces_links_and_keeps_files_private() {
    let root = create(&[file("d/a", "old"), file("d/b", "old"), link("d/c", "b")]);
    let private = root.path().join("d/a");
    fs::set_permissions(&private, fs::Permissions::from_mode(0o4700)).unwrap();
    extract(root.path(), &[file("d/a", "new"), file("d/c", "new")], Limits::default()).unwrap();
    let expected = [directory("d"), file("d/a", "new"), file("d/b", "old"), file("d/c", "new")];
    assert_eq!(read(root.path(), &["."]).0, expected);
    assert_eq!(fs::metadata(private).unwrap().permissions().mode() & 0o7777, 0o600);
}

#[test]
fn a_walk_reports_what_it_leaves_out() {
    let root = create(&[file("private", "x"), file("job/run/a", "a"), link("job/out", "run")]);
    let job = root.path().join("job");
    symlink("..", job.join("up")).unwrap();
    symlink(root.path().join("private"), job.join("run/absolute")).unwrap();
    mkfifoat(CWD, job.join("run/pipe"), Mode::RWXU).unwrap();
    let (items, walked) = read(&job, &["out", "out/none", "up/private", "../private"]);
    assert_eq!(items, [directory("out"), file("out/a", "a")]);
    assert_eq!(walked.missing, [Path::new("out/none")]);
    assert_eq!((walked.refused.len(), walked.skipped.len()), (1, 3));
    let notes = walked.refused.iter().chain(&walked.skipped);
    assert_eq!(notes.filter(|it| it.contains("points outside the directory")).count(), 3);
}

/// buildkite/agent#1203.
#[test]
fn links_that_stay_inside_become_relative() {
    for (requested, target, expected) in [
        ("run", "/job/run/sub/a", Some("a")),
        ("run", "/job/run/b", Some("../b")),
        ("run", "/job/run/sub", Some(".")),
        ("run", "/job", Some("../..")),
        ("run", "/job//other/./c/", Some("../../other/c")),
        ("run", "/job/run/sub/../b", Some("../b")),
        ("run", "../sub/../b", Some("../b")),
        // `deep/..` is `run`, not the root.
        ("run", "/job/deep/../b", Some("../b")),
        ("out", "/job/run/b", Some("../b")),
        ("out", "/job/out/b", Some("../b")),
        ("absolute", "/job/run/b", Some("../b")),
        ("deep", "/job/other/c", Some("../other/c")),
        ("run", "/jobs/run/b", None),
        ("run", "/job/../etc", None),
        ("run", "/job/up/x/..", None),
        ("run", "../../../x", None),
    ] {
        let root = create(&[directory("run/sub"), link("out", "run"), link("deep", "run/sub")]);
        for (path, target) in [("absolute", "/job/out"), ("up", ".."), ("run/sub/link", target)] {
            symlink(target, root.path().join(path)).unwrap();
        }
        let (dir, names) = (open_dir(root.path()).unwrap(), [PathBuf::from("/job")]);
        let (root, mut items) = (Root { dir: &dir, names: &names }, Vec::<Item>::new());
        let walked = walk(root, &[requested.into()], WalkOptions::default(), &mut items).unwrap();
        let path = format!("{requested}/{}link", if requested == "deep" { "" } else { "sub/" });
        assert_eq!(walked.skipped.len(), usize::from(expected.is_none()), "{target}");
        assert!(expected.is_none_or(|it| items.contains(&link(&path, it))), "{target}: {items:?}");
    }
}

#[test]
fn a_loop_of_links_is_reported() {
    let root = create(&[link("a", "b"), link("b", "a")]);
    assert_fails(read(root.path(), &["a"]).1.check(), "cannot read `a`");
}

#[test]
fn a_file_that_changes_while_it_is_read_is_reported() {
    struct Rewriting(PathBuf, &'static str, Vec<Item>);
    impl Sink for Rewriting {
        fn add(&mut self, entry: &Entry, contents: &mut dyn Read) -> Result<()> {
            fs::write(&self.0, self.1).unwrap();
            self.2.add(entry, contents)
        }
    }
    let run = |text, require_unchanged| {
        let root = create(&[file("log", "abc")]);
        let mut sink = Rewriting(root.path().join("log"), text, Vec::new());
        let options = WalkOptions { require_unchanged, ..WalkOptions::default() };
        let walked = walk(&open_dir(root.path()).unwrap(), &["log".into()], options, &mut sink);
        walked.map(|walked| (sink.2, walked.changed.len()))
    };
    assert_eq!(run("abcdef", false).unwrap(), (vec![file("log", "abc")], 1));
    assert_fails(run("abcdef", true), "`log` changed");
    assert_fails(run("a", false), "`log` changed");
}

#[test]
fn a_live_copy_is_complete_or_fails() {
    let root = create(&sample());
    let send = |path: &str| {
        let mut bytes: Vec<u8> = Vec::new();
        let dir = open_dir(root.path()).unwrap();
        serve_files(Root::from(&dir), Path::new(path), Default::default(), &mut bytes).unwrap();
        bytes
    };
    let receive = |mut bytes: &[u8]| {
        let mut items: Vec<Item> = Vec::new();
        receive_files(&mut bytes, &mut items).map(|_| items)
    };
    let bytes = send(".");
    assert_eq!(receive(&bytes).unwrap(), sample());
    assert!(bytes.ends_with(br#"{"done":{"refused":[],"skipped":[],"changed":[]}}"#));
    for len in (0..bytes.len()).step_by(17) {
        assert_fails(receive(&bytes[..len]), "the worker stopped sending");
    }
    assert_eq!(send("x"), b"\x01\0\0\0\x22{\"not_found\":\"`x` does not exist\"}");
    assert_fails(receive(&send("../x")), "points outside the directory");
}
