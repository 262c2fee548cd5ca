//! Draws the version, workers, users and fault of a pool.

use crate::sim::random::Random;
use pontoon_sim::secs;
use std::ops::Range;
use std::time::Duration;

/// The names of the models. None is part of another text of `cluster health`.
pub(super) const MODELS: [&str; 2] = ["llama", "qwen"];

/// The version's `--wait`.
const WAIT: Duration = secs(12);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// HTTP calls to a version with `--models auto`.
    Models,
    /// gRPC calls to a stateless version.
    Stateless,
    /// Each gRPC call opens a session.
    Sessions,
}

/// The work that a call asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    /// One response after less than a second.
    Quick,
    /// Tokens for a few seconds.
    Stream,
    /// One response, after more time than it takes to stall.
    Silent,
    /// A response to each message, while the request is open.
    Bidirectional,
    /// Every worker fails it.
    Bad,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// With this status, for one model or all.
    Fails {
        status: u16,
        model: Option<usize>,
    },
    Hangs,
    Restarts,
}

#[derive(Clone, Debug)]
pub(super) struct PlannedWorker {
    pub(super) region: String,
    /// Indexes of [`MODELS`]. A version without models counts as having the first.
    pub(super) models: Vec<usize>,
    pub(super) is_http1: bool,
    /// Its `--spare-after`, which is shorter than the limit of C-SCH-1.
    pub(super) spare_after: Option<Duration>,
}

#[derive(Clone, Debug)]
pub(super) struct User {
    clients: usize,
    pub(super) shapes: Vec<Shape>,
    /// The longest pause of a client between its calls, in milliseconds.
    pub(super) pause_ms: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PlannedClient {
    pub(super) user: usize,
    pub(super) node: usize,
    pub(super) model: usize,
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) kind: Kind,
    pub(super) slots: usize,
    pub(super) per_user: Option<usize>,
    pub(super) retries: bool,
    pub(super) models: usize,
    /// The number of nodes that clients call.
    pub(super) nodes: usize,
    pub(super) workers: Vec<PlannedWorker>,
    pub(super) users: Vec<User>,
    /// A worker, its fault, and the time since the start of the load.
    pub(super) fault: Option<(usize, Fault, Range<Duration>)>,
}

impl Plan {
    /// `regions` are those of the nodes.
    pub(super) fn draw(random: &Random, regions: &[&str]) -> Plan {
        let kind = random.weighted(&[(2, Kind::Models), (1, Kind::Stateless), (2, Kind::Sessions)]);
        let models = if kind == Kind::Models && random.percent(75) {
            2
        } else {
            1
        };
        let worker = |number: usize| PlannedWorker {
            region: if number < 2 {
                regions[0]
            } else {
                random.pick(regions)
            }
            .to_owned(),
            models: (0..models)
                .filter(|model| *model == number % models || random.percent(40))
                .collect(),
            is_http1: kind == Kind::Models && random.percent(70),
            spare_after: (number == 1 && random.percent(30)).then(|| secs(random.below(2) as u64)),
        };
        let workers: Vec<_> = (0..2 + random.below(2)).map(worker).collect();
        let users = (0..2 + random.below(2)).map(|number| User::draw(random, kind, number > 0));
        let users = users.collect();
        let fails = Fault::Fails {
            status: *random.pick(&[500, 503, 429]),
            model: random.percent(50).then(|| random.below(models)),
        };
        let fault = random.weighted(&[
            (2, None),
            (3, Some(fails)),
            (2, Some(Fault::Hangs)),
            (2, Some(Fault::Restarts)),
        ]);
        let start = random.millis(2_000..10_000);
        let period = start..start + random.millis(5_000..65_000);
        Plan {
            kind,
            slots: 2 + random.below(3),
            per_user: random.percent(20).then_some(2),
            retries: kind != Kind::Sessions && random.percent(25),
            models,
            nodes: if random.percent(50) {
                1
            } else {
                regions.len().min(3)
            },
            fault: fault.map(|fault| (random.below(workers.len()), fault, period)),
            workers,
            users,
        }
    }

    /// The flags of `pontoon version create`.
    pub(super) fn flags(&self) -> String {
        let kind = match self.kind {
            Kind::Models => "--api openai --models auto",
            Kind::Stateless => "--stateless",
            Kind::Sessions => "--window 0s",
        };
        let per_user = self
            .per_user
            .map_or(String::new(), |limit| format!(" --per-user {limit}"));
        let retry = if self.retries { " --retry" } else { "" };
        format!(
            "{kind} --slots {} --wait {}s{per_user}{retry}",
            self.slots,
            WAIT.as_secs()
        )
    }

    /// Spreads each user's clients over the nodes and the models.
    pub(super) fn clients(&self) -> impl Iterator<Item = PlannedClient> {
        self.users
            .iter()
            .enumerate()
            .flat_map(move |(user, planned)| {
                (0..planned.clients).map(move |client| PlannedClient {
                    user,
                    node: (user + client) % self.nodes,
                    // Most clients of a user call one model.
                    model: (user + usize::from(client == 1)) % self.models,
                })
            })
    }
}

impl User {
    fn draw(random: &Random, kind: Kind, may_be_bad: bool) -> User {
        let stream = if kind != Kind::Models && random.percent(60) {
            Shape::Bidirectional
        } else {
            Shape::Stream
        };
        let mixes = [
            vec![Shape::Quick],
            vec![stream],
            vec![Shape::Quick, Shape::Quick, stream],
            vec![Shape::Quick, stream, Shape::Silent],
        ];
        if may_be_bad && random.percent(15) {
            return User {
                clients: 1,
                shapes: vec![Shape::Bad],
                pause_ms: 600,
            };
        }
        User {
            clients: *random.pick(&[1, 2, 3, 8]),
            shapes: random.pick(&mixes).clone(),
            pause_ms: *random.pick(&[200, 1_000, 4_000]),
        }
    }
}
