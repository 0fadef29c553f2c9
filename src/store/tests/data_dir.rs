use crate::store::{DataDir, Error};

#[test]
fn a_directory_keeps_to_its_controller_and_cluster() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = DataDir::open(temporary.path(), 1).unwrap();
    assert_eq!(dir.cluster_id(), None);
    let locked = DataDir::open(temporary.path(), 1).unwrap_err().to_string();
    assert!(locked.contains(&format!("in use by process {}", std::process::id())), "{locked}");
    dir.join("red").unwrap();
    dir.join("red").unwrap();
    assert!(matches!(dir.join("blue"), Err(Error::OtherCluster { .. })));
    for file in [dir.log(), dir.state()] {
        let made = rusqlite::Connection::open(file).unwrap();
        made.pragma_update(None, "user_version", 1).unwrap();
    }
    dir.close(true).unwrap();

    let dir = DataDir::open(temporary.path(), 1).unwrap();
    assert_eq!(dir.cluster_id().as_deref(), Some("red"));
    assert!(dir.was_closed());
    drop(dir);
    let dir = DataDir::open(temporary.path(), 1).unwrap();
    assert!(!dir.was_closed(), "the directory was not closed cleanly");
    drop(dir);
    let foreign = DataDir::open(temporary.path(), 2);
    assert!(matches!(foreign, Err(Error::OtherNode { found: 1, expected: 2, .. })));
}

#[test]
fn a_copy_is_not_taken_for_the_original() {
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
    let mut told: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&identity).unwrap()).unwrap();
    told["home"] = serde_json::Value::Null;
    std::fs::write(&identity, told.to_string()).unwrap();
    drop(DataDir::open(&copy, 1).unwrap());
    std::fs::rename(&moved, &original).unwrap();
    std::fs::copy(&identity, original.join("node.json")).unwrap();
    let refused = DataDir::open(&original, 1).unwrap_err();
    assert!(matches!(refused, Error::Copied { .. }), "the copy's inode was recorded: {refused}");
}

#[test]
fn a_controller_that_was_dismissed_can_still_be_read() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = DataDir::open(temporary.path(), 1).unwrap();
    dir.dismiss("it was removed").unwrap();
    drop(dir);
    let refused = DataDir::open(temporary.path(), 1).unwrap_err();
    assert!(matches!(refused, Error::Dismissed { .. }), "{refused}");
    DataDir::open_to_read(temporary.path(), 1).unwrap();
}

#[test]
fn what_is_missing_is_named() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = DataDir::open(temporary.path(), 1).unwrap();
    dir.join("red").unwrap();
    drop(dir);
    let fault = DataDir::open(temporary.path(), 1).unwrap_err().to_string();
    assert!(fault.contains("log.db is damaged (the file is missing)"), "{fault}");
    let identity = temporary.path().join("node.json");
    std::fs::write(&identity, "{ half").unwrap();
    let fault = DataDir::open(temporary.path(), 1).unwrap_err().to_string();
    assert!(fault.contains("node.json is damaged"), "{fault}");
    std::fs::remove_file(&identity).unwrap();
    std::fs::write(temporary.path().join("log.db"), "").unwrap();
    let fault = DataDir::open(temporary.path(), 1).unwrap_err().to_string();
    assert!(fault.contains("there is a log.db, but no node.json"), "{fault}");
    std::fs::write(&identity, r#"{"format": 9, "node_id": 1, "cluster_id": null}"#).unwrap();
    let fault = DataDir::open(temporary.path(), 1).unwrap_err().to_string();
    assert!(fault.contains("newer DRIGS"), "{fault}");
}
