//! End-to-end tests with a grpcio client and a grpcio worker, and with workers that run as their sidecar's child process.

use crate::support::cli;
use crate::support::client::Client;
use crate::support::cluster::{Cluster, RECOVERED_WITHIN, binary};
use crate::support::member::free;
use crate::support::process::{Process, descendants, is_alive, send};
use crate::support::shared;
use crate::support::wait;
use crate::support::worker::{Function, Sidecar, Worker, attached};
use serde_json::json;
use std::process::Command;
use std::time::Duration;

/// A worker of many slots in us-east that most tests share.
struct Shared {
    function: Function,
    worker: Worker,
    sidecar: Sidecar,
}

/// The shared worker and a client with a channel `a` to a node of another region.
fn shared() -> Option<(&'static Shared, Client)> {
    static SHARED: shared::Shared<Option<Shared>> = shared::Shared::new(|shared| {
        if let Some(shared) = shared {
            shared.sidecar.process().interrupt();
            shared.worker.process().interrupt();
        }
    });
    let cluster = Cluster::shared();
    let shared = SHARED.get(|| {
        let worker = Worker::start("echo", &cluster.data().join("logs"))?;
        // The cluster may outlast this value, and still have the previous function.
        let name = format!("echo-{}", uuid::Uuid::new_v4());
        let function = Function::create(cluster, &name, &["--slots", "200"]);
        let sidecar = Sidecar::attach(cluster, &function, "echo", "us-east", &worker);
        Some(Shared {
            function,
            worker,
            sidecar,
        })
    });
    let client = Client::start()?;
    client.connect("a", Cluster::shared().client_address("us-west"));
    Some((shared.as_ref()?, client))
}

#[test]
fn c_rsm_1_c_err_1_c_err_6_grpcio_resumes_a_session_and_reads_errors() {
    let Some((shared, client)) = shared() else {
        return;
    };
    let cluster = Cluster::shared();
    let _logs = cluster.logs_on_panic();
    let missing = client.echo("a", &[], "");
    missing.fails(16, "no authorization was passed in the metadata");
    let id = client
        .echo("a", &shared.function.keys(&[]), "one")
        .session();
    let cookie = format!("nvcf-request-id={id}");
    client.connect("b", cluster.client_address("eu-central"));
    let resumed = client.echo("b", &shared.function.keys(&[("cookie", &cookie)]), "two");
    assert_eq!(
        (resumed.session(), &resumed.json()["count"]),
        (id.clone(), &json!(2))
    );
    cluster.ask(&["session", "end", &id]);
    // Until the entry node's replica has the end, a call may get C-ERR-9 instead (O-END-1c).
    let ready = cluster.ready();
    let entry = ready.nodes.iter().find(|node| node.region == "us-west");
    let admin = &entry.expect("a node").admin;
    wait::until(RECOVERED_WITHIN, "the entry node has the end", || {
        let mut list = cli::pontoon(admin, &ready.admin_token, &["session", "list"]);
        (!cli::json(&mut list).to_string().contains(&id)).then_some(())
    });
    let ended = client.echo("a", &shared.function.keys(&[("nvcf-reqid", &id)]), "three");
    ended.fails(5, "no existing session found");
    assert_eq!(
        ended.metadata("set-cookie")[0],
        "nvcf-request-id=; Max-Age=0"
    );
}

#[test]
fn c_rsp_1_worker_headers_are_forwarded_except_the_request_id() {
    let Some((shared, client)) = shared() else {
        return;
    };
    let _logs = Cluster::shared().logs_on_panic();
    let call = client.echo("a", &shared.function.keys(&[]), "hello");
    assert_ne!(call.session(), "set-by-the-worker");
    assert_eq!(call.metadata("x-worker"), ["echo"]);
    assert_eq!(call.metadata("x-after"), ["trailer"]);
    assert_eq!(call.metadata("x-bytes-bin"), ["00ff"]);
    let ours = format!("nvcf-request-id={}; Path=/; SameSite=Lax", call.session());
    assert_eq!(call.metadata("set-cookie")[..2], ["own=1".to_owned(), ours]);
    let failed = client
        .begin_echo("a", "Fail", &shared.function.keys(&[]), "", 60.0)
        .call();
    failed.fails(9, "kein Öl %");
    assert_eq!(failed.metadata("x-after"), ["failure"]);
    assert_eq!(failed.session(), call.session());
}

