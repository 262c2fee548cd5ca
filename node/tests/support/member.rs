//! Configures and runs single `pontoon node` processes, either to join a `pontoon dev` cluster or to form their own.

use super::cli;
use super::cluster::{Cluster, binary};
use super::process::{Process, send};
use super::wait;
use rustix::process::Signal;
use serde_json::Value;
use sha2::Digest as _;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

/// The timeout for a starting node to join all groups, on a busy machine.
const MEMBER_WITHIN: Duration = Duration::from_secs(60);

/// The timeout for a node to detect that it can't continue: a few proposals of 5 s each.
const REFUSED_WITHIN: Duration = Duration::from_secs(30);

/// The admin token of clusters configured by [`founders`].
pub const ADMIN_TOKEN: &str = "a-token-for-tests-only";

/// A node's configuration.
#[derive(Clone)]
pub struct Settings(toml::Table);

impl Settings {
    /// The configuration that `pontoon dev` wrote for a node.
    #[track_caller]
    pub fn of(cluster: &Cluster, node: &str) -> Settings {
        let path = cluster.data().join(format!("config/{node}.toml"));
        let text = fs::read_to_string(path).expect("its file");
        Settings(text.parse().expect("TOML"))
    }

    /// Sets a key. Use `table.key` for a key inside a table.
    #[track_caller]
    pub fn with(mut self, key: &str, value: impl Into<toml::Value>) -> Settings {
        let (table, key) = match key.split_once('.') {
            Some((table, key)) => (self.0[table].as_table_mut().expect("a table"), key),
            None => (&mut self.0, key),
        };
        table.insert(key.to_owned(), value.into());
        self
    }

    /// Sets the data directory.
    pub fn in_folder(self, folder: &Path) -> Settings {
        self.with("data_dir", folder.to_string_lossy().into_owned())
    }

    /// Moves all listeners to free ports.
    #[track_caller]
    pub fn at_new_ports(mut self) -> Settings {
        let listen = self.0["listen"].as_table_mut().expect("a table");
        for (_, address) in listen.iter_mut().filter(|(_, value)| value.is_str()) {
            *address = free().into();
        }
        if self.0.contains_key("dns_service") {
            self.with("dns_service.listen", free())
        } else {
            self
        }
    }

    /// Configures a joining node with its own name, region, data directory and ports.
    pub fn joining(self, name: &str, region: &str, folder: &Path) -> Settings {
        self.with("name", name)
            .with("region", region)
            .with("cluster.join", true)
            .in_folder(&folder.join(format!("{name}-data")))
            .at_new_ports()
    }

    /// The address of a listener.
    #[track_caller]
    pub fn address(&self, listener: &str) -> String {
        self.0["listen"][listener]
            .as_str()
            .expect("text")
            .to_owned()
    }

    /// The data directory.
    pub fn data(&self) -> PathBuf {
        self.0["data_dir"].as_str().expect("text").into()
    }

    /// Writes the file, and returns its path.
    #[track_caller]
    pub fn write(&self, label: &str, folder: &Path) -> PathBuf {
        let path = folder.join(format!("{label}.toml"));
        fs::write(&path, self.0.to_string()).expect("written");
        path
    }

    /// Writes the file and starts the node; `label` names its log.
    #[track_caller]
    pub fn start(&self, label: &str, folder: &Path) -> Member {
        self.start_with(binary().as_ref(), label, folder)
    }

    /// As [`Self::start`], with the binary at this path.
    #[track_caller]
    pub fn start_with(&self, program: &Path, label: &str, folder: &Path) -> Member {
        let path = self.write(label, folder);
        let mut command = Command::new(program);
        command
            .args(["node", "--exit-with-stdin", "--config"])
            .arg(&path);
        Member {
            process: Process::start(label, folder, &mut command),
            admin: self.address("admin"),
            client: self.address("client"),
            peer: self.address("peer"),
            ops: self.address("ops"),
        }
    }
}

/// A free loopback address. The port is below the kernel's ephemeral range and outside the ranges of `pontoon dev`.
pub fn free() -> String {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let first = std::process::id() as u16 % 7_000;
    loop {
        let port = 12_000 + (first + NEXT.fetch_add(1, Ordering::Relaxed)) % 8_000;
        if pontoon_net::ports::is_free_for_tcp(port) {
            return format!("127.0.0.1:{port}");
        }
    }
}

