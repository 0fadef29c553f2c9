use crate::store::{DataDir, Dismissal, Error};

#[test]
fn directory_is_bound_to_its_controller_and_cluster() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = DataDir::open(temp_dir.path(), 1).unwrap();
    assert_eq!(dir.cluster_id(), None);
    let locked = DataDir::open(temp_dir.path(), 1).unwrap_err().to_string();
    assert!(locked.contains(&format!("in use by process {}", std::process::id())), "{locked}");
    dir.join("red").unwrap();
    dir.join("red").unwrap();
    assert!(matches!(dir.join("blue"), Err(Error::OtherCluster { .. })));
    for file in [dir.log(), dir.state()] {
        let made = rusqlite::Connection::open(file).unwrap();
        made.pragma_update(None, "user_version", 1).unwrap();
    }
    dir.close(true).unwrap();

    let dir = DataDir::open(temp_dir.path(), 1).unwrap();
    assert_eq!(dir.cluster_id().as_deref(), Some("red"));
    assert!(dir.was_closed());
    drop(dir);
    let dir = DataDir::open(temp_dir.path(), 1).unwrap();
    assert!(!dir.was_closed(), "the directory was not closed cleanly");
    drop(dir);
    let foreign = DataDir::open(temp_dir.path(), 2);
    assert!(matches!(foreign, Err(Error::OtherNode { found: 1, expected: 2, .. })));
}

#[test]
fn copied_directory_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    let (original, copy, moved) =
        (root.path().join("original"), root.path().join("copy"), root.path().join("moved"));
    drop(DataDir::open(&original, 1).unwrap());
    std::fs::create_dir(&copy).unwrap();
    let identity = copy.join("node.json");
    std::fs::copy(original.join("node.json"), &identity).unwrap();
    let refused = DataDir::open(&copy, 1).unwrap_err();
    assert!(matches!(refused, Error::Copied { .. }), "{refused}");
    DataDir::open_to_read(&copy, 1).expect("a copy can be opened for reading");

    std::fs::rename(&original, &moved).unwrap();
    drop(DataDir::open(&moved, 1).expect("a renamed directory keeps its inode"));
    // Clear `home`, as an operator would. Older versions did not write it either.
    let mut json: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&identity).unwrap()).unwrap();
    json["home"] = serde_json::Value::Null;
    std::fs::write(&identity, json.to_string()).unwrap();
    drop(DataDir::open(&copy, 1).unwrap());
    std::fs::rename(&moved, &original).unwrap();
    std::fs::copy(&identity, original.join("node.json")).unwrap();
    let refused = DataDir::open(&original, 1).unwrap_err();
    assert!(matches!(refused, Error::Copied { .. }), "the copy's inode was recorded: {refused}");
}

#[test]
fn evicted_directory_can_be_read() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = DataDir::open(temp_dir.path(), 1).unwrap();
    dir.dismiss("it has diverged", Dismissal::Damaged).unwrap();
    drop(dir);
    let refused = DataDir::open(temp_dir.path(), 1).unwrap_err();
    assert!(matches!(refused, Error::Dismissed { cause: Dismissal::Damaged, .. }), "{refused}");
    DataDir::open_to_read(temp_dir.path(), 1).unwrap();
}

#[test]
fn a_dismissal_by_an_earlier_release_is_read_from_its_text() {
    for (why, expected) in [
        ("controller 1 was removed from cluster c", Dismissal::Excluded),
        ("the disk lost data. This controller must not vote again: start", Dismissal::Damaged),
    ] {
        let temp_dir = tempfile::tempdir().unwrap();
        drop(DataDir::open(temp_dir.path(), 1).unwrap());
        let path = temp_dir.path().join("node.json");
        let mut identity: serde_json::Value =
            serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        identity["dismissed"] = why.into();
        std::fs::write(&path, identity.to_string()).unwrap();
        let refused = DataDir::open(temp_dir.path(), 1).unwrap_err();
        assert!(
            matches!(refused, Error::Dismissed { cause, .. } if cause == expected),
            "{refused}"
        );
    }
}

#[test]
fn errors_name_the_missing_or_damaged_file() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = DataDir::open(temp_dir.path(), 1).unwrap();
    dir.join("red").unwrap();
    drop(dir);
    let error = DataDir::open(temp_dir.path(), 1).unwrap_err().to_string();
    assert!(error.contains("log.db is damaged (the file is missing)"), "{error}");
    let identity = temp_dir.path().join("node.json");
    std::fs::write(&identity, "{ half").unwrap();
    let error = DataDir::open(temp_dir.path(), 1).unwrap_err().to_string();
    assert!(error.contains("node.json is damaged"), "{error}");
    std::fs::remove_file(&identity).unwrap();
    std::fs::write(temp_dir.path().join("log.db"), "").unwrap();
    let error = DataDir::open(temp_dir.path(), 1).unwrap_err().to_string();
    assert!(error.contains("there is a log.db, but no node.json"), "{error}");
    std::fs::write(&identity, r#"{"format": 9, "node_id": 1, "cluster_id": null}"#).unwrap();
    let error = DataDir::open(temp_dir.path(), 1).unwrap_err().to_string();
    assert!(error.contains("newer DRIGS"), "{error}");
}
