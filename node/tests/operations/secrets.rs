//! Tests that no secret appears in the logs or the command lines of `pontoon dev` and its child processes.

use crate::support::client::{Client, keys};
use crate::support::cluster::Cluster;
use std::fs;

#[test]
fn o_log_1_no_secret_is_in_any_log_or_command_line() {
    let cluster = Cluster::shared();
    let _logs = cluster.logs_on_panic();
    let Some(client) = Client::start() else {
        return;
    };
    client.connect("a", cluster.client_address("us-east"));
    let ready = cluster.ready();
    let call = client.sum("a", &keys(cluster, &[]), 1);
    cluster.ask(&["session", "end", &call.session()]);
    client.sum("a", &[("authorization", "Bearer my-secret-guess")], 1);
    let worker_key = fs::read_to_string(cluster.data().join("secrets/worker-key")).expect("a key");
    let secrets = [
        &ready.api_key,
        &ready.admin_token,
        worker_key.trim(),
        "my-secret-guess",
    ];
    let mut texts = Vec::new();
    for entry in fs::read_dir(cluster.data().join("logs"))
        .expect("logs")
        .flatten()
    {
        texts.push((
            entry.path(),
            fs::read_to_string(entry.path()).expect("UTF-8"),
        ));
    }
    assert!(texts.len() >= 9, "{texts:?}");
    // The logs are complete enough to name the action, the actor and the address.
    let line = "an operator's request what=\"EndSession\" actor=\"bootstrap\" subject=\"\" from=127.0.0.1:";
    assert!(texts.iter().any(|(_, text)| text.contains(line)));
    for life in crate::support::process::descendants(cluster.dev().pid()) {
        let path = format!("/proc/{}/cmdline", life.pid);
        texts.push((
            path.clone().into(),
            fs::read_to_string(path).unwrap_or_default(),
        ));
    }
    for (path, text) in texts {
        for secret in secrets {
            assert!(!text.contains(secret), "{} has {secret}", path.display());
        }
    }
}