#[test]
fn c_fwd_5_all_four_call_types_are_forwarded_unchanged() {
    let Some((shared, client)) = shared() else {
        return;
    };
    let _logs = Cluster::shared().logs_on_panic();
    let metadata = shared.function.keys(&[]);
    client.echo("a", &metadata, "one").json();
    let served = client.run(json!({
        "do": "server_stream", "channel": "a", "method": "/test.Echo/ServerStream",
        "metadata": metadata, "message": "500",
    }));
    let messages = served["messages"].as_array().expect("a list");
    assert_eq!(
        (served["code"].as_i64(), messages.len()),
        (Some(0), 500),
        "{served}"
    );
    assert_eq!(messages[499], "echo 499");
    let words: Vec<String> = (0..300).map(|word| word.to_string()).collect();
    let gathered = client.run(json!({
        "do": "client_stream", "channel": "a", "method": "/test.Echo/ClientStream",
        "metadata": metadata, "messages": words,
    }));
    assert_eq!(gathered["messages"][0], words.join("+"));
    let large = "x".repeat(3 << 20);
    let call = client.echo("a", &metadata, &large);
    assert_eq!(
        call.json()["message"].as_str().map(str::len),
        Some(large.len())
    );
}

#[test]
fn c_fwd_8_grpcio_worker_sees_cancellation_deadline_and_closed_connection() {
    let Some((shared, client)) = shared() else {
        return;
    };
    let _logs = Cluster::shared().logs_on_panic();
    let metadata = shared.function.keys(&[]);
    client.run(json!({
        "do": "stream_open", "channel": "a", "stream": "s",
        "method": "/test.Echo/Bidi", "metadata": metadata,
    }));
    client.run(json!({"do": "stream_send", "stream": "s", "message": "cancelled"}));
    let echoed = client.run(json!({"do": "stream_next", "stream": "s"}));
    assert_eq!(echoed["message"], "echo cancelled");
    client.run(json!({"do": "stream_cancel", "stream": "s"}));
    shared.worker.says(r#""ended", "last": ["cancelled"]"#);

    let bounded = client
        .begin_echo("a", "Unary", &metadata, "deadline", 60.0)
        .call();
    let remaining = bounded.json()["remaining"].as_f64();
    // grpcio rounds the timeout up.
    assert!(
        remaining.is_some_and(|seconds| seconds < 62.0),
        "{remaining:?}"
    );

    let _hanging = client.begin_echo("a", "Hang", &metadata, "closed", 60.0);
    shared.worker.says(r#""hanging", "message": "closed""#);
    client.close("a");
    shared.worker.says(r#""gone", "message": "closed""#);
}

/// Starts a client, a function with four slots, and a sidecar that runs the Python worker as its child on a free port.
fn supervised(cluster: &Cluster, name: &str, more: &[&str]) -> Option<(Client, Function, Process)> {
    let client = Client::start()?;
    let policy = ["--slots", "4", "--wait", "30s", "--pin", "connection"];
    let function = Function::create(cluster, &format!("{name}-function"), &policy);
    let python = crate::support::python::interpreter()?;
    let script = crate::support::python::scripts().join("echo_worker.py");
    let address = free();
    let port = address.rsplit(':').next().expect("a port");
    let mut command = Sidecar::command(cluster, name, "us-east", &address, &function.worker_key);
    command
        .args(more)
        .arg("--")
        .arg(python)
        .arg(script)
        .args([name, port]);
    let logs = cluster.data().join("logs");
    let sidecar = Process::start(&format!("{name}-sidecar"), &logs, &mut command);
    Some((client, function, sidecar))
}

/// Waits for a ready worker of this name whose id is not `but`, and returns its id.
#[track_caller]
fn ready(cluster: &Cluster, name: &str, but: Option<&str>) -> String {
    wait::until(Duration::from_secs(30), "a worker takes sessions", || {
        let all = cluster.ask(&["worker", "list"]);
        let ready = all.as_array()?.iter().find(|worker| {
            worker["name"] == name && worker["state"] == "ready" && worker["id"].as_str() != but
        })?;
        Some(ready["id"].as_str()?.to_owned())
    })
}

/// The pid of the worker that a sidecar runs.
#[track_caller]
fn child_of(sidecar: &Process) -> u32 {
    let children = descendants(sidecar.pid());
    assert_eq!(children.len(), 2, "a supervisor and its worker");
    children[1].pid
}

/// Proves K-END-1c.
#[test]
fn k_end_1_a_recycled_worker_has_a_new_process_for_each_session() {
    let cluster = Cluster::shared();
    let _logs = cluster.logs_on_panic();
    let Some((client, function, sidecar)) = supervised(cluster, "fresh", &["--recycle"]) else {
        return;
    };
    let mut worker = ready(cluster, "fresh", None);
    client.connect("here", cluster.client_address("us-east"));
    client.connect("there", cluster.client_address("us-west"));
    for turn in 1..=3 {
        let pid = child_of(&sidecar);
        let first = client.echo("here", &function.keys(&[]), "one");
        assert_eq!(
            first.json()["count"],
            1,
            "turn {turn}: nobody was here before"
        );
        let id = first.session();
        // A recycled worker takes no second session, although the version has four slots.
        let mut second = client.begin_echo("there", "Unary", &function.keys(&[]), "two", 60.0);
        let again = client.echo("here", &function.keys(&[]), "again");
        assert_eq!(again.json()["count"], 2);
        assert!(!second.is_done());
        cluster.ask(&["session", "end", &id]);
        let second = second.call();
        assert_eq!(
            second.json()["count"],
            1,
            "turn {turn}: a process of its own"
        );
        assert!(!is_alive(pid));
        worker = ready_after(cluster, &second.session(), &worker);
    }
    sidecar.signal(rustix::process::Signal::TERM);
    let pid = child_of(&sidecar);
    assert!(sidecar.wait(Duration::from_secs(30)).success());
    assert!(!is_alive(pid), "it ends with its sidecar");
}

/// Ends a session, and waits for the worker that takes the next one.
#[track_caller]
fn ready_after(cluster: &Cluster, session: &str, worker: &str) -> String {
    cluster.ask(&["session", "end", session]);
    ready(cluster, "fresh", Some(worker))
}

/// Proves K-HLT-1e.
#[test]
fn c_rsm_5_child_worker_is_restarted_and_dies_with_its_sidecar() {
    let cluster = Cluster::shared();
    let _logs = cluster.logs_on_panic();
    let Some((client, function, sidecar)) = supervised(cluster, "child", &[]) else {
        return;
    };
    let worker = ready(cluster, "child", None);
    client.connect("child", cluster.client_address("us-east"));
    let id = client.echo("child", &function.keys(&[]), "one").session();
    let pid = child_of(&sidecar);

    send(pid, rustix::process::Signal::KILL);
    wait::until(RECOVERED_WITHIN, "its session is not found", || {
        let call = client.echo("child", &function.keys(&[("nvcf-reqid", &id)]), "two");
        (call.code() == 5).then_some(())
    });

    ready(cluster, "child", Some(&worker));
    let next = child_of(&sidecar);
    assert_ne!(next, pid);
    client.connect("new", cluster.client_address("us-west"));
    let anew = client.echo("new", &function.keys(&[]), "three");
    assert_eq!(anew.json()["count"], 1);
    sidecar.signal(rustix::process::Signal::KILL);
    wait::until(RECOVERED_WITHIN, "the worker dies with it", || {
        (!is_alive(next)).then_some(())
    });
}

#[test]
fn sidecar_opens_more_tunnels_than_the_soft_open_file_limit() {
    let cluster = Cluster::shared();
    let _logs = cluster.logs_on_panic();
    let logs = cluster.data().join("logs");
    let function = Function::create(cluster, "files", &["--slots", "64"]);
    let worker = Worker::demo("files", &logs);
    let key = &function.worker_key;
    let sidecar = Sidecar::command(cluster, "files", "us-east", &worker.address, key);
    let mut shell = Command::new("sh");
    shell
        .args(["-c", "ulimit -Sn 48 && exec \"$0\" \"$@\"", binary()])
        .args(sidecar.get_args())
        .env("PONTOON_WORKER_KEY", key);
    let _sidecar = Process::start("files-sidecar", &logs, &mut shell);
    attached(cluster, "files", 2);
    let Some(client) = Client::start() else {
        return;
    };
    for number in 0..32 {
        let channel = format!("files {number}");
        client.connect(&channel, cluster.client_address("us-east"));
        let call = client.sum(&channel, &function.keys(&[]), 1);
        assert_eq!(call.answer()["sum"], 1);
    }
}

#[test]
fn missing_worker_command_gives_a_clear_error() {
    let mut command = Command::new(binary());
    command
        .args(["sidecar", "--node", "127.0.0.1:1", "--region", "us-east"])
        .args(["--worker", "127.0.0.1:1", "--", "no-such-command"])
        .env("PONTOON_WORKER_KEY", "pnt_w_any");
    let output = command.output().expect("it runs");
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(64), "{said}");
    assert!(
        said.contains("cannot run \"no-such-command\": No such file"),
        "{said}"
    );
    assert!(
        said.contains("cannot run the worker's command \"no-such-command\""),
        "{said}"
    );
}
