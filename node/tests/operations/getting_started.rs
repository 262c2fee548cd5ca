//! Runs `docs/get-started/3-deploy.md` as written, on three emulated machines with their own networks and file systems.

use crate::support::cluster::{binary, folder};
use crate::support::{cli, process, python, skipped, turn};
use pontoon_net::text::shell_word;
use serde_json::Value;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The timeout of a script. It only ends one that hangs. The longest takes over a minute on an idle machine, because it
/// waits for a certificate to age.
const SECONDS_MAX: &str = "360";

/// An extra step after the page: kills the second node, and resumes the session through the third.
const LOSS: &str = "
ssh root@$B 'kill -KILL $(cat /var/lib/pontoon.pid)'
pontoon call --endpoint https://$C --request-id $(awk '{ print $6 }' response) --x 100
";

/// Programs detect systemd by this directory.
const SYSTEMD: &str = "
for n in 1 2 3; do ssh root@10.0.0.$n 'mount -t tmpfs run /run; mkdir -p /run/systemd/system'; done
";

/// The systemd unit keys that may differ from Terraform's, because a package has no image, volume or secrets manager.
const OWN: [&str; 12] = [
    "After",
    "Description",
    "Documentation",
    "Environment",
    "EnvironmentFile",
    "ExecReload",
    "ExecStart",
    "Group",
    "InaccessiblePaths",
    "StateDirectory",
    "StateDirectoryMode",
    "SupplementaryGroups",
];

