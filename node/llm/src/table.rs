//! The endpoints of LLM servers. A request without a row takes a slot, and is routed by its `model` if it has one.
//!
//! The rows are from OpenAI's and Anthropic's APIs, Ollama 0.33, vLLM 0.36, vLLM-Omni 0.30, SGLang 0.5 and 1.0, LM Studio 0.4, and llama.cpp's
//! server at commit `f5e6915c2`.

use super::object;
use http::Method;

/// One endpoint.
#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    pub(super) methods: Methods,
    /// `{kind}` is a collection of stored objects, `{id}` the id of one, and a final `*` any text.
    pub(super) path: &'static str,
    pub(super) class: Class,
    pub(super) subject: Subject,
    pub(super) takes_slot: bool,
    pub(super) access: Access,
}

/// The effect of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Runs a model.
    Run,
    /// Reads a server's state.
    Read,
    /// Lists models or objects.
    List(List),
    /// Changes the state of one server.
    Change,
    /// Changes a model, wherever it is installed.
    ChangeModel(ModelChange),
}

/// The contents of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum List {
    /// The models of OpenAI's API.
    Models,
    /// Ollama's installed models.
    Installed,
    /// Ollama's loaded models, with an entry for each copy.
    Loaded,
    /// Stored objects, such as files.
    Objects,
}

/// A change of a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelChange {
    /// Downloads it.
    Pull,
    /// Deletes it.
    Delete,
    /// Creates it from another, or from uploads.
    Create,
    /// Gives it a second name.
    Copy,
    /// Only its body tells it from a request that runs the model.
    Unload,
}

/// The place of the model or the stored object that a request is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// `model`, in the body or the query.
    Model,
    /// `model`, and the messages or the `previous_response_id` of a conversation.
    Conversation,
    /// An installed model, in `model`, `name` or `source`.
    Installed,
    /// The installed model in `from`, or else the user's uploads.
    Base,
    /// The file in `input_file_id`.
    InputFile,
    /// The object in the path.
    Object,
    /// None: the body is a file, which its worker then stores as an object.
    File,
    /// None: the body is a file or a part of one, which the user's next request needs at the same worker.
    Upload,
}

