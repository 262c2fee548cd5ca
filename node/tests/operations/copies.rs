//! A data folder that is an older copy of itself: from a backup, or from another machine's snapshot of its disk.

use crate::support::cluster::folder;
use crate::support::member::{ADMIN_TOKEN, Settings, founders};
use crate::support::{cli, groups, turn};
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("made");
    for entry in fs::read_dir(from).expect("read") {
        let entry = entry.expect("an entry");
        let to = to.join(entry.file_name());
        match entry.file_type().expect("its type").is_dir() {
            true => copy(&entry.path(), &to),
            false => match fs::copy(entry.path(), to) {
                // A running node renames its temporary files.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                copied => drop(copied.expect("copied")),
            },
        }
    }
}

/// Puts a copy where the data folder was, and starts the node with it twice.
#[track_caller]
fn is_refused(settings: &Settings, backup: &Path, folder: &Path) {
    fs::remove_dir_all(settings.data()).expect("removed");
    copy(backup, &settings.data());
    for label in ["older", "older-again"] {
        let said = settings.start(label, folder).is_refused(1);
        assert!(said.contains("is an old copy"), "{said}");
        assert!(said.contains("Give it an empty folder"), "{said}");
    }
}

#[test]
fn an_older_copy_of_a_data_folder_never_votes_and_an_empty_one_gets_all() {
    let _turn = turn();
    let folder = folder();
    let settings = founders(&folder, &[("a-1", "a"), ("b-1", "b"), ("c-1", "c")]);
    let start = |index: usize| settings[index].start(&format!("node-{index}"), &folder);
    let (a, b, c) = (start(0), start(1), start(2));
    c.joins(ADMIN_TOKEN);
    let create = |name: &str| cli::ask(&a.admin, ADMIN_TOKEN, &["tenant", "create", name]);

    // Copied while the node ran, and after it had ended.
    let (live, cold) = (folder.join("live"), folder.join("cold"));
    copy(&settings[2].data(), &live);
    create("after-the-live-copy");
    c.kill();
    copy(&settings[2].data(), &cold);
    let c = start(2);
    c.joins(ADMIN_TOKEN);
    create("after-the-cold-copy");
    c.kill();
    for backup in [&live, &cold] {
        is_refused(&settings[2], backup, &folder);
    }

    fs::remove_dir_all(settings[2].data()).expect("removed");
    let c = start(2);
    c.joins(ADMIN_TOKEN);
    groups::agree(&[a.admin.clone(), c.admin.clone()], ADMIN_TOKEN);
    let tenants = c.ask(ADMIN_TOKEN, &["tenant", "list"]).expect("an answer");
    let tenants = tenants.to_string();
    for name in ["after-the-live-copy", "after-the-cold-copy"] {
        assert!(tenants.contains(name), "{tenants}");
    }
    for other in [&a, &b] {
        let output = other.process().output();
        assert!(!output.contains("panicked"), "{output}");
    }
}
