//! The clients of a simulation. They open, resume and delete sessions and make stateless calls, each over a new connection to a
//! random node, and record what they see in the [`History`]. They also check that reads of a directory are linearizable, and
//! that no node accepts a link's ticket twice.

use super::cuts::has_used_ticket;
use super::deployment::{DEFAULT_WINDOW, Deployment, node_id};
use super::history::{CALL_HEADER, Call, History, Served, Session};
use super::random::Random;
use super::replicas::{Replicas, key_of};
use super::responses;
use super::world::World;
use futures::FutureExt;
use parking_lot::Mutex;
use pontoon_proto::head::REQUEST_ID;
use pontoon_proto::id::RequestId;
use pontoon_proto::link::WINDOW_INITIAL;
use pontoon_proto::ticket::Ticket;
use pontoon_raft::directory::Directory;
use pontoon_raft::machine::Machine as _;
use pontoon_sim::{Client, ECHO, Function, Node, Response, SUM, millis, secs};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tonic::Code;

/// The time that a client waits for a request that the node handles itself.
const ABSORB_TIMEOUT: Duration = secs(5);

/// The limits on the size of a message, in bytes, with their weights.
const SIZES_BELOW: [(usize, usize); 3] = [(12, 100), (6, 20_000), (2, 3 * WINDOW_INITIAL)];

/// The text from which messages are taken. No part of it repeats, so a misplaced byte is detected.
static TEXT: LazyLock<String> = LazyLock::new(|| {
    (1 << 60..)
        .take(WINDOW_INITIAL / 4)
        .map(|n: u64| n.to_string())
        .collect()
});

/// The interval of the messages of a streaming call.
const MESSAGE_EVERY: Duration = millis(500);

const ABSORB: (&str, &str) = ("x-nvcf-absorb", "true");
const WINDOW_HEADER: &str = "x-nvcf-reconnect-window-secs";

/// A client. Clones share the history.
#[derive(Clone)]
pub(super) struct Clients {
    world: World,
    random: Random,
    deployment: Arc<Deployment>,
    replicas: Arc<Replicas>,
    pub(super) history: Arc<Mutex<History>>,
    last_number: Arc<AtomicU64>,
    /// The time that a client waits for a call, in addition to the call's own duration.
    call_timeout: Duration,
    /// The streaming calls in flight. Once it is closed they end early, and no call begins.
    streams: TaskTracker,
}

impl Clients {
    pub(super) fn new(
        world: &World,
        deployment: &Arc<Deployment>,
        replicas: &Arc<Replicas>,
        call_timeout: Duration,
    ) -> Clients {
        Clients {
            world: world.clone(),
            random: world.random.fork(),
            deployment: Arc::clone(deployment),
            replicas: Arc::clone(replicas),
            history: Arc::default(),
            last_number: Arc::default(),
            call_timeout,
            streams: TaskTracker::new(),
        }
    }

    /// Starts the load, which runs until the handles are dropped. There is one more client than slots, so that calls wait.
    pub(super) fn start(&self) -> Vec<AbortOnDropHandle<()>> {
        let fork = || Clients {
            random: self.random.fork(),
            ..self.clone()
        };
        let mut tasks = vec![
            fork().read_directories().boxed(),
            fork().replay_tickets().boxed(),
        ];
        tasks.extend(
            (0..=self.deployment.slots(false).min(3)).map(|_| fork().use_sessions().boxed()),
        );
        if let Some(function) = &self.deployment.stateless {
            tasks.extend(
                (0..=self.deployment.slots(true))
                    .map(|_| fork().call_stateless(function.clone()).boxed()),
            );
        }
        let spawn = |task| AbortOnDropHandle::new(self.world.sim.process().spawn(task));
        tasks.into_iter().map(spawn).collect()
    }

    /// Ends the streaming calls after their current messages, and waits for them, so that one that hangs is recorded.
    pub(super) async fn finish_streams(&self) {
        self.streams.close();
        self.streams.wait().await;
    }

    async fn pause(&self, milliseconds: Range<u64>) {
        self.world
            .sim
            .advance(self.random.millis(milliseconds))
            .await;
    }

    fn any_node(&self) -> usize {
        self.random.below(self.deployment.nodes.len())
    }

    /// A node's replica of the directory that has a session.
    fn directory(&self, node: usize, id: RequestId) -> Option<Arc<Directory>> {
        Some(
            self.deployment.nodes[node]
                .groups()?
                .region(id.region()?)?
                .state(),
        )
    }

