//! A simulated GPU behind OpenAI's Chat and Completions APIs. It sleeps instead of computing.
//!
//! It reads one prompt at a time, except for the leading messages that are in its cache. It generates for all calls concurrently, and
//! each further call slows that down. Loading another model waits for the calls in flight, and empties the cache.

use crate::error::Error;
use crate::net::{self, local};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::{Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use pontoon_net::socket;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The time to read a byte of a prompt: 25,000 tokens per second.
const PER_BYTE: Duration = Duration::from_micros(10);

/// Tokens are generated in batches of this many, each in [`PER_BATCH`] for a call that is alone.
const BATCH: u32 = 10;
const PER_BATCH: Duration = Duration::from_millis(40);

/// The share by which each further call lengthens a batch.
const CROWDING: f64 = 0.2;

const LOAD_MODEL: Duration = Duration::from_secs(2);
const CACHE_BYTES: usize = 512 << 10;

pub(super) const MODELS: [&str; 2] = ["small", "large"];

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Message {
    pub(super) role: String,
    pub(super) content: String,
}

/// A chat request, or a completion.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Chat {
    pub(super) model: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) messages: Vec<Message>,
    /// Its lines are cached like messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) prompt: Option<String>,
    /// SGLang's router renames it.
    #[serde(alias = "max_completion_tokens")]
    pub(super) max_tokens: u32,
    pub(super) stream: bool,
}

impl Chat {
    /// Turns a chat request into a completion.
    pub(super) fn join_messages(&mut self) {
        self.prompt = Some(
            self.messages
                .drain(..)
                .map(|message| message.content + "\n")
                .collect(),
        );
    }

    fn texts(&self) -> impl Iterator<Item = &str> {
        let lines = self.prompt.iter().flat_map(|prompt| prompt.lines());
        self.messages
            .iter()
            .map(|message| &*message.content)
            .chain(lines)
    }
}

pub(super) struct Gpu {
    /// All its work takes this many times longer.
    slowdown: u32,
    slots: u32,
    free_slots: Semaphore,
    /// Has `slots` permits while no call is generating.
    generating: Semaphore,
    memory: Mutex<Memory>,
    pub(super) prompt_bytes: AtomicU64,
    pub(super) cached_bytes: AtomicU64,
}

#[derive(Default)]
struct Memory {
    model: Option<String>,
    /// The hash of each prefix of messages, with the size of its last one. The most recently used is last.
    prefixes: VecDeque<(u64, usize)>,
}

impl Memory {
    /// Caches a prompt, and returns the number of bytes that were cached before.
    fn read(&mut self, chat: &Chat) -> usize {
        let mut hasher = DefaultHasher::new();
        let prefixes = Vec::from_iter(chat.texts().map(|text| {
            text.hash(&mut hasher);
            (hasher.finish(), text.len())
        }));
        let cached = prefixes
            .iter()
            .take_while(|prefix| self.prefixes.contains(prefix));
        let cached = cached.map(|(_, bytes)| bytes).sum();
        self.prefixes.retain(|prefix| !prefixes.contains(prefix));
        self.prefixes.extend(prefixes.into_iter().rev());
        while self.prefixes.iter().map(|(_, bytes)| bytes).sum::<usize>() > CACHE_BYTES {
            self.prefixes.pop_front();
        }
        cached
    }
}

type Body = UnsyncBoxBody<Bytes, !>;

impl Gpu {
    /// Serves on a local port until `tasks` is dropped.
    pub(super) async fn start(
        port: u16,
        slots: u32,
        slowdown: u32,
        tasks: &mut JoinSet<()>,
    ) -> Result<Arc<Self>, Error> {
        let listener = socket::listen("a simulated GPU", &local(port).to_string()).await?;
        let gpu = Arc::new(Self {
            slowdown,
            slots,
            free_slots: Semaphore::new(slots as usize),
            generating: Semaphore::new(slots as usize),
            memory: Mutex::default(),
            prompt_bytes: AtomicU64::new(0),
            cached_bytes: AtomicU64::new(0),
        });
        let serving = gpu.clone();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok(stream) = net::accept(&listener).await {
                let gpu = serving.clone();
                let service = service_fn(move |request| gpu.clone().respond(request));
                connections
                    .spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(gpu)
    }

    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> hyper::Result<Response<Body>> {
        let path = request.uri().path().to_owned();
        let body = request.into_body().collect().await?.to_bytes();
        let (status, kind, body) = match (&*path, serde_json::from_slice::<Chat>(&body)) {
            ("/v1/chat/completions" | "/v1/completions", Ok(chat)) => {
                let event = json!({"choices": [{"index": 0, "delta": {"content": "text"}, "finish_reason": "length"}]});
                let events = stream::once(async move { self.run(&chat).await });
                let events = events.map(move |_| {
                    Ok(Frame::data(
                        format!("data: {event}\n\ndata: [DONE]\n\n").into(),
                    ))
                });
                (
                    200,
                    "text/event-stream",
                    StreamBody::new(events).boxed_unsync(),
                )
            }
            ("/" | "/health" | "/v1/models", _) => {
                let list = json!({"object": "list", "data": MODELS.map(|id| json!({"id": id, "object": "model"}))});
                (
                    200,
                    "application/json",
                    Full::from(list.to_string()).boxed_unsync(),
                )
            }
            _ => (404, "text/plain", Body::default()),
        };
        let response = Response::builder()
            .status(status)
            .header("content-type", kind);
        Ok(response.body(body).unwrap_or_default())
    }

    async fn run(&self, chat: &Chat) -> Option<()> {
        let _slot = self.free_slots.acquire().await.ok()?;
        let mut memory = self.memory.lock().await;
        if memory
            .model
            .replace(chat.model.clone())
            .is_some_and(|loaded| loaded != chat.model)
        {
            let _all = self.generating.acquire_many(self.slots).await.ok()?;
            memory.prefixes.clear();
            sleep(LOAD_MODEL).await;
        }
        let bytes: usize = chat.texts().map(str::len).sum();
        let cached = memory.read(chat);
        self.prompt_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.cached_bytes
            .fetch_add(cached as u64, Ordering::Relaxed);
        sleep(PER_BYTE * (bytes - cached) as u32 * self.slowdown).await;
        let _generating = self.generating.acquire().await.ok()?;
        drop(memory);
        for _ in 0..chat.max_tokens.div_ceil(BATCH) {
            let others = self.slots as usize - self.generating.available_permits() - 1;
            sleep((PER_BATCH * self.slowdown).mul_f64(1.0 + CROWDING * others as f64)).await;
        }
        Some(())
    }
}
