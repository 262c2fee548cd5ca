//! Tests `pontoon node reload` with real processes.
//!
//! [`under_load`] reloads while the clients of [`load`] call the workers of [`server`]. [`retired`] operates on the calls that an old
//! process carries, [`rejections`] has reloads that fail, and [`processes`] signals and kills the node's processes.

mod load;
mod processes;
mod rejections;
mod retired;
mod server;
mod under_load;

use crate::support::cluster::{binary, folder};
use crate::support::gated_worker::GatedWorker;
use crate::support::member::{ADMIN_TOKEN, Member, Settings};
use crate::support::process::{Process, descendants};
use crate::support::small_cluster::{
    self, Call, WITHIN, attach, await_readiness, create_function, members, sidecar,
};
use crate::support::worker::Function;
use crate::support::{cli, wait};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::process::Command;

/// A node whose binary and configuration a test can replace.
struct Node {
    name: String,
    folder: PathBuf,
    settings: Settings,
    member: Member,
    /// The number of changes to its configuration.
    edits: i64,
}

impl Node {
    fn start(folder: PathBuf, name: &str, settings: Settings) -> Self {
        let installed = folder.join(format!("{name}-pontoon"));
        fs::remove_file(&installed).ok();
        symlink(binary(), &installed).expect("a link");
        let member = settings.start_with(&installed, name, &folder);
        Self {
            name: name.to_owned(),
            folder,
            settings,
            member,
            edits: 0,
        }
    }

    /// Installs a shell script as its binary. `$PONTOON` is the real one.
    fn install(&self, script: &str) {
        let staged = self.folder.join("staged");
        fs::write(
            &staged,
            format!("#!/bin/sh\nPONTOON='{}'\n{script}\n", binary()),
        )
        .expect("written");
        fs::set_permissions(&staged, fs::Permissions::from_mode(0o755)).expect("a file");
        fs::rename(staged, self.folder.join(format!("{}-pontoon", self.name))).expect("renamed");
    }

    /// Changes a setting that has no effect on the tests, and returns the command that reloads the node.
    fn changed(&mut self) -> Command {
        self.edits += 1;
        self.settings = self
            .settings
            .clone()
            .with("cluster.node_dead_after_ms", 900_000 + self.edits);
        self.reload_with(&self.settings)
    }

    /// Writes these settings, and returns the command that reloads the node.
    fn reload_with(&self, settings: &Settings) -> Command {
        let mut command = Command::new(binary());
        command
            .args(["node", "reload", "--endpoint"])
            .arg(settings.write(&self.name, &self.folder));
        command
    }

    #[track_caller]
    fn reload(&mut self) {
        let output = cli::run(&mut self.changed());
        assert!(output.starts_with("The node runs "), "{output}");
    }

    #[track_caller]
    fn ask(&self, arguments: &[&str]) -> Value {
        small_cluster::ask(&self.member, arguments)
    }

    /// The processes that `node show` lists.
    fn listed(&self) -> Vec<Value> {
        let node = self
            .member
            .ask(ADMIN_TOKEN, &["node", "show", &self.name])
            .unwrap_or_default();
        node["processes"].as_array().cloned().unwrap_or_default()
    }

    #[track_caller]
    fn await_retired(&self, count: usize) -> Vec<Value> {
        let has_count = |listed: &Vec<Value>| listed.len().saturating_sub(1) == count;
        wait::until(WITHIN, &format!("{count} processes are retired"), || {
            Some(self.listed()).filter(has_count)
        })
    }

    /// The ids of all its processes that run, except the first.
    fn later_processes(&self) -> Vec<u32> {
        let mut all = descendants(self.member.process().pid());
        all.retain(|process| process.is_running());
        all.sort_by_key(|process| (process.started, process.pid));
        all.iter().map(|process| process.pid).collect()
    }
}

/// An only node, and a worker that holds its calls.
struct Single {
    node: Node,
    worker: GatedWorker,
    function: Function,
    _sidecar: Process,
}

impl Single {
    /// `policy` is for `version create`.
    fn start(policy: &[&str]) -> Self {
        let folder = folder();
        let settings = members(&folder, 1);
        let limits = toml::Table::from_iter([("drain_deadline_ms".to_owned(), 600_000.into())]);
        let node = Node::start(
            folder.clone(),
            "n1",
            settings[0].clone().with("limits", limits),
        );
        await_readiness(&node.member, 200);
        let worker = GatedWorker::start();
        let function = create_function(&node.member, "web", policy);
        let sidecar = attach(
            &node.member,
            &folder,
            "web",
            &mut sidecar(&settings, "web", &worker.address, &function),
        );
        Self {
            node,
            worker,
            function,
            _sidecar: sidecar,
        }
    }

    #[track_caller]
    fn call(&self, path: &str) -> Call {
        small_cluster::call(&self.node.member, &self.function, path)
    }

    /// Begins a call, and waits until the worker holds it.
    #[track_caller]
    fn hold(&self, path: &str) -> Call {
        let call = self.call(path);
        self.worker.await_held(path);
        call
    }
}