impl Subject {
    /// Whether the request's body is a file.
    pub fn is_file(self) -> bool {
        matches!(self, File | Upload)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// It is open without `--manage`, unlike the others and requests without a row.
    Everyone,
    /// It manages the server, so it goes to any worker, with the client's own key if it has one. That covers all methods of the path, because SGLang accepts `GET` for many changes.
    Managed,
    /// The same for only the row's methods.
    ManagedMethods,
    /// It shows the data of all users.
    Private,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Methods {
    /// `GET` and `HEAD`.
    Get,
    Post,
    Delete,
    NotGet,
    /// As `CONNECT`, with either HTTP version.
    WebSocket,
    Any,
}

impl Methods {
    pub(super) fn include(self, method: &Method) -> bool {
        let is_get = matches!(*method, Method::GET | Method::HEAD);
        match self {
            Get => is_get,
            Post => method == Method::POST,
            Delete => method == Method::DELETE,
            NotGet => !is_get,
            WebSocket => method == Method::CONNECT,
            Any => true,
        }
    }
}

use Access::{Managed, ManagedMethods, Private};
use Methods::{Any, Delete, Get, NotGet, Post, WebSocket};
use Subject::{Base, Conversation, File, InputFile, Installed, Object, Upload};

/// The first row that matches a request applies.
pub(super) static TABLE: &[Row] = &[
    // Inference.
    run("/v1/chat/completions").about(Conversation),
    run("/v1/responses").about(Conversation),
    run("/v1/messages").about(Conversation),
    run("/api/chat").about(Conversation),
    run("/v1/completions"),
    run("/v1/embeddings"),
    run("/v1/responses/compact"),
    run("/v1/audio/transcriptions"),
    run("/v1/audio/translations"),
    run("/v1/audio/speech"),
    run("/v1/images/generations"),
    run("/v1/images/edits"),
    run("/v1/videos"),
    run("/v1/meshes"),
    run("/v1/rerank"),
    run("/v1/reranking"),
    run("/v1/score"),
    run("/v2/rerank"),
    run("/api/generate"),
    run("/api/embed"),
    run("/api/embeddings"),
    run("/api/v1/chat"),
    run("/chat/completions"),
    run("/completion"),
    run("/completions"),
    run("/responses"),
    run("/embedding"),
    run("/embeddings"),
    run("/infill"),
    run("/rerank"),
    run("/reranking"),
    run("/audio/transcriptions"),
    run("/generate"),
    run("/encode"),
    run("/classify"),
    run("/score"),
    run("/pooling"),
    row(Get, "/v1/realtime", Class::Run),
    row(WebSocket, "/v1/realtime", Class::Run),
    // Counting tokens, which needs no GPU.
    run("/v1/messages/count_tokens").without_slot(),
    run("/v1/responses/input_tokens").without_slot(),
    run("/v1/chat/completions/input_tokens").without_slot(),
    run("/responses/input_tokens").without_slot(),
    run("/chat/completions/input_tokens").without_slot(),
    run("/v1/tokenize").without_slot(),
    run("/v1/detokenize").without_slot(),
    run("/tokenize").without_slot(),
    run("/detokenize").without_slot(),
    run("/apply-template").without_slot(),
    // The server and its models.
    read("/"),
    read("/health"),
    read("/version"),
    read("/api/version"),
    read("/v1/health"),
    read("/v1/health/live"),
    read("/v1/health/ready"),
    read("/ping"),
    read("/props"),
    read("/models"),
    read("/lora-adapters"),
    read("/model_info"),
    read("/get_model_info"),
    read("/api/status"),
    read("/api/v0/models"),
    read("/api/v1/models"),
    read("/metrics").only(Managed),
    read("/slots").only(Managed),
    read("/server_info").only(Managed),
    read("/get_server_info").only(Managed),
    list("/v1/models", List::Models),
    list("/v1/models/*", List::Models),
    list("/api/tags", List::Installed),
    list("/api/ps", List::Loaded),
    row(Post, "/api/show", Class::Read)
        .about(Installed)
        .without_slot(),
    // Stored objects.
    list("/v1/{kind}", List::Objects).only(Private),
    read("/v1/{kind}/{id}").about(Object),
    read("/v1/{kind}/{id}/input_items").about(Object),
    change(Delete, "/v1/{kind}/{id}")
        .about(Object)
        .without_slot(),
    change(Post, "/v1/{kind}/{id}/cancel")
        .about(Object)
        .without_slot(),
    change(Post, "/v1/{kind}/{id}/remix").about(Object),
    row(Any, "/v1/{kind}/{id}", Class::Read).about(Object),
    row(Any, "/v1/{kind}/{id}/*", Class::Read).about(Object),
    change(Post, "/v1/batches").about(InputFile),
    change(Post, "/v1/files").about(File),
    change(Post, "/v1/uploads").about(Upload),
    change(Post, "/v1/uploads/{id}/parts").about(Upload),
    change(Post, "/v1/uploads/{id}/complete").about(Upload),
    change(Post, "/v1/uploads/{id}/cancel").about(Upload),
    // Ollama's models.
    row(Post, "/api/pull", Class::ChangeModel(ModelChange::Pull))
        .about(Installed)
        .only(Managed),
    row(Any, "/api/delete", Class::ChangeModel(ModelChange::Delete))
        .about(Installed)
        .only(Managed),
    row(Post, "/api/copy", Class::ChangeModel(ModelChange::Copy))
        .about(Installed)
        .only(Managed),
    change(Post, "/api/push").about(Installed).only(Managed),
    row(Post, "/api/create", Class::ChangeModel(ModelChange::Create))
        .about(Base)
        .only(Managed),
    // Ollama's other management routes.
    managed("/api/blobs/*").about(Upload),
    managed("/api/experimental/web_*"),
    managed("/api/me"),
    managed("/api/signout"),
    managed("/api/user/*"),
    managed("/debug/pprof*"),
    // vLLM and SGLang: adapters and weights.
    managed("/adapters"),
    managed("/adapters/*"),
    managed("/load_lora_adapter*"),
    managed("/unload_lora_adapter"),
    managed("/update_weight*"),
    managed("/init_weight*"),
    managed("/weight_*"),
    managed("/weights_checker"),
    managed("/get_weight*"),
    managed("/begin_weight_update"),
    managed("/end_weight_update"),
    managed("/plugin_weight_update"),
    managed("/start_weight_update"),
    managed("/start_draft_weight_update"),
    managed("/finish_weight_update"),
    managed("/shutdown_weight_transfer_engine"),
    managed("/destroy_weights_update_group"),
    managed("/send_weights_to_remote_instance"),
    managed("/checkpoint/*"),
    managed("/add_external_corpus"),
    managed("/remove_external_corpus"),
    managed("/list_external_corpora"),
    // vLLM and SGLang: the engine.
    managed("/abort_request*"),
    managed("/collective_rpc"),
    managed("/sleep"),
    managed("/wake_up"),
    managed("/is_sleeping"),
    managed("/pause"),
    managed("/resume"),
    managed("/is_paused"),
    managed("/pause_generation"),
    managed("/continue_generation"),
    managed("/slow_down"),
    managed("/freeze_gc"),
    managed("/scale_elastic_ep"),
    managed("/is_scaling_elastic_ep"),
    managed("/fault_tolerance/*"),
    managed("/pd_role_switch"),
    managed("/set_internal_state"),
    managed("/open_session"),
    managed("/close_session"),
    managed("/generate_from_file"),
    managed("/release_kv_cache_memory"),
    managed("/release_memory_occupation"),
    managed("/resume_memory_occupation"),
    // vLLM and SGLang: caches.
    managed("/reset_prefix_cache"),
    managed("/reset_mm_cache"),
    managed("/reset_encoder_cache"),
    managed("/flush_cache"),
    managed("/hicache/*"),
    managed("/unified-cache/*"),
    managed("/clear_hicache_storage_backend"),
    managed("/get_hicache_l3_cache_layout"),
    managed("/kv_event_sources"),
    // vLLM and SGLang: diagnostics. Both serve their metrics at any path that starts with `/metrics`.
    managed("/metrics*"),
    managed("/load"),
    managed("/loads"),
    managed("/get_load"),
    managed("/get_world_size"),
    managed("/start_profile"),
    managed("/stop_profile"),
    managed("/configure_logging"),
    managed("/set_trace_level"),
    managed("/dumper/*"),
    managed("/start_expert_distribution_record"),
    managed("/stop_expert_distribution_record"),
    managed("/dump_expert_distribution_record"),
    managed("/remote_instance_transfer_engine_info"),
    managed("/get_remote_instance_transfer_engine_info"),
    // SGLang's image server, and vLLM-Omni.
    managed("/set_lora"),
    managed("/merge_lora_weights"),
    managed("/unmerge_lora_weights"),
    managed("/list_loras"),
    managed("/stats"),
    managed("/omni/sleep"),
    managed("/omni/wakeup"),
    managed("/audio/voices"),
    managed("/audio/voices/*"),
    // llama.cpp. `predict` runs the handler that its body names.
    managed("/slots/*"),
    managed("/models/load").about(Installed),
    managed("/models/unload").about(Installed),
    managed("/models/sse"),
    managed("/tools"),
    managed("/cors-proxy"),
    managed("/predict"),
    change(NotGet, "/models").only(ManagedMethods),
    change(NotGet, "/props").only(ManagedMethods),
    change(NotGet, "/lora-adapters").only(ManagedMethods),
    // LM Studio: its REST API below `/api/v1`, which also has `models/load` and `models/unload`, and the WebSockets of its SDKs.
    managed("/models/download"),
    managed("/models/download/*"),
    change(WebSocket, "/llm").only(ManagedMethods),
    change(WebSocket, "/embedding").only(ManagedMethods),
    change(WebSocket, "/system").only(ManagedMethods),
    change(WebSocket, "/diagnostics").only(ManagedMethods),
    change(WebSocket, "/files").only(ManagedMethods),
    change(WebSocket, "/repository").only(ManagedMethods),
    change(WebSocket, "/plugins").only(ManagedMethods),
    change(WebSocket, "/runtime").only(ManagedMethods),
];

/// Further routes that are open without `--manage`. They are routed like any request without a row.
pub(super) static OPEN: &[Row] = &[
    run("/invocations"),
    run("/v1/systemone"),
    run("/v1/decisions"),
    run("/v1/chat/completions/batch"),
    run("/v1/classify"),
    run("/v1/moderations"),
    run("/v2/embed"),
    run("/generative_scoring"),
    run("/cohere/v2/chat"),
    run("/inference/v1/generate"),
    run("/vertex_generate"),
    run("/tts"),
    run("/audio/speech"),
    row(WebSocket, "/v1/responses", Class::Run),
    row(WebSocket, "/responses", Class::Run),
    // Audio, images and videos of vLLM-Omni and SGLang.
    run("/v1/audio/speech/batch"),
    run("/v1/audio/generate"),
    run("/v1/images/segmentations"),
    run("/v1/images/variations"),
    run("/v1/videos/generations"),
    run("/v1/videos/sync"),
    run("/v1/videos/edits"),
    run("/v1/videos/extensions"),
    run("/v1/actions/generations"),
    row(WebSocket, "/v1/audio/speech/stream", Class::Run),
    row(WebSocket, "/v1/video/chat/stream", Class::Run),
    row(WebSocket, "/v1/realtime/video", Class::Run),
    row(WebSocket, "/v1/realtime_video/generate", Class::Run),
    read("/v1/audio/voices"),
    read("/v1/audio/models"),
    // LM Studio's older REST API.
    run("/api/v0/chat/completions"),
    run("/api/v0/completions"),
    run("/api/v0/embeddings"),
    read("/api/v0/models/*"),
    // Hugging Face's TEI and TGI, NVIDIA's NIM, OpenVINO's model server, and whisper.cpp.
    run("/embed"),
    run("/embed_all"),
    run("/embed_sparse"),
    run("/similarity"),
    run("/generate_stream"),
    run("/v1/ranking"),
    run("/v3/chat/completions"),
    run("/v3/completions"),
    run("/v3/embeddings"),
    run("/v3/rerank"),
    run("/inference"),
    // Converting prompts and output, which needs no GPU.
    row(Post, "/v1/chat/completions/render", Class::Read),
    row(Post, "/v1/completions/render", Class::Read),
    row(Post, "/v1/messages/render", Class::Read),
    row(Post, "/v1/chat/completions/derender", Class::Read),
    row(Post, "/v1/completions/derender", Class::Read),
    row(Post, "/parse_function_call", Class::Read),
    row(Post, "/separate_reasoning", Class::Read),
    row(Post, "/extras/tokenize", Class::Read),
    row(Post, "/extras/tokenize/count", Class::Read),
    row(Post, "/extras/detokenize", Class::Read),
    // Health and descriptions.
    read("/health_generate"),
    read("/health/liveness"),
    read("/health/liveliness"),
    read("/ready"),
    read("/tokenizer_info"),
    read("/v1/model_info"),
    read("/api/hello"),
    read("/docs"),
    read("/openapi.json"),
    // llama.cpp's web page: its streams, and its files.
    read("/v1/stream"),
    change(Delete, "/v1/stream"),
    row(Post, "/v1/streams/lookup", Class::Read),
    change(Post, "/v1/chat/completions/control"),
    read("/index.html"),
    read("/config.json"),
    read("/build.json"),
    read("/manifest.webmanifest"),
    read("/service-worker.js"),
    read("/sw.js"),
    read("/_app/*"),
    read("/recommended-mcp/*"),
    read("/bundle.js"),
    read("/bundle.css"),
    read("/workbox-*"),
    read("/favicon*"),
    read("/pwa-*"),
    read("/maskable-icon-*"),
    read("/apple-touch-icon*"),
    read("/apple-splash-*"),
];

/// The gRPC services of vLLM and SGLang, in lower case.
pub(super) const GRPC_ENGINES: &[&str] = &["vllm.*", "sglang.*"];

/// The gRPC services and their methods that only run or describe a model, in lower case. A final `*` matches any text.
pub(super) const GRPC_INFERENCE: &[(&[&str], &[&str])] = &[
    (
        &["grpc.health.*", "grpc.reflection.*", "vllm.inference"],
        &["*"],
    ),
    (
        &["vllm.*", "sglang.*", "trtllm.*"],
        &[
            "generate*",
            "textgenerate",
            "embed",
            "textembed",
            "classify",
            "score",
            "rerank",
            "chatcomplete",
            "complete",
            "tokenize",
            "detokenize",
            "parsefunctioncall",
            "separatereasoning",
            "openai*",
            "anthropic*",
            "ollama*",
            "healthcheck",
            "getmodelinfo",
            "gettokenizer",
            "listmodels",
        ],
    ),
    (
        &["inference.grpcinferenceservice"],
        &[
            "modelinfer",
            "modelstreaminfer",
            "serverlive",
            "serverready",
            "servermetadata",
            "modelready",
            "modelmetadata",
            "modelconfig",
        ],
    ),
];

/// Matches the path of a [`Row`].
pub(super) fn matches_exactly(mut pattern: &str, mut path: &str) -> Option<()> {
    while let Some((before, rest)) = pattern.split_once('{') {
        let (name, after) = rest.split_once('}')?;
        let rest = path.strip_prefix(before)?;
        let (segment, rest) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let is_valid = if name == "kind" {
            object::KINDS.contains(&segment)
        } else {
            object::is_encoded_id(segment)
        };
        is_valid.then_some(())?;
        pattern = after;
        path = rest;
    }
    matches(pattern, path).then_some(())
}

/// A final `*` matches any text.
pub(super) fn matches(pattern: &str, text: &str) -> bool {
    pattern
        .strip_suffix('*')
        .map_or(text == pattern, |prefix| text.starts_with(prefix))
}

const fn row(methods: Methods, path: &'static str, class: Class) -> Row {
    Row {
        methods,
        path,
        class,
        subject: Subject::Model,
        takes_slot: true,
        access: Access::Everyone,
    }
}

const fn run(path: &'static str) -> Row {
    row(Post, path, Class::Run)
}

const fn read(path: &'static str) -> Row {
    row(Get, path, Class::Read).without_slot()
}

const fn list(path: &'static str, of: List) -> Row {
    row(Get, path, Class::List(of)).without_slot()
}

const fn change(methods: Methods, path: &'static str) -> Row {
    row(methods, path, Class::Change)
}

const fn managed(path: &'static str) -> Row {
    change(Any, path).only(Managed)
}

impl Row {
    const fn about(self, subject: Subject) -> Self {
        Self { subject, ..self }
    }

    const fn without_slot(self) -> Self {
        Self {
            takes_slot: false,
            ..self
        }
    }

    const fn only(self, access: Access) -> Self {
        Self { access, ..self }
    }
}
