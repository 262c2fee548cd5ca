//! The summary that `pontoon dev` prints once the cluster is ready: addresses, and commands to paste.
//!
//! The commands work unchanged in a fresh shell, in this order. With three nodes, all output fits a terminal of 30 lines.

use super::plan::{DEFAULT_PORTS, Layout, ZONE};
use super::ready::{Ready, ReadyNode};
use pontoon_net::text::shell_word;
use std::env;
use std::ffi::OsStr;
use std::fmt::Write as _;
use std::path::Path;

/// The value of `GRPC_GATEWAY_ADDR`. It omits the default port, which clients append themselves.
fn gateway(node: &ReadyNode) -> String {
    match node.client.rsplit_once(':') {
        Some((host, port)) if port == DEFAULT_PORTS.client.to_string() => host.to_owned(),
        _ => node.client.clone(),
    }
}

/// The command that runs `program`, and the directory that `search_path` needs for that, if any.
fn command<'a>(program: &'a Path, search_path: &OsStr) -> (&'a OsStr, Option<&'a Path>) {
    let directory = program
        .parent()
        .filter(|path| env::join_paths([path]).is_ok());
    let (Some(directory), Some(name)) = (directory, program.file_name()) else {
        return (program.as_os_str(), None);
    };
    let found = env::split_paths(search_path).find_map(|path| path.join(name).canonicalize().ok());
    (
        name,
        (found.as_deref() != Some(program)).then_some(directory),
    )
}

/// The whole screen.
pub(super) fn screen(ready: &Ready, layout: &Layout, program: &Path) -> String {
    let mut out = String::new();
    // Writing to a string can't fail.
    let _ = write(&mut out, ready, layout, program);
    out
}