    fn update(&self, id: RequestId, change: impl FnOnce(&mut Session)) {
        change(self.history.lock().sessions.entry(id).or_default());
    }

    async fn call_stateless(self, function: Function) {
        loop {
            self.pause(10..500).await;
            // Some calls last longer than a lease.
            let duration = self.random.millis(if self.random.percent(10) {
                4000..12_000
            } else {
                100..2000
            });
            let (code, _) = self
                .call(self.any_node(), &function, None, &[], duration, || {})
                .await;
            self.world.count_if(code == Code::Ok, "stateless calls");
        }
    }

    async fn use_sessions(self) {
        loop {
            self.pause(20..400).await;
            let Some(id) = self.open().await else {
                continue;
            };
            self.world.count("sessions acknowledged");
            let mut is_live = true;
            for _ in 0..self.random.below(4) {
                self.pause(if self.random.percent(15) {
                    1000..4000
                } else {
                    10..600
                })
                .await;
                is_live = is_live && self.resume(id).await;
            }
            if !is_live || (self.random.percent(60) && self.delete(id).await) {
                let node = self.any_node();
                let is_behind = self
                    .directory(node, id)
                    .is_some_and(|state| state.session(id).is_some());
                self.world.count_if(is_behind, "H-19");
                self.resume_at(node, id).await;
            }
        }
    }

    /// Opens a session with a call or without one, and returns its id if it was acknowledged.
    async fn open(&self) -> Option<RequestId> {
        let node = self.any_node();
        let entered = self.world.now();
        let is_absorbed = self.random.percent(8);
        let window = (!is_absorbed && self.random.percent(40))
            .then(|| secs(1 + self.random.below(3) as u64));
        let id = if is_absorbed {
            let response = self.absorb(node, "POST", &[]).await?;
            response
                .headers()
                .get(REQUEST_ID)?
                .to_str()
                .ok()?
                .parse()
                .ok()?
        } else {
            let seconds = window.map(|window| window.as_secs().to_string());
            let headers: Vec<_> = seconds
                .iter()
                .map(|seconds| (WINDOW_HEADER, &**seconds))
                .collect();
            let function = &self.deployment.stateful;
            let duration = self.random.millis(0..600);
            self.call(node, function, None, &headers, duration, || {})
                .await
                .1?
        };
        self.update(id, |session| {
            session.window = window.or(is_absorbed.then_some(DEFAULT_WINDOW));
            session.is_absorbed = is_absorbed;
            session.entered = entered;
        });
        // The first region has a worker in every run.
        let is_in_first = self.deployment.nodes[node].region == self.deployment.nodes[0].region;
        let home = self.deployment.nodes[node].groups().and_then(|groups| {
            let catalog = groups.catalog().state();
            Some(catalog.node(node_id(node))?.region)
        });
        self.world
            .count_if(is_in_first && home.is_some() && home != id.region(), "H-26");
        Some(id)
    }

    /// Returns false if the session was not found.
    async fn resume(&self, id: RequestId) -> bool {
        self.resume_at(self.any_node(), id).await
    }

    async fn resume_at(&self, node: usize, id: RequestId) -> bool {
        // The number of the last `Enter` or `Leave` of this node, and whether it was an `Enter`.
        let entry = || {
            let directory = self.directory(node, id)?;
            let mut entries = directory.session(id)?.entries.iter();
            entries
                .find(|one| one.node == node_id(node))
                .map(|one| ((one.boot, one.seq), one.inside))
        };
        let is_overdue = self.directory(node, id).is_some_and(|state| {
            let hold = state.session(id).and_then(|session| state.hold(session));
            hold.is_some_and(|hold| hold.until < state.clock())
        });
        let start = self.world.now();
        let before = entry();
        let known = self.directory(node, id);
        let was_known = known.is_some_and(|state| state.session(id).is_some());
        // A node serves a resume before its `Enter` is committed, so a response alone doesn't prove a new window.
        let confirm = || {
            if was_known
                && entry().is_some_and(|now| now.1 && before.is_none_or(|before| before.0 < now.0))
            {
                self.update(id, |session| session.entered = start);
            }
        };
        let function = &self.deployment.stateful;
        let duration = self.random.millis(0..900);
        let (code, _) = self
            .call(node, function, Some(id), &[], duration, confirm)
            .await;
        self.world.count_if(code == Code::Ok, "resumes");
        self.world.count_if(code == Code::Ok && is_overdue, "H-11");
        if code == Code::NotFound {
            self.update(id, |session| {
                session.ended = session.ended.or(Some(self.world.now()))
            });
        }
        code != Code::NotFound
    }

