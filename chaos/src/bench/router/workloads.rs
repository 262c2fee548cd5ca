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
};

pub(super) const ALL: [Workload; 6] = [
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
    Workload {
        name: "shared documents",
        per_minute: 180,
        shared_bytes: 60_000,
        documents: 24,
        message_bytes: 100..1_000,
        turns: 1..2,
        ..CHATS
    },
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
        let conversation = |_| {
            let document = format!("{} ", draw(&(0..self.documents)));
            let mut chat = Chat {
                model: MODELS[draw(&(0..self.models)) as usize].to_owned(),
                messages: vec![message("system", document + &"s".repeat(self.shared_bytes))],
                max_tokens: 0,
                stream: true,
            };
            let mut pause_ms = draw(&(0..span.as_millis() as u64));
            let turn = |_| {
                chat.messages
                    .push(message("user", text(draw(&self.message_bytes))));
                chat.max_tokens = draw(&(40..240)) as u32;
                let turn = (Duration::from_millis(pause_ms), chat.clone());
                chat.messages
                    .push(message("assistant", text(4 * u64::from(chat.max_tokens))));
                pause_ms = draw(&self.pause_ms);
                turn
            };
            (0..draw(&self.turns)).map(turn).collect()
        };
        (0..(span * self.per_minute).as_secs().div_ceil(60))
            .map(conversation)
            .collect()
    }
}
