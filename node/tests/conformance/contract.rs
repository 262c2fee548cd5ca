//! Checks that the conformance table matches the client rows of `docs/reference/contract.md` and of `docs/internals`: no row is
//! missing, and none is unknown.

use super::table::rows;
use std::collections::BTreeSet;
use std::path::Path;

/// Rows that a client of a single address can't check: (id, why not and where it is tested).
const ELSEWHERE: &[(&str, &str)] = &[
    ("C-LSN-5", "needs a listener with its own configuration"),
    ("C-LSN-7", "needs a region that restarts: rebalancing.rs"),
    ("C-ERR-8", "needs a full queue or a limit: src/call/tests"),
    ("C-ERR-11", "needs nodes without a quorum: quorum_loss.rs"),
    ("C-ERR-12", "needs a node that drains, past its grace"),
    ("C-ERR-13", "needs a bug: src/call/tests"),
    (
        "C-ERR-15",
        "needs a worker that speaks HTTP/1.1 only: ordinary.rs",
    ),
    ("C-ERR-16", "needs a key for one session: ordinary.rs"),
    ("C-ERR-17", "needs a version without sessions: stateless.rs"),
    ("C-ERR-18", "needs a suspended tenant: catalog.rs"),
    ("C-ERR-19", "needs an identity provider: credentials.rs"),
    ("C-ERR-20", "needs --api openai: openai.rs"),
    ("C-ERR-21", "needs --api openai: openai.rs"),
    ("C-ERR-22", "needs --api openai: openai.rs"),
    ("C-PUB-1", "needs a function domain: public_routes.rs"),
    ("C-PUB-2", "needs a function domain: public_routes.rs"),
    ("C-PUB-3", "needs a function domain: public_routes.rs"),
    ("C-PUB-4", "needs a function domain: public_routes.rs"),
    ("C-PUB-5", "needs a function domain: public_routes.rs"),
    ("C-PUB-6", "needs a function domain: public_routes.rs"),
    ("C-API-1", "needs --api openai: openai.rs"),
    ("C-API-2", "needs --api openai: openai.rs"),
    ("C-API-3", "needs --api openai: openai.rs"),
    ("C-API-4", "needs --api openai: openai.rs"),
    ("C-API-5", "needs --api openai: openai.rs"),
    ("C-MOD-1", "needs --models: models.rs"),
    ("C-MOD-2", "needs --models: models.rs"),
    ("C-MOD-3", "needs --models: models.rs"),
    ("C-MOD-4", "needs --models: models.rs"),
    ("C-MOD-5", "needs --models: models.rs"),
    ("C-MOD-6", "needs --models: models.rs"),
    ("C-MOD-7", "needs --models: models.rs"),
    ("C-MOD-8", "needs --models: pool.rs"),
    ("C-MOD-9", "needs several LLM servers: pool.rs"),
    ("C-API-6", "needs --api openai: pool.rs"),
    ("C-ANY-11", "needs a version without sessions: probes.rs"),
    ("C-ANY-12", "needs a version without sessions: models.rs"),
    ("C-ANY-13", "needs a lost quorum: uncommitted_workers.rs"),
    (
        "C-ANY-14",
        "needs several workers: balance/pool/tests/conversations.rs",
    ),
    (
        "C-FWD-14",
        "needs a sidecar with a server key: server_keys.rs",
    ),
    (
        "C-FWD-15",
        "needs a worker that closes its connection: stops.rs",
    ),
    ("C-FWD-16", "needs a direct connection too: twin"),
    ("C-ABS-4", "needs pontoon connect: failures/connect.rs"),
    ("C-LOC-1", "needs pontoon connect: connect.rs"),
    ("C-LOC-2", "needs nodes that die: failures/connect.rs"),
    ("C-LOC-3", "needs pontoon connect: connect.rs"),
    ("C-HLT-2", "needs a key for one function: probes.rs"),
    ("C-OBJ-1", "needs --api openai: objects.rs"),
    ("C-OBJ-2", "needs --api openai: objects.rs"),
    ("C-OBJ-3", "needs --api openai: objects.rs"),
    ("C-NAM-5", "needs a session key: session_names.rs"),
    ("C-KEY-8", "needs a key with rules: allow.rs"),
    ("C-KEY-9", "needs a lost quorum: uncommitted_workers.rs"),
    ("C-KEY-10", "needs a key to revoke: revocation.rs"),
    ("C-RSM-11", "needs a node without its peers: quorum_loss.rs"),
    ("C-COR-4", "needs a session token: allow.rs"),
    ("C-WSP-3", "needs a session token: allow.rs"),
    ("C-ERR-23", "needs several versions: session_names.rs"),
    ("C-RID-5", "needs several versions: session_names.rs"),
    ("C-RID-6", "needs several versions: session_names.rs"),
    ("C-NAM-1", "needs several versions: session_names.rs"),
    ("C-NAM-2", "needs several versions: session_names.rs"),
    ("C-NAM-3", "needs partitions: session_names.rs"),
    ("C-NAM-4", "needs several versions: session_names.rs"),
    ("C-KEY-7", "needs several functions: function_names.rs"),
    ("C-FUN-1", "needs several functions: function_names.rs"),
    ("C-FUN-2", "needs several functions: function_names.rs"),
    ("C-APP-1", "needs a session header: session_headers.rs"),
    ("C-APP-2", "needs a session header: session_headers.rs"),
    ("C-APP-3", "needs a session header: session_headers.rs"),
    ("C-APP-4", "needs a private version: isolation.rs"),
    ("C-FUN-3", "needs a function domain: isolation.rs"),
    ("C-FWD-13", "needs named sessions: isolation.rs"),
    ("C-RSP-4", "needs a function domain: isolation.rs"),
    ("C-TOK-5", "needs --api openai: isolation.rs"),
    ("C-TOK-1", "needs a key that mints: session_tokens.rs"),
    ("C-TOK-2", "needs a key that mints: session_tokens.rs"),
    ("C-TOK-3", "needs a key that mints: session_tokens.rs"),
    ("C-TOK-4", "needs a key that mints: session_tokens.rs"),
    ("C-LNK-1", "needs a function domain: browser_links.rs"),
    ("C-LNK-2", "needs a function domain: browser_links.rs"),
    ("C-LNK-3", "needs a function domain: browser_links.rs"),
    ("C-KEY-3", "needs an identity provider: credentials.rs"),
    ("C-KEY-4", "needs another system's authority: authority.rs"),
    (
        "C-KEY-5",
        "needs a node with a stale replica: stale_replicas.rs",
    ),
    ("C-KEY-6", "needs an identity provider: trusts.rs"),
    (
        "C-FWD-10",
        "needs a scripted HTTP/1.1 worker: request_bodies.rs",
    ),
    (
        "C-FWD-11",
        "needs a worker that closes its connection: early_responses.rs",
    ),
    ("C-FWD-12", "needs a sidecar with --host: local_servers.rs"),
    ("C-ANY-1", "needs a version without sessions: stateless.rs"),
    ("C-ANY-2", "needs a version without sessions: stateless.rs"),
    ("C-ANY-3", "needs a version without sessions: stateless.rs"),
    ("C-ANY-4", "needs a version without sessions: stateless.rs"),
    ("C-ANY-5", "needs a version without sessions: src/balance"),
    ("C-ANY-6", "needs a version without sessions: src/balance"),
    ("C-ANY-7", "needs workers of two protocols: protocols.rs"),
    ("C-ANY-8", "needs a worker that fails: ejection.rs"),
    ("C-ANY-9", "needs --api openai: conversations.rs"),
    ("C-ANY-10", "needs a spare worker: conversations.rs"),
    ("C-QUE-1", "needs a flood: turns.rs"),
    ("C-QUE-2", "needs --per-user: turns.rs"),
    ("C-QUE-3", "needs versions without a free slot: turns.rs"),
    ("C-QUE-4", "needs versions without a free slot: turns.rs"),
    (
        "C-QUE-5",
        "needs versions without a free slot: grpc_clients.rs",
    ),
    ("C-ERR-27", "needs no worker: grpc_clients.rs"),
    ("C-ERR-28", "needs sidecars with commands: saves.rs"),
    ("C-ERR-29", "needs sidecars with commands: saves.rs"),
    ("C-SAV-1", "needs sidecars with commands: saves.rs"),
    ("C-SAV-2", "needs sidecars with commands: saves.rs"),
    ("C-SAV-3", "needs sidecars with commands: saves.rs"),
    ("C-SAV-4", "needs sidecars with commands: saves.rs"),
    ("C-SAV-5", "needs sidecars with commands: saves.rs"),
    ("C-RSM-12", "needs simulated time: saves.rs"),
    ("C-ABS-5", "needs two users: grpc_clients.rs"),
    (
        "C-HLT-3",
        "needs versions without a free slot: grpc_clients.rs",
    ),
    (
        "C-SCH-1",
        "needs random load and faults: chaos/src/sim/pool",
    ),
    (
        "C-SCH-2",
        "needs random load and faults: chaos/src/sim/pool",
    ),
    (
        "C-SCH-3",
        "needs random load and faults: chaos/src/sim/pool",
    ),
    (
        "C-SCH-4",
        "needs random load and faults: chaos/src/sim/pool",
    ),
    (
        "C-SCH-5",
        "needs random load and faults: chaos/src/sim/pool",
    ),
    (
        "C-SCH-6",
        "needs random load and faults: chaos/src/sim/pool",
    ),
    ("C-EJE-1", "needs a worker that fails: ejection.rs"),
    ("C-EJE-2", "needs workers that fail: ejection.rs"),
    ("C-EJE-3", "needs a worker that hangs: stalls.rs"),
    ("C-ERR-25", "needs a user's limit: budgets.rs"),
    ("C-ERR-26", "needs a key with a user header: front_ends.rs"),
    ("C-USR-1", "needs a user's limit: budgets.rs"),
    ("C-USR-2", "needs a user's limit: budgets.rs"),
    ("C-USR-3", "needs restarts and partitions: budgets.rs"),
    ("C-USR-4", "needs --api openai: budgets.rs"),
    ("C-USR-5", "needs 100,000 users: health/src/budget"),
    ("C-USR-6", "needs a key with a user header: front_ends.rs"),
    ("C-USR-7", "needs a key with a user header: front_ends.rs"),
    ("C-MCP-1", "needs an identity provider: front_ends.rs"),
    ("C-MCP-2", "needs an identity provider: front_ends.rs"),
    (
        "C-MEM-1",
        "needs a node with its own budget: calls/memory.rs",
    ),
    (
        "C-MEM-2",
        "needs a node with its own budget: calls/memory.rs",
    ),
    (
        "C-MEM-3",
        "needs a node with its own budget: calls/memory.rs",
    ),
    (
        "C-MEM-4",
        "needs a node with its own budget: calls/memory.rs",
    ),
    ("C-PIN-5", "needs --pin strict: calls/cookies.rs"),
    ("C-RID-7", "needs several functions: calls/cookies.rs"),
    ("C-RSM-4", "needs nodes without a quorum: quorum_loss.rs"),
    ("C-RSM-5", "needs a worker that dies: calls/sessions.rs"),
    (
        "C-RSM-6",
        "needs a worker without a free slot: calls/queue.rs",
    ),
    (
        "C-RSM-7",
        "needs a worker that comes back: calls/sessions.rs",
    ),
    ("C-RSM-8", "needs nodes that die: quorum_loss.rs"),
    ("C-RSM-9", "needs a private version: private.rs"),
    ("C-RSM-10", "needs a partition: failures/session_ends.rs"),
];

