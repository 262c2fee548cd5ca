//! One person's client: opens sessions, pauses, sleeps and returns, and records what the contract promises for each.

use super::plan::{Habit, IDLE, Person, WINDOW, Way};
use super::records::{NEVER, Open, Reservation, SleepingStream, Visit};
use super::{LOAD_FOR, Scenario};
use crate::history::REGISTERED_WITHIN;
use crate::sim::random::Random;
use pontoon_proto::head::{self, ABSORB, REQUEST_ID, SESSION_NAME};
use pontoon_sim::{Call, Client, Connect, Connection, ECHO, Response, WebSocket, millis, secs};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Code;

/// Longer than the versions' `--wait`.
const CALL_TIMEOUT: Duration = secs(30);

/// Longer than the delay of TCP's next retransmission after a sleep.
const WAKE_TIMEOUT: Duration = secs(60);

#[derive(Clone, Copy)]
enum Action {
    Think,
    Pause,
    Close,
    Sleep,
}

/// A stream that is open during a sleep.
enum Stream {
    Grpc(Box<Call>),
    WebSocket(WebSocket),
}

impl Stream {
    async fn exchange(&mut self, message: &str) -> Option<String> {
        match self {
            Stream::Grpc(call) => call.exchange(message).await,
            Stream::WebSocket(socket) => socket.exchange(message).await,
        }
    }
}

struct Actor<'a> {
    scenario: &'a Scenario<'a>,
    person: Person,
    client: &'a Client,
    way: Way,
    name: String,
    connect: Option<Connect>,
    /// With the index of its node.
    connection: Option<(Connection, usize)>,
    session: Option<String>,
    last_call: Duration,
}

pub(super) async fn run(scenario: &Scenario<'_>, number: usize, random: Random) {
    let world = scenario.world;
    let person = scenario.plan.people[number];
    let name = format!("person{number}");
    let client = Client::on_machine(&world.sim, &name, scenario.plan.layout[person.node].1);
    let end = world.now() + LOAD_FOR;
    while world.now() < end {
        world.sim.advance(random.millis(100..1_000)).await;
        let way = random.weighted(&[
            (2, Way::Id),
            (1, Way::IdWithWindow),
            (3, Way::Name),
            (2, Way::Connect),
        ]);
        let mut connect = None;
        if way == Way::Connect {
            let mut nodes = scenario.nodes.clone();
            nodes.rotate_left(person.node);
            let started = Connect::start(
                &world.sim,
                &client,
                &nodes,
                &scenario.users[person.user],
                &name,
                &["--window", "5"],
            );
            let Ok(started) = started.await else { continue };
            connect = Some(started);
        }
        let name = format!("{name}-{}", world.now().as_millis());
        let actor = Actor {
            scenario,
            person,
            client: &client,
            way,
            name,
            connect,
            connection: None,
            session: None,
            last_call: Duration::ZERO,
        };
        actor.visit(&random, end).await;
    }
}