/// The configurations of a cluster's initial members, one for each (name, region), in the same order.
#[track_caller]
pub fn founders(folder: &Path, members: &[(&str, &str)]) -> Vec<Settings> {
    let listed: Vec<_> = members.iter().map(|member| (*member, free())).collect();
    founders_at(folder, &listed)
}

/// As [`founders`], with peer addresses.
#[track_caller]
pub fn founders_at(folder: &Path, listed: &[((&str, &str), String)]) -> Vec<Settings> {
    let token = folder.join("join-token");
    fs::write(&token, "a join token for tests only").expect("written");
    let hash = sha2::Sha256::digest(ADMIN_TOKEN.as_bytes());
    let hash = hex::encode(hash);
    let list: String = listed
        .iter()
        .map(|((name, region), peer)| {
            format!("[[cluster.members]]\nname = {name:?}\nregion = {region:?}\npeer = {peer:?}\n")
        })
        .collect();
    let each = listed.iter().map(|((name, region), peer)| {
        let text = format!(
            "name = {name:?}\nregion = {region:?}\ndata_dir = {:?}\n\
             [listen]\nclient = {:?}\nworker = {:?}\npeer = {peer:?}\nadmin = {:?}\nops = {:?}\n\
             [cluster]\nname = \"tests\"\njoin_token_file = {token:?}\n\
             admin_token_sha256 = {hash:?}\ntiming = \"wan\"\n{list}",
            folder.join(format!("{name}-data")),
            free(),
            free(),
            free(),
            free(),
        );
        Settings(text.parse().expect("TOML"))
    });
    each.collect()
}

/// A running node. Dropping it stops the process.
pub struct Member {
    process: Process,
    pub admin: String,
    pub client: String,
    pub peer: String,
    pub ops: String,
}

impl Member {
    /// The process.
    pub fn process(&self) -> &Process {
        &self.process
    }

    /// Runs an admin command against this node. Returns `None` if it fails.
    pub fn ask(&self, token: &str, arguments: &[&str]) -> Option<Value> {
        cli::try_ask(&self.admin, token, arguments)
    }

    /// Waits until the node has joined every group and is connected to a quorum of each. Returns its `group list`.
    #[track_caller]
    pub fn joins(&self, token: &str) -> Value {
        wait::until(MEMBER_WITHIN, "the node is a part of all groups", || {
            if let Some(status) = self.process.ended() {
                panic!("the node ended, {status}:\n{}", self.process.output());
            }
            let groups = self.ask(token, &["group", "list"])?;
            let all = groups.as_array()?;
            let connected = all.iter().all(|group| group["connected"] == true);
            (all.len() > 1 && connected).then_some(groups)
        })
    }

    /// Waits for a log line that contains all `words`, and returns it.
    #[track_caller]
    pub fn says(&self, words: &[&str]) -> String {
        wait::until(REFUSED_WITHIN, &format!("the log says {words:?}"), || {
            let output = self.process.output();
            let mut lines = output.lines();
            let found = lines.find(|line| words.iter().all(|word| line.contains(word)));
            found.map(str::to_owned)
        })
    }

    /// Waits until a node that its cluster rejects exits with `code`. Returns its last line, the error message.
    #[track_caller]
    pub fn await_rejection(&self, code: i32) -> String {
        let status = wait::within(REFUSED_WITHIN, || self.process.ended());
        let output = self.process.output();
        let Some(status) = status else {
            panic!("it goes on after {REFUSED_WITHIN:?}:\n{output}");
        };
        assert_eq!(status.code(), Some(code), "{output}");
        assert!(!output.contains("panicked"), "{output}");
        let last = output.lines().last().unwrap_or_default().to_owned();
        assert!(last.starts_with("pontoon"), "{output}");
        last
    }

    /// Fetches a page from the ops port. Returns `None` if the node doesn't respond within a probe's timeout.
    pub fn page(&self, path: &str) -> Option<(u16, String)> {
        let within = Duration::from_secs(2);
        let address = self.ops.parse().expect("an address");
        let mut stream = TcpStream::connect_timeout(&address, within).ok()?;
        stream.set_read_timeout(Some(within)).ok()?;
        let request = format!(
            "GET {path} HTTP/1.1\r\nhost: {}\r\nconnection: close\r\n\r\n",
            self.ops
        );
        stream.write_all(request.as_bytes()).ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        let status = answer.split(' ').nth(1)?.parse().ok()?;
        Some((status, answer))
    }

    /// Kills it.
    #[track_caller]
    pub fn kill(self) {
        send(self.process.pid(), Signal::KILL);
        self.process.wait(Duration::from_secs(5));
    }
}