    /// Deletes a session, and returns whether that was acknowledged.
    pub(super) async fn delete(&self, id: RequestId) -> bool {
        self.update(id, |session| session.is_delete_sent = true);
        let response = self
            .absorb(self.any_node(), "DELETE", &[(REQUEST_ID, &id.to_string())])
            .await;
        if response.is_some() {
            self.world.count("deletes acknowledged");
            self.update(id, |session| session.ended = Some(self.world.now()));
        }
        response.is_some()
    }

    /// Sends a request that the node handles itself, and returns the response if it has succeeded.
    async fn absorb(
        &self,
        node: usize,
        method: &str,
        more: &[(&str, &str)],
    ) -> Option<http::Response<bytes::Bytes>> {
        let client = Client::new(&self.world.sim);
        let node = &self.deployment.nodes[node];
        let headers = self
            .deployment
            .stateful
            .headers(&[&[ABSORB], more].concat());
        let response = timeout(
            ABSORB_TIMEOUT,
            client.http1(node.address("client"), method, "/", &headers, ""),
        )
        .await;
        let response = response.ok().and_then(Result::ok);
        let status = response.as_ref().map(http::Response::status);
        self.world.trace(format_args!(
            "{method} {more:?} at {}: {status:?}",
            node.name
        ));
        response.filter(|response| response.status().is_success())
    }

    /// Makes a unary or a streaming call, and records it. `before_close` runs while the connection is still open. Returns the
    /// status, and the session if a worker has responded.
    async fn call(
        &self,
        node: usize,
        function: &Function,
        session: Option<RequestId>,
        more: &[(&str, &str)],
        duration: Duration,
        before_close: impl FnOnce(),
    ) -> (Code, Option<RequestId>) {
        if self.streams.is_closed() {
            return std::future::pending().await;
        }
        let world = &self.world;
        let node = &self.deployment.nodes[node];
        let is_stateless = function.version != self.deployment.stateful.version;
        let is_streaming = self.random.percent(70);
        let _in_flight = is_streaming.then(|| self.streams.token());
        let number = self.last_number.fetch_add(1, Ordering::Relaxed) + 1;
        let mut own = vec![(CALL_HEADER, number.to_string())];
        own.extend(session.map(|id| (REQUEST_ID, id.to_string())));
        own.extend((!is_streaming).then(|| ("x-delay-ms", duration.as_millis().to_string())));
        let mut headers = function.headers(more);
        headers.extend(own.iter().map(|(name, value)| (*name, &**value)));

        let was_cut_off = self.is_cut_off(node, session);
        let start = world.now();
        let mut served = None;
        let mut id = None;
        let attempt = async {
            let connection = Client::new(&world.sim)
                .try_connect(node.address("client"))
                .await
                .ok()?;
            let response = if is_streaming {
                self.stream(
                    (number, connection.start(ECHO, &headers)),
                    duration,
                    &mut served,
                    &mut id,
                )
                .await
            } else {
                let response = connection.unary(SUM, &headers, "1").await;
                if response.is_ok() {
                    served = Some(Served {
                        from: world.now(),
                        until: start,
                    });
                    id = response.header(REQUEST_ID).map(str::to_owned);
                }
                response
            };
            before_close();
            Some((response.code, response.details))
        };
        let (code, details) = match timeout(duration + self.call_timeout, attempt).await {
            Ok(Some((Code::NotFound, _))) if was_cut_off || self.is_cut_off(node, session) => (
                Code::Unavailable,
                "not found in a previous generation".into(),
            ),
            Ok(Some(status)) => status,
            Ok(None) => (Code::Unavailable, "no connection".into()),
            Err(_) => (Code::Cancelled, "the client's timeout".into()),
        };
        let id = id.filter(|_| !is_stateless).and_then(|id| id.parse().ok());
        let session = session.or(id);
        let end = world.now();
        let name = session.map_or("no session".into(), |id| id.to_string());
        world.trace(format_args!(
            "call {number} of {name} at {}, from {start:?}: {code:?} {details}",
            node.name
        ));
        world.count_if(
            code != Code::Ok,
            if served.is_some() {
                "calls aborted"
            } else {
                "calls rejected"
            },
        );
        let call = Call {
            number,
            session,
            start,
            end,
            served,
            code,
        };
        self.history.lock().calls.push(call);
        (code, id)
    }

