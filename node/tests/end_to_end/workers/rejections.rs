//! Tests the exit code of a sidecar that the nodes reject, which a service manager reads (K-ATT-11).

use super::fixtures::TIMEOUT;
use super::shared;
use crate::support::cluster::binary;
use crate::support::member::free;
use crate::support::process::Process;
use crate::support::worker::{Function, Sidecar};

#[test]
fn k_att_11_rejected_sidecar_exits_with_78() {
    let cluster = shared();
    let function = Function::create(cluster, "rejected", &["--stateless"]);
    let address = free();
    let mut sidecar = Sidecar::command(
        cluster,
        "rejected",
        "us-east",
        &address,
        &function.worker_key,
    );
    sidecar.args([
        "--recycle",
        "--",
        binary(),
        "demo-worker",
        "--listen",
        &address,
    ]);
    let sidecar = Process::start(
        "rejected-sidecar",
        &cluster.data().join("logs"),
        &mut sidecar,
    );
    assert_eq!(sidecar.wait(TIMEOUT).code(), Some(78));
    assert!(sidecar.output().contains("must run without --recycle"));
}
