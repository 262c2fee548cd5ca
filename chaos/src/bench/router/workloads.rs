//! The workloads of `bench router`: their GPUs, and the conversations that a seed draws for them.

use super::gpu::{Chat, MODELS, Message};
use pontoon_host::Host;
use std::ops::Range;
use std::time::Duration;

/// A pool of GPUs, and its users.
pub(super) struct Workload {
    pub(super) name: &'static str,
    /// The slowdown of each GPU.
    pub(super) gpus: &'static [u32],
    pub(super) slots: u32,
    /// The number of conversations that begin per minute.
    per_minute: u32,
    /// The size of a system prompt, and the number of different ones.
    shared_bytes: usize,
    documents: u64,
    message_bytes: Range<u64>,
    turns: Range<u64>,
    pause_ms: Range<u64>,
    models: u64,
    pattern: Pattern,
}

/// The way in which a user makes calls.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pattern {
    /// Chat requests, each with all earlier turns.
    Turns,
    /// A job that sends completions from this number of threads. They differ after the system prompt.
    Job(usize),
    /// This number of identical completions, concurrently.
    Samples(usize),
}

const CHATS: Workload = Workload {
    name: "chats",
    gpus: &[1; 4],
    slots: 32,
    per_minute: 50,
    shared_bytes: 0,
    documents: 1,
    message_bytes: 200..6_000,
    turns: 3..12,
    pause_ms: 1_000..3_000,
    models: 1,
    pattern: Pattern::Turns,
};

const DOCUMENTS: Workload = Workload {
    name: "shared documents",
    per_minute: 180,
    shared_bytes: 60_000,
    documents: 24,
    message_bytes: 100..1_000,
    turns: 1..2,
    ..CHATS
};

pub(super) const ALL: [Workload; 9] = [
    CHATS,
    Workload {
        name: "coding agents",
        per_minute: 24,
        shared_bytes: 32_000,
        message_bytes: 1_000..10_000,
        turns: 8..22,
        pause_ms: 100..1_000,
        ..CHATS
    },
    Workload {
        name: "single calls",
        per_minute: 240,
        shared_bytes: 16_000,
        turns: 1..2,
        ..CHATS
    },
    DOCUMENTS,
    Workload {
        name: "one slow GPU",
        gpus: &[1, 4],
        per_minute: 18,
        ..CHATS
    },
    Workload {
        name: "two models",
        gpus: &[1, 1],
        slots: 2,
        per_minute: 8,
        models: 2,
        ..CHATS
    },
    Workload {
        name: "few-shot prompts",
        per_minute: 1,
        shared_bytes: 33_000,
        message_bytes: 200..1_000,
        turns: 40..41,
        pause_ms: 0..1,
        pattern: Pattern::Job(4),
        ..CHATS
    },
    Workload {
        name: "samples of a prompt",
        per_minute: 20,
        shared_bytes: 60_000,
        documents: 1_000,
        turns: 1..2,
        pattern: Pattern::Samples(4),
        ..CHATS
    },
    Workload {
        name: "document completions",
        pattern: Pattern::Samples(1),
        ..DOCUMENTS
    },
];

/// The requests of one conversation, each with the pause before it.
pub(super) type Conversation = Vec<(Duration, Chat)>;

impl Workload {
    /// The conversations that begin within `span`.
    pub(super) fn draw(&self, seed: u64, span: Duration) -> Vec<Conversation> {
        let random = Host::new(seed);
        let draw = |range: &Range<u64>| range.start + random.random() % (range.end - range.start);
        let text =
            |bytes: u64| format!("{:016x} ", random.random()).repeat(1 + bytes as usize / 17);
        let message = |role: &str, content| Message {
            role: role.to_owned(),
            content,
        };
        let conversation = |mut pause_ms| {
            let document = format!("{} ", draw(&(0..self.documents)));
            let mut chat = Chat {
                model: MODELS[draw(&(0..self.models)) as usize].to_owned(),
                messages: vec![message("system", document + &"s".repeat(self.shared_bytes))],
                prompt: None,
                max_tokens: 0,
                stream: true,
            };
            let turn = |_| {
                chat.messages
                    .push(message("user", text(draw(&self.message_bytes))));
                chat.max_tokens = draw(&(40..240)) as u32;
                let mut request = chat.clone();
                if self.pattern == Pattern::Turns {
                    chat.messages
                        .push(message("assistant", text(4 * u64::from(chat.max_tokens))));
                } else {
                    chat.messages.pop();
                    request.join_messages();
                }
                let pause = std::mem::replace(&mut pause_ms, draw(&self.pause_ms));
                (Duration::from_millis(pause), request)
            };
            Conversation::from_iter((0..draw(&self.turns)).map(turn))
        };
        let user = |_| {
            let start_ms = draw(&(0..span.as_millis() as u64));
            match self.pattern {
                Pattern::Turns => vec![conversation(start_ms)],
                Pattern::Job(threads) => {
                    Vec::from_iter((0..threads).map(|_| conversation(start_ms / 4)))
                }
                Pattern::Samples(count) => vec![conversation(start_ms); count],
            }
        };
        (0..(span * self.per_minute).as_secs().div_ceil(60))
            .flat_map(user)
            .collect()
    }
}