fn write(out: &mut String, ready: &Ready, layout: &Layout, program: &Path) -> std::fmt::Result {
    let (pontoon, directory) = command(program, &env::var_os("PATH").unwrap_or_default());
    let pontoon = shell_word(&pontoon.to_string_lossy());
    let nodes: Vec<&ReadyNode> = ready
        .regions
        .iter()
        .flat_map(|region| &region.nodes)
        .collect();
    let (Some(first), Some(last)) = (nodes.first(), nodes.last()) else {
        return Ok(());
    };
    writeln!(out, "Pontoon is up. Press Ctrl-C to stop it.")?;
    writeln!(out, "Console: http://{}/", first.ops)?;
    writeln!(out, "  {:<12} {:>7}  addresses", "process", "pid")?;
    for node in &nodes {
        let ReadyNode {
            name,
            pid,
            client,
            client_tls,
            admin,
            ops,
            ..
        } = node;
        let tls = match client_tls {
            Some(address) => format!(" and with TLS {address}"),
            None => String::new(),
        };
        writeln!(
            out,
            "  {name:<12} {pid:>7}  clients {client}{tls}, admin {admin}, metrics http://{ops}/metrics"
        )?;
    }
    let workers: usize = ready
        .regions
        .iter()
        .map(|region| region.sidecars.len())
        .sum();
    writeln!(
        out,
        "  {workers} workers, each with a sidecar; logs, configuration and start scripts: {}",
        layout.root.display()
    )?;
    writeln!(out, "\n# Paste into another shell:")?;
    writeln!(out, "export GRPC_GATEWAY_ADDR={}", gateway(first))?;
    writeln!(out, "export FUNCTION_ID={}", ready.function_id)?;
    writeln!(
        out,
        "export FUNCTION_VERSION_ID={}",
        ready.function_version_id
    )?;
    writeln!(out, "export API_KEY={}", ready.api_key)?;
    let (scheme, ca) = match &ready.ca_file {
        None => ("http", String::new()),
        Some(path) => ("https", format!(" PONTOON_CA_FILE={}", shell_word(path))),
    };
    writeln!(
        out,
        "export PONTOON_ENDPOINT={scheme}://{} PONTOON_TOKEN={}{ca}",
        last.admin, ready.admin_token
    )?;
    if let Some(directory) = directory {
        let directory = shell_word(&directory.to_string_lossy());
        writeln!(out, "export PATH={directory}:\"$PATH\"")?;
    }
    writeln!(
        out,
        "# Open a session, kill its node, and resume the session in another region:"
    )?;
    writeln!(
        out,
        "ID=$({pontoon} call --x 40 | sed 's/.*request id //; s/ .*//'); echo $ID"
    )?;
    writeln!(out, "kill -9 {}", first.pid)?;
    writeln!(
        out,
        "{pontoon} call --endpoint {} --request-id $ID --x 2",
        last.client
    )?;
    // Another cluster may have been started since.
    let data_dir = shell_word(&layout.root.to_string_lossy());
    writeln!(
        out,
        "{pontoon} dev start {} --data-dir {data_dir}",
        first.name
    )?;
    writeln!(
        out,
        "# List the sessions, and find the nearest ready nodes by DNS:"
    )?;
    writeln!(out, "{pontoon} session list")?;
    let (host, port) = first.dns.rsplit_once(':').unwrap_or_default();
    writeln!(
        out,
        "dig @{host} -p {port} +short SRV _pontoon-client._tcp.{ZONE}"
    )?;
    write!(
        out,
        "# For Python and network outages, see docs/get-started/1-try-locally.md"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::ready::{ReadySidecar, Region};

    fn node(name: &str, client: &str) -> ReadyNode {
        ReadyNode {
            name: name.to_owned(),
            id: 1,
            pid: 4711,
            client: client.to_owned(),
            client_tls: Some("127.0.0.1:8".to_owned()),
            worker: "127.0.0.1:2".to_owned(),
            peer: "127.0.0.1:3".to_owned(),
            admin: "127.0.0.1:4".to_owned(),
            ops: "127.0.0.1:5".to_owned(),
            dns: "127.0.0.1:10053".to_owned(),
        }
    }

    #[test]
    fn path_is_extended_unless_it_finds_this_program_first() {
        let root = tempfile::tempdir().unwrap();
        let [ours, other] = ["ours", "other"].map(|name| {
            let directory = root.path().canonicalize().unwrap().join(name);
            std::fs::create_dir(&directory).unwrap();
            std::fs::write(directory.join("pontoon"), "").unwrap();
            directory
        });
        let program = ours.join("pontoon");
        let added = |paths| command(&program, &env::join_paths(paths).unwrap()).1;
        assert_eq!(added([&ours, &other]), None);
        assert_eq!(added([&other, &ours]), Some(&*ours));
        // PATH can't hold this directory.
        let program = Path::new("/a:b/pontoon");
        assert_eq!(
            command(program, OsStr::new("")),
            (program.as_os_str(), None)
        );
    }

    #[test]
    fn the_screen_has_the_four_exports_and_lines_to_call_kill_and_resume() {
        let region = |name: &str, client: &str| Region {
            name: name.to_owned(),
            nodes: vec![node(&format!("{name}-1"), client)],
            sidecars: vec![ReadySidecar {
                pid: 1,
                worker_pid: 2,
                worker: "127.0.0.1:6".to_owned(),
            }],
        };
        let ready = Ready {
            cluster: "dev".to_owned(),
            regions: vec![
                region("us-east", "127.0.0.1:10081"),
                region("eu-central", "127.0.0.1:7"),
            ],
            tenant: "t".to_owned(),
            function_id: "f".to_owned(),
            function_version_id: "v".to_owned(),
            api_key: "k".to_owned(),
            admin_token: "a".to_owned(),
            ca_file: Some("/d/tls/ca.pem".to_owned()),
        };
        let screen = screen(
            &ready,
            &Layout {
                root: "/d".into(),
                tls: false,
                is_emulated: false,
            },
            Path::new("/my clone/pontoon"),
        );
        assert_eq!(screen.matches("/my clone").count(), 1, "{screen}");
        assert!(screen.contains("and with TLS 127.0.0.1:8, admin"));
        for line in [
            "export GRPC_GATEWAY_ADDR=127.0.0.1",
            "export FUNCTION_ID=f",
            "export FUNCTION_VERSION_ID=v",
            "export API_KEY=k",
            "kill -9 4711",
            "export PATH='/my clone':\"$PATH\"",
            "pontoon dev start us-east-1 --data-dir /d",
            "dig @127.0.0.1 -p 10053 +short SRV _pontoon-client._tcp.dev.pontoon.test",
            "export PONTOON_ENDPOINT=https://127.0.0.1:4 PONTOON_TOKEN=a PONTOON_CA_FILE=/d/tls/ca.pem",
            "pontoon call --endpoint 127.0.0.1:7 --request-id $ID --x 2",
        ] {
            assert!(
                screen.lines().any(|found| found == line),
                "{line}\n{screen}"
            );
        }
        assert_eq!(gateway(&node("n", "127.0.0.1:7")), "127.0.0.1:7");
    }
}
