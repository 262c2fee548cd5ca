//! Tests that a process with an unusable port, data directory, configuration or disk exits with a one-line error.

use crate::support::cluster::{self, Cluster, binary};
use crate::support::process::Process;
use crate::support::{cli, skipped};
use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// The timeout for a process to detect the problem and exit.
const REFUSED_WITHIN: Duration = Duration::from_secs(30);

/// Runs a command that must fail. Returns its exit code and last line.
#[track_caller]
fn refuses(name: &str, command: &mut Command) -> (i32, String) {
    let folder = cluster::folder();
    let process = Process::start(name, &folder, command);
    let status = process.wait(REFUSED_WITHIN);
    let output = process.output();
    let last = output.lines().last().unwrap_or_default().to_owned();
    let code = status.code().expect("it ended by itself");
    assert_ne!(code, 0, "{output}");
    assert!(
        last.starts_with("pontoon"),
        "the last line is for people: {output}"
    );
    assert!(!output.contains("panicked"), "{output}");
    (code, last)
}

/// Writes a modified copy of a node's configuration. Returns the paths of the file and its parent.
fn changed_config(cluster: &Cluster, change: impl FnOnce(&mut toml::Table)) -> (PathBuf, PathBuf) {
    let text = fs::read_to_string(cluster.data().join("config/us-east-1.toml")).expect("its file");
    let mut config: toml::Table = text.parse().expect("TOML");
    let folder = cluster::folder();
    change(&mut config);
    let path = folder.join("node.toml");
    fs::write(&path, config.to_string()).expect("written");
    (path, folder)
}

fn table<'a>(config: &'a mut toml::Table, key: &str) -> &'a mut toml::Table {
    config[key].as_table_mut().expect("a table")
}

/// Moves all listeners to free ports, so that only the intended error occurs.
fn free_ports(config: &mut toml::Table) {
    let mut held = Vec::new();
    let mut free = || {
        let free = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = free.local_addr().expect("an address").to_string();
        held.push(free);
        address
    };
    let listen = table(config, "listen").iter_mut();
    for (_, address) in listen.filter(|(_, value)| value.is_str()) {
        *address = free().into();
    }
    table(config, "dns_service").insert("listen".into(), free().into());
}

#[test]
fn port_in_use_is_named_in_the_error() {
    let folder = cluster::folder();
    // If this bind fails, another process has the port, which works as well.
    let _taken = TcpListener::bind("127.0.0.1:10081");
    let mut command = Command::new(binary());
    command.args(["dev", "--data-dir"]).arg(folder.join("data"));
    let (_, line) = refuses("taken", &mut command);
    assert!(line.contains("10081") && line.contains("--ports"), "{line}");
    let cluster = Cluster::shared();
    let (path, _) = changed_config(cluster, |config| {
        let folder = cluster::folder();
        config["data_dir"] = folder.join("data").to_string_lossy().into_owned().into();
    });
    let (_, line) = refuses("taken-too", &mut cli::node_with(&path));
    assert!(line.contains("cannot listen on 127.0.0.1:"), "{line}");
}

#[test]
fn data_directory_in_use_is_rejected() {
    let cluster = Cluster::shared();
    let _logs = cluster.logs_on_panic();
    let (path, _) = changed_config(cluster, free_ports);
    let (_, line) = refuses("in-use", &mut cli::node_with(&path));
    assert!(line.contains("nodes/us-east-1"), "{line}");
}

/// Proves O-CFG-1b.
#[test]
fn o_cfg_1_invalid_configuration_exits_with_64_and_names_the_key() {
    let cluster = Cluster::shared();
    let (path, _) = changed_config(cluster, |config| {
        table(config, "listen").insert("clientt".into(), "127.0.0.1:0".into());
    });
    let (code, line) = refuses("unknown", &mut cli::node_with(&path));
    assert!(code == 64 && line.contains("clientt"), "{code}: {line}");
    let (path, _) = changed_config(cluster, |config| {
        config["name"] = "nobody-1".into();
    });
    let (code, line) = refuses("nobody", &mut cli::node_with(&path));
    assert!(code == 64 && line.contains("nobody-1"), "{code}: {line}");
    let (path, folder) = changed_config(cluster, |config| {
        table(config, "cluster").insert("name".into(), "".into());
    });
    let fresh = format!("data_dir={}", folder.join("data").display());
    let (code, line) = refuses("nameless", cli::node_with(&path).args(["--set", &fresh]));
    let place = format!("cluster.name (file {}, line ", path.display());
    assert!(
        code == 64 && line.contains(&place) && line.contains("is empty"),
        "{code}: {line}"
    );
    let missing = cluster::folder().join("missing.toml");
    let (code, line) = refuses("missing", &mut cli::node_with(&missing));
    assert!(
        code == 64 && line.contains("missing.toml"),
        "{code}: {line}"
    );
    let mut wrong = Command::new(binary());
    cli::fail(64, wrong.args(["dev", "--no-such-flag"]));
    let mut noun = Command::new(binary());
    cli::fail(64, noun.args(["sesion", "list"]));
}

#[test]
fn full_disk_at_startup_is_reported() {
    let folder = cluster::folder();
    let mount = folder.join("tiny");
    fs::create_dir(&mount).expect("a folder");
    // In the namespace any user is root, but the default runtime directory belongs to the real one.
    let runtime = tempfile::tempdir().expect("a directory");
    let own_mounts = |script: &str| {
        let mut command = Command::new("unshare");
        command.env("XDG_RUNTIME_DIR", runtime.path());
        command.args(["--map-root-user", "--mount", "sh", "-ec", script, "sh"]);
        command.arg(&mount).arg(binary());
        command
    };
    let try_it = "mount -t tmpfs -o size=64k tmpfs \"$1\"";
    if !cli::finish(&mut own_mounts(try_it)).status.success() {
        return skipped("no file system can be mounted here");
    }
    // No cluster of another test has these ports.
    let full = format!(
        "{try_it}; head -c 65536 /dev/zero >\"$1/filler\" || true; \
         exec \"$2\" dev --ports 32000-32127 --data-dir \"$1/data\""
    );
    let (_, line) = refuses("full", &mut own_mounts(&full));
    assert!(line.to_lowercase().contains("no space left"), "{line}");
    // Room for the files of `dev`, but not for a node's log.
    let small = "mount -t tmpfs -o size=2m tmpfs \"$1\"; \
         exec \"$2\" dev --ports 32000-32127 --data-dir \"$1/data\"";
    let (_, line) = refuses("small", &mut own_mounts(small));
    assert!(
        line.contains("is full") && line.contains("free up disk space"),
        "{line}"
    );
}