impl Actor<'_> {
    async fn visit(mut self, random: &Random, end: Duration) {
        let world = self.scenario.world;
        let (until, actions): (_, &[_]) = match self.person.habit {
            Habit::Brief => (Duration::ZERO, &[]),
            Habit::Steady => (end, &[(1, Action::Think)]),
            Habit::Irregular => (
                end.min(world.now() + random.millis(1_000..50_000)),
                &[
                    (3, Action::Think),
                    (1, Action::Pause),
                    (2, Action::Close),
                    (1, Action::Sleep),
                ],
            ),
        };
        while self.call().await && world.now() < until {
            match random.weighted(actions) {
                Action::Think => world.sim.advance(random.millis(500..3_000)).await,
                Action::Pause => world.sim.advance(random.millis(5_000..30_000)).await,
                Action::Close => {
                    self.close();
                    world.sim.advance(random.millis(1_000..30_000)).await;
                }
                Action::Sleep => {
                    self.sleep(random.millis(3_000..40_000), random.percent(50))
                        .await
                }
            }
        }
        if self.person.habit == Habit::Irregular && random.percent(40) {
            self.close();
            self.lose_connect();
            self.connect.inspect(|connect| connect.process.kill());
        } else {
            self.delete().await;
        }
    }

    fn headers(&self) -> Vec<(&str, &str)> {
        let user = &self.scenario.users[self.person.user];
        let mut headers = vec![
            ("authorization", &*user.bearer),
            ("function-id", &*user.function),
        ];
        match self.way {
            Way::Connect => headers.clear(),
            Way::Name => headers.push((SESSION_NAME, &self.name)),
            Way::Id | Way::IdWithWindow => {
                headers.extend(self.session.as_deref().map(|id| (REQUEST_ID, id)))
            }
        }
        headers.extend((self.way == Way::IdWithWindow).then_some((head::WINDOW, "16")));
        headers
    }

    /// Makes a call, at other nodes if necessary. Returns whether the client has a session afterwards.
    async fn call(&mut self) -> bool {
        let world = self.scenario.world;
        for attempt in 0..4 {
            let began = world.now();
            let response = timeout(CALL_TIMEOUT, self.send(self.person.node + attempt))
                .await
                .ok()
                .flatten();
            let session = response
                .as_ref()
                .filter(|response| response.is_ok())
                .map(Response::session);
            if self.session.is_none() || self.way == Way::Name && session != self.session {
                let open = Open {
                    user: self.person.user,
                    time: began..world.now(),
                    session: session.clone(),
                    is_first: self.session.is_none(),
                };
                self.scenario.records.borrow_mut().opens.push(open);
            }
            match (session, response.map(|response| response.code)) {
                (Some(session), _) => {
                    self.record_success(session, began);
                    return true;
                }
                (_, Some(Code::NotFound)) => {
                    self.record(|visit, now| visit.missed = Some(now));
                    return false;
                }
                (_, Some(Code::DeadlineExceeded)) if self.session.is_none() => return false,
                _ => self.close(),
            }
            world.sim.advance(millis(500)).await;
        }
        self.session.is_some()
    }

    fn address(&self, node: usize) -> SocketAddr {
        if self.way == Way::Connect {
            Connect::ADDRESS
        } else {
            self.scenario.nodes[node].address("client")
        }
    }

    async fn send(&mut self, node: usize) -> Option<Response> {
        self.connection
            .take_if(|(connection, _)| connection.is_closed());
        if self.connection.is_none() {
            let node = node % self.scenario.nodes.len();
            let address = self.address(node);
            self.connection = Some((self.client.try_connect(address).await.ok()?, node));
        }
        let headers = [&self.headers()[..], &[("x-delay-ms", "700")]].concat();
        Some(self.connection.as_ref()?.0.sum(&headers, 1).await)
    }

    fn record_success(&mut self, session: String, began: Duration) {
        let world = self.scenario.world;
        if self.session.as_ref() != Some(&session) {
            self.record(|visit, now| visit.missed = Some(now));
            world.trace(format_args!(
                "{} has opened {session} by {:?}, from {began:?}",
                self.name, self.way
            ));
            world.count("sessions");
            let visit = Visit {
                user: self.person.user,
                is_named: self.way == Way::Name,
                ..Visit::default()
            };
            self.scenario
                .records
                .borrow_mut()
                .visits
                .insert(session.clone(), visit);
            self.session = Some(session);
        }
        self.last_call = world.now();
        let protect = self.scenario.plan.protect;
        // The connection becomes idle, or it breaks before that.
        let reservation = match self.way {
            Way::Connect => Reservation {
                against_others: NEVER,
                against_user: NEVER,
            },
            Way::IdWithWindow => self.after_last_call(WINDOW.max(protect), WINDOW),
            Way::Id | Way::Name => {
                self.after_last_call((IDLE + protect).min(WINDOW.max(protect)), IDLE)
            }
        };
        let node = self
            .connection
            .as_ref()
            .map(|(_, node)| *node)
            .filter(|_| self.way != Way::Connect);
        self.record(|visit, now| {
            let has_lapsed = visit
                .reservations
                .last()
                .is_some_and(|(_, last)| last.against_user < now);
            visit.reservations.push((
                if has_lapsed {
                    now + REGISTERED_WITHIN
                } else {
                    now
                },
                reservation,
            ));
            visit.connection = node.map(|node| (node, now));
            // The client has returned.
            for (_, interruption) in &mut visit.interruptions {
                interruption.against_user = interruption.against_user.min(now);
            }
        });
    }

    fn after_last_call(&self, against_others: Duration, against_user: Duration) -> Reservation {
        Reservation {
            against_others: self.last_call + against_others,
            against_user: self.last_call + against_user,
        }
    }

    /// A later reservation replaces those that have not begun yet, and begins no earlier.
    fn reserve(&self, reservation: Reservation) {
        self.record(|visit, now| {
            let pending = visit.reservations.pop_if(|(from, _)| *from > now);
            visit
                .reservations
                .push((pending.map_or(now, |(from, _)| from), reservation));
            visit.connection = None;
        });
    }

    fn close(&mut self) {
        if self.connection.take().is_some() && matches!(self.way, Way::Id | Way::Name) {
            self.reserve(self.after_last_call(self.scenario.plan.protect, Duration::ZERO));
        }
    }

    /// Records that `connect` stops resuming the session. Its last resume may have been 4 s ago.
    fn lose_connect(&self) {
        if self.way == Way::Connect {
            let last_resume = self.scenario.world.now().saturating_sub(secs(4));
            self.reserve(Reservation {
                against_others: last_resume + WINDOW.max(self.scenario.plan.protect),
                against_user: last_resume + WINDOW,
            });
        }
    }

    /// Sleeps with an open stream, and records whether that works afterwards.
    async fn sleep(&self, duration: Duration, is_websocket: bool) {
        let world = self.scenario.world;
        let stream = timeout(secs(1), self.open_stream(is_websocket))
            .await
            .ok()
            .flatten();
        let began = world.now();
        self.disappear(duration).await;
        let Some((mut stream, session)) = stream else {
            return;
        };
        let sleep = began..world.now();
        let echo = timeout(WAKE_TIMEOUT, stream.exchange("awake")).await;
        let lost = (echo != Ok(Some("awake".to_owned()))).then(|| world.now());
        world.count_if(
            lost.is_none() && duration > secs(25),
            if is_websocket {
                "WebSockets kept beyond 25 s of silence"
            } else {
                "streams kept beyond a missed PING"
            },
        );
        let streams = &mut self.scenario.records.borrow_mut().streams;
        streams.push(SleepingStream {
            session,
            sleep,
            lost,
        });
    }

    async fn open_stream(&self, is_websocket: bool) -> Option<(Stream, String)> {
        let (connection, node) = self.connection.as_ref()?;
        if is_websocket {
            let socket = WebSocket::open(self.client, self.address(*node), &self.headers()).await?;
            let session = socket.session.clone();
            return Some((Stream::WebSocket(socket), session));
        }
        let mut stream = connection.start(ECHO, &self.headers());
        stream.exchange("asleep").await?;
        let session = stream.session().await?;
        Some((Stream::Grpc(Box::new(stream)), session))
    }

    async fn disappear(&self, duration: Duration) {
        let world = self.scenario.world;
        let laptop = self.client.process.machine().ip();
        world.trace(format_args!("{} sleeps for {duration:?}", self.name));
        world.count("sleeps");
        self.lose_connect();
        world.sim.network().set_isolated(laptop, true);
        self.connect
            .iter()
            .for_each(|connect| connect.process.pause());
        self.record(|visit, _| visit.is_asleep = true);
        world.sim.advance(duration).await;
        self.record(|visit, _| visit.is_asleep = false);
        world.sim.network().set_isolated(laptop, false);
        self.connect
            .iter()
            .for_each(|connect| connect.process.resume());
    }

    async fn delete(&mut self) {
        self.record(|visit, now| visit.deleted = Some(now));
        if let Some(connect) = &self.connect {
            connect.process.terminate();
            connect.process.exited().await;
        } else if self.session.is_some() {
            let headers = [&self.headers()[..], &[(ABSORB, "true")]].concat();
            let address = self.scenario.nodes[self.person.node].address("client");
            let _or_abandoned = timeout(
                secs(5),
                self.client.http1(address, "DELETE", "/", &headers, ""),
            )
            .await;
        }
        self.close();
        self.lose_connect();
    }

    fn record(&self, change: impl FnOnce(&mut Visit, Duration)) {
        let mut records = self.scenario.records.borrow_mut();
        if let Some(visit) = self
            .session
            .as_ref()
            .and_then(|id| records.visits.get_mut(id))
        {
            change(visit, self.scenario.world.now());
        }
    }
}