fn clone() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn file(path: &str) -> String {
    let path = clone().join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The commands in a section of the page.
pub(super) fn commands(heading: &str) -> String {
    let page = file("docs/get-started/3-deploy.md");
    let section = page
        .split("\n## ")
        .find(|section| section.starts_with(heading));
    let blocks = section.expect("the section").split("```sh\n").skip(1);
    let blocks = blocks.map(|rest| rest.split("```").next().expect("it ends"));
    blocks.collect()
}

/// Three emulated machines. Each keeps its files below this path.
pub(super) struct Machines(PathBuf);

impl Machines {
    #[track_caller]
    fn new(home: PathBuf) -> Machines {
        fs::create_dir(&home).expect("a new folder");
        Machines(home)
    }

    /// Runs a bash script beside a link to the repository, and returns its output. Returns `None` if machines can't be emulated
    /// here.
    #[track_caller]
    pub(super) fn run(script: &str) -> Option<String> {
        Machines::run_on(3, script)
    }

    /// The same with this many machines.
    #[track_caller]
    pub(super) fn run_on(count: usize, script: &str) -> Option<String> {
        let _turn = turn();
        let folder = folder();
        let needed = "type curl awk ss setpriv setsid useradd openssl nft dig";
        let tried = Machines::new(folder.join("tried"));
        let tried = cli::finish(&mut tried.with(&["sh", "-ec", needed]));
        if !tried.status.success() {
            let said = String::from_utf8_lossy(&tried.stderr);
            let why = said.lines().last().unwrap_or_default();
            skipped(&format!("no machines without root and their tools: {why}"));
            return None;
        }
        let machines = Machines::new(folder.join("machines"));
        symlink(clone(), folder.join("pontoon")).expect("a new link");
        Some(cli::run(
            machines
                .with(&["bash", "-euc", script])
                .env("MACHINE_COUNT", count.to_string())
                .current_dir(&folder),
        ))
    }

    /// Wraps a command so that it can reach the machines. Everything that it starts on them ends with it.
    fn with(&self, command: &[&str]) -> Command {
        let tools = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/machines");
        let own = Path::new(binary()).parent().expect("a folder").to_owned();
        let path = std::env::var_os("PATH").unwrap_or_default();
        let path = std::env::join_paths([own].into_iter().chain(std::env::split_paths(&path)));
        let mut all = Command::new("env");
        all.args(["timeout", "--kill-after=10", SECONDS_MAX])
            .arg(tools.join("with-machines"))
            .arg(&self.0)
            .args(command)
            .env("PATH", path.expect("a path"))
            .env("PONTOON_CONTEXTS", self.0.join("contexts.toml"));
        for proxy in ["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"] {
            all.env_remove(proxy);
        }
        all
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        for machine in ["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4"] {
            let own = self.0.join(machine);
            if std::thread::panicking() {
                for log in ["lib/pontoon.log", "lib/pontoon/node.log"] {
                    eprintln!("{}", process::tail(&own.join(log)));
                }
            }
            // Copies of the binary, and of what this machine has in /etc.
            fs::remove_dir_all(own.join("bin")).ok();
            fs::remove_dir_all(own.join("lib/home")).ok();
            fs::remove_dir_all(own.join("etc")).ok();
        }
    }
}

#[test]
fn c_rsm_1_three_machine_cluster_of_the_page_tolerates_the_loss_of_one() {
    let page = commands("Three machines");
    let mut lines = page.lines();
    let healthy = lines.find(|line| line.starts_with("until pontoon cluster health"));
    let steps = format!("{page}{}{LOSS}", healthy.expect("the first look"));
    let steps = shell_word(&steps);
    let script =
        format!("echo {steps} >steps{SYSTEMD}ssh root@10.0.0.1 \"cd '$PWD' && bash -eu steps\"");
    let Some(said) = Machines::run(&script) else {
        return;
    };
    let sums: Vec<&str> = said
        .lines()
        .filter_map(|line| line.strip_prefix("sum ")?.split(' ').next())
        .collect();
    assert_eq!(sums, ["40", "42", "142"], "{said}");
    assert!(said.contains("{\"sessions\": 1}"), "{said}");
    assert!(
        said.contains("healthy: 3 nodes, 2 groups, 1 workers"),
        "{said}"
    );
}

#[test]
fn three_commands_serve_openais_client_with_a_verified_certificate() {
    let Some(python) = python::interpreter() else {
        return;
    };
    assert!(file("README.md").contains(&commands("One server")));
    let page = commands("One server without a public CA");
    let certificates = commands("Certificates");
    let renew = certificates.lines().last().expect("a command");
    let python = python.to_string_lossy();
    let arguments = [&*python, &page, renew].map(shell_word).join(" ");
    let Some(said) = Machines::run(&format!(
        "pontoon/node/tests/machines/one-server {arguments}"
    )) else {
        return;
    };
    for expected in [
        "journalctl -u pontoon",
        "public: *:10086 *:10443\n",
        "DNS:gw.example.com",
        "`pontoon cert node --ca CA-DIR --name node-1 --out /etc/pontoon --force`",
        r#""id":"org/parrot""#,
        r#"streamed: {"told": "Hi""#,
        "unverified: APIConnectionError",
        "second init: 64",
        "exposed to sidecars: []",
        "warning: the certificate in tls.cert_file of node node-1 expires on",
        "other machines can't reach the peer port",
    ] {
        assert!(said.contains(expected), "{expected} is not in:\n{said}");
    }
}

#[test]
fn a_failed_init_leaves_nothing_and_a_single_node_can_grow() {
    let Some(said) = Machines::run("pontoon/node/tests/machines/growth") else {
        return;
    };
    for expected in [
        "the node has exited: ",
        "10.0.0.9",
        "left: nothing",
        "The node is ready, as process",
        "healthy: 2 nodes",
    ] {
        assert!(said.contains(expected), "{expected} is not in:\n{said}");
    }
}

#[test]
fn one_node_grows_to_three_as_the_guide_says() {
    let Some(output) = Machines::run("pontoon/node/tests/machines/adding-nodes") else {
        return;
    };
    for expected in [
        "sums under load: 40\nnot found under load: 0\n",
        "through node-3: sum 42",
    ] {
        assert!(output.contains(expected), "{expected} is not in:\n{output}");
    }
}

#[test]
fn one_init_prepares_three_initial_members() {
    let Some(output) = Machines::run("pontoon/node/tests/machines/three-hosts") else {
        return;
    };
    assert!(output.contains("sum 40"), "{output}");
}

#[test]
fn o_ini_3_o_ini_4_o_wrn_5_mistakes_while_growing_change_nothing_and_are_explained() {
    let Some(output) = Machines::run_on(4, "pontoon/node/tests/machines/join-blocks") else {
        return;
    };
    assert!(output.contains("all results are right"), "{output}");
}

#[test]
fn o_bak_1_server_that_serves_its_own_zone_is_restored() {
    let Some(output) = Machines::run("pontoon/node/tests/machines/dns-restore") else {
        return;
    };
    assert!(output.contains("healthy: 1 nodes"), "{output}");
}

/// Proves K-ATT-2b.
#[test]
fn o_bak_1_k_att_2_the_first_server_is_replaced_and_then_restored_from_a_backup() {
    let Some(said) = Machines::run("pontoon/node/tests/machines/replacement") else {
        return;
    };
    for expected in [
        "function_domain = \"apps.test\"",
        "through node-2 after the restart: sum 1 ",
        "healthy: 2 nodes",
        "backup: 600",
        "is truncated",
        "was modified or is damaged",
        "is not a file of `pontoon backup`",
        "left: nothing",
        "is inactive, because none of its regions exists",
        "restored: sum 2 ",
        "another id",
        "the old admin key lists: sums",
    ] {
        assert!(said.contains(expected), "{expected} is not in:\n{said}");
    }
}

#[test]
fn the_packaged_units_are_those_of_terraform() {
    let rendered: Value =
        serde_json::from_str(&file("terraform/tests/rendered/golden.json")).expect("JSON");
    for (name, packaged, machine) in [
        ("pontoon", "pontoon", "us-east-1-1"),
        ("pontoon-sidecar", "pontoon-sidecar@", "sidecar"),
    ] {
        let unit = &rendered["units"]["value"][machine][format!("{name}.service")];
        let unit: Vec<&str> = unit.as_str().expect("a unit").lines().collect();
        let own = file(&format!("deploy/debian/{packaged}.service"));
        let own: Vec<&str> = own.lines().filter(|line| !line.starts_with('#')).collect();
        assert!(own.len() > 20, "{own:?}");
        // RestartPreventExitStatus applies only to the main process, so a failing check before it would be retried forever.
        let tries = |line: &&str| line.starts_with("ExecStartPre=") && line.contains("--check");
        assert!(!unit.iter().any(tries), "{unit:?}");
        for line in own {
            let key = line.split('=').next().unwrap_or_default();
            // Terraform knows its sidecar's --drain-timeout, and derives this from it.
            let is_derived = (name, key) == ("pontoon-sidecar", "TimeoutStopSec");
            assert!(
                is_derived || OWN.contains(&key) || unit.contains(&line),
                "{name}: {line}"
            );
        }
    }
}