    /// Whether a node can't know a session, because it has missed the recovery of its region and has no catalog. That is the
    /// exception of C-RSM-4.
    fn is_cut_off(&self, node: &Node, session: Option<RequestId>) -> bool {
        let check = || {
            let id = session?;
            let groups = node.groups()?;
            let generation = groups.region(id.region()?)?.generation();
            Some(
                generation < self.replicas.session(id)?.generation && !groups.catalog().connected(),
            )
        };
        check() == Some(true)
    }

    /// Exchanges numbered messages for `duration`, and compares their echoes. It reports progress in `served` and `id`, because
    /// it may be cancelled.
    async fn stream(
        &self,
        (number, mut call): (u64, pontoon_sim::Call),
        duration: Duration,
        served: &mut Option<Served>,
        id: &mut Option<String>,
    ) -> Response {
        let mut is_echo_missing = false;
        for sequence in 1.. {
            let size = self.random.below(self.random.weighted(&SIZES_BELOW));
            let offset = self.random.below(TEXT.len() - size);
            let message = format!("{number}.{sequence} {}", &TEXT[offset..offset + size]);
            let until = self.world.now();
            let Some(echo) = call.exchange(&message).await else {
                is_echo_missing = true;
                break;
            };
            responses::check_echo(&self.world, number, &message, &echo);
            self.world
                .count_if(size > WINDOW_INITIAL, "messages beyond a window");
            let from = served.map_or(self.world.now(), |served| served.from);
            *served = Some(Served { from, until });
            *id = call.session().await;
            let left = (from + duration).saturating_sub(self.world.now());
            if left.is_zero() || self.streams.is_closed() {
                break;
            }
            self.world.sim.advance(left.min(MESSAGE_EVERY)).await;
        }
        call.close();
        let response = call.finish().await;
        responses::check_stream_end(
            &self.world,
            number,
            response.messages.len(),
            is_echo_missing && response.is_ok(),
        );
        response
    }

    /// Checks that a linearizable read includes each entry that any replica had applied before.
    async fn read_directories(self) {
        loop {
            self.pause(100..800).await;
            let node = &self.deployment.nodes[self.any_node()];
            let regions = node
                .groups()
                .map(|groups| groups.regions())
                .unwrap_or_default();
            if regions.is_empty() {
                continue;
            }
            let group = self.random.pick(&regions).1.clone();
            let world = self.world.clone();
            let name = node.name.clone();
            let key = key_of(&group);
            let expected = self.replicas.applied(key);
            node.process().spawn(async move {
                if group.read(secs(2)).await.is_ok() && key_of(&group) == key {
                    world.count("linearizable reads");
                    responses::check_read(&world, &name, key, *group.changed().borrow(), expected);
                }
            });
        }
    }

    /// Repeats CONNECT requests that have used a ticket, at any node. No node may accept one.
    async fn replay_tickets(self) {
        let mut used: Vec<String> = Vec::new();
        loop {
            self.pause(500..2000).await;
            let connections = self.world.sim.network().connections();
            let dialed = connections
                .iter()
                .rev()
                .filter(|one| one.client().ends_with("-sidecar"));
            let newest = dialed.map(|one| one.first_bytes()).find(has_used_ticket);
            used.extend(newest.and_then(|[request, _]| {
                Some(request[..request.find("\r\n\r\n")? + 4].to_owned())
            }));
            if !used.is_empty() {
                let request = self.random.pick(&used[used.len().saturating_sub(4)..]);
                timeout(secs(1), self.replay(request)).await.ok();
            }
        }
    }

    async fn replay(&self, request: &str) -> Option<()> {
        let node = &self.deployment.nodes[self.any_node()];
        let mut stream = Client::new(&self.world.sim)
            .dial(node.address("worker"))
            .await
            .ok()?;
        stream.write_all(request.as_bytes()).await.ok()?;
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.ok()?;
        self.world.count("tickets replayed");
        let issuer = request.split_whitespace().find_map(Ticket::parse)?.issuer;
        responses::check_replay(&self.world, &node.name, &status);
        let present = node.groups()?.at();
        self.world.count_if(
            present.node == issuer.node && present.boot > issuer.boot,
            "H-25",
        );
        Some(())
    }
}