/// The ids of the contract and of the internals that begin with `C-`.
fn contract() -> BTreeSet<String> {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
    let text: String = std::fs::read_dir(docs.join("internals"))
        .expect("docs/internals")
        .map(|page| page.expect("a readable entry").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
        .chain([docs.join("reference/contract.md")])
        .map(|path| std::fs::read_to_string(path).expect("a readable page") + "\n")
        .collect();
    let cells = text.lines().filter_map(|line| line.strip_prefix("| C-"));
    let ids = cells.filter_map(|rest| rest.split_whitespace().next());
    // A letter marks a further row of the same id.
    ids.map(|id| format!("C-{}", id.trim_end_matches(char::is_lowercase)))
        .collect()
}

#[test]
fn the_table_has_every_row_of_the_contract_and_no_other() {
    let contract = contract();
    let table: BTreeSet<String> = rows()
        .iter()
        .map(|row| row.contract_id().to_owned())
        .collect();
    let elsewhere: BTreeSet<String> = ELSEWHERE.iter().map(|(id, _)| (*id).to_owned()).collect();
    let mut wrong = Vec::new();
    for id in &contract {
        match (table.contains(id), elsewhere.contains(id)) {
            (false, false) => wrong.push(format!("{id} has no check, and no reason why not")),
            (true, true) => wrong.push(format!("{id} has a check, and a reason why not")),
            _ => {}
        }
    }
    for id in table.union(&elsewhere).filter(|id| !contract.contains(*id)) {
        wrong.push(format!("{id} has no row in the contract or the internals"));
    }
    assert!(wrong.is_empty(), "\n{}\n", wrong.join("\n"));
}

#[test]
fn row_ids_are_unique() {
    let mut seen = BTreeSet::new();
    for row in rows() {
        assert!(seen.insert(row.id), "{} is there twice", row.id);
    }
}
