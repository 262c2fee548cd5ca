//! `pontoon worker`: lists, drains, undrains and evicts workers, and shows why their tunnels and control streams closed.

use super::client::{self, Client};
use super::exit::{Code, CommandError};
use super::nouns::{ApiArgs, Output, WorkerVerb};
use super::pages;
use super::reply::{CommandResult, into_reply, note, note_dry_run};
use super::table::{json, list_short, show};
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use std::time::Duration;

const CLOSE_SHORT: &[&str] = &["ago_ms", "what", "node", "reason", "worker_id", "text"];

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How many consecutive polls must find a worker empty: the counts of stateless calls at other nodes are up to a second old.
const EMPTY_POLLS: u32 = 3;

const WORKER_SHORT: &[&str] = &[
    "id",
    "name",
    "region",
    "state",
    "slots_used",
    "slots",
    "host",
    "function",
    "version",
];
const WORKER: &[&str] = &[
    "id",
    "name",
    "region",
    "state",
    "slots_used",
    "slots",
    "attached_at",
    "version_id",
    "function",
    "key_id",
    "round_trip_ms",
    "resumed_tunnels",
    "problem",
    "host",
    "source_address",
    "sidecar_version",
    "version",
    "models",
];
const CLOSE: &[&str] = &[
    "ago_ms",
    "what",
    "node",
    "reason",
    "code",
    "text",
    "lasted_ms",
    "worker_id",
    "request_id",
];
pub(super) async fn run(verb: WorkerVerb) -> CommandResult {
    match verb {
        WorkerVerb::Token(options) => super::worker_token::run(options).await,
        WorkerVerb::List { region, list: args } => {
            let api = args.api;
            let request = pb::ListWorkersRequest {
                region: region.unwrap_or_default(),
                ..Default::default()
            };
            let mut client = client::connect(&api).await?;
            let reply = into_reply(&api, pages::workers(&mut client, request).await)?;
            let has_problem = reply.iter().any(|worker| !worker.problem.is_empty());
            let short = [WORKER_SHORT, if has_problem { &["problem"] } else { &[] }].concat();
            Ok(list_short(api.output, &reply, &short, WORKER))
        }
        WorkerVerb::Closes {
            worker,
            session,
            limit,
            list: args,
        } => {
            let api = args.api;
            let request = pb::ListClosesRequest {
                worker_id: worker.unwrap_or_default(),
                request_id: session.unwrap_or_default(),
                limit,
            };
            let mut client = client::connect(&api).await?;
            let reply = into_reply(&api, client.list_closes(request).await)?;
            if !reply.unheard.is_empty() {
                let unheard = reply.unheard.join(", ");
                note(&format!(
                    "these nodes did not respond, so their entries are missing: {unheard}"
                ));
            }
            Ok(list_short(api.output, &reply.closes, CLOSE_SHORT, CLOSE))
        }
        WorkerVerb::Drain {
            id,
            wait,
            timeout,
            dry_run,
            api,
        } => {
            let mut client = client::connect_for_write(&api).await?;
            let mut worker = into_reply(
                &api,
                client
                    .drain_worker(pb::DrainWorkerRequest {
                        id,
                        drain: true,
                        dry_run,
                    })
                    .await,
            )?;
            note_dry_run(dry_run, "drain this worker");
            if wait {
                worker = await_empty(&api, &mut client, worker, timeout).await?;
            }
            Ok(show(api.output, &worker, WORKER))
        }
        WorkerVerb::Undrain { id, dry_run, api } => {
            let mut client = client::connect_for_write(&api).await?;
            let worker = into_reply(
                &api,
                client
                    .drain_worker(pb::DrainWorkerRequest {
                        id,
                        drain: false,
                        dry_run,
                    })
                    .await,
            )?;
            note_dry_run(dry_run, "return this worker to service");
            Ok(show(api.output, &worker, WORKER))
        }
        WorkerVerb::Evict { id, dry_run, api } => {
            let mut client = client::connect_for_write(&api).await?;
            let reply = into_reply(
                &api,
                client
                    .evict_worker(pb::EvictWorkerRequest { id, dry_run })
                    .await,
            )?;
            for key in &reply.valid_key_ids {
                note(&format!(
                    "warning: worker key {key} is still valid, so the sidecar can attach again under a new id: see `pontoon key revoke {key}`"
                ));
            }
            note_dry_run(dry_run, "evict this worker");
            Ok(match (api.output, &reply.worker) {
                (Output::Table | Output::Wide, Some(worker)) => show(api.output, worker, WORKER),
                _ => json(&reply),
            })
        }
    }
}

/// Polls a draining worker until it is empty or lost, and returns its last state.
async fn await_empty(
    api: &ApiArgs,
    client: &mut Client,
    mut worker: pb::Worker,
    timeout: Option<Duration>,
) -> Result<pb::Worker, CommandError> {
    let began = clock::now();
    let mut empty_polls = 0;
    let mut reported = 0;
    while empty_polls < EMPTY_POLLS {
        tokio::time::sleep(POLL_INTERVAL).await;
        let request = pb::ListWorkersRequest {
            region: worker.region.clone(),
            ..Default::default()
        };
        let workers = into_reply(api, pages::workers(client, request).await)?;
        let Some(now) = workers.into_iter().find(|one| one.id == worker.id) else {
            // A lost worker may be dormant. Another drain ends its sessions.
            let again = pb::DrainWorkerRequest {
                id: worker.id.clone(),
                drain: true,
                dry_run: false,
            };
            match client.drain_worker(again).await {
                Err(status) if status.code() == tonic::Code::NotFound => {}
                reply => {
                    if into_reply(api, reply)?.state != "lost" {
                        continue;
                    }
                }
            }
            note("the worker is no longer attached, and its sessions have ended");
            return Ok(pb::Worker {
                state: "lost".to_owned(),
                slots_used: 0,
                ..worker
            });
        };
        worker = now;
        let used = worker.slots_used;
        if worker.state != "unreachable" && !worker.state.contains("operator") {
            return Err(CommandError::new(
                Code::Other,
                "the worker was undrained in the meantime",
            ));
        }
        if used > 0 && timeout.is_some_and(|timeout| began.elapsed() >= timeout) {
            let text = format!(
                "the worker still has {used} slot(s) in use, and keeps draining: wait again, or end them with `pontoon worker evict`"
            );
            return Err(CommandError::new(Code::NotNow, text));
        }
        if std::mem::replace(&mut reported, used) != used && used > 0 {
            let dry_run = pb::DrainWorkerRequest {
                id: worker.id.clone(),
                drain: true,
                dry_run: true,
            };
            let users = client
                .drain_worker(dry_run)
                .await
                .map(|reply| reply.into_inner().users);
            let users = crate::members::of_users(&users.unwrap_or_default());
            note(&format!("waiting for {used} slot(s) in use{users}"));
        }
        empty_polls = if used == 0 { empty_polls + 1 } else { 0 };
    }
    Ok(worker)
}
