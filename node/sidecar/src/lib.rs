//! The sidecar: a process beside a worker that attaches it to nodes and forwards its sessions through tunnels.
//!
//! [`incarnation`] has the shared state of one worker incarnation, which lasts from one restart of the worker to the next:
//!
//! | module | role |
//! | --- | --- |
//! | [`worker`] | runs the worker, connects to it, and checks its health |
//! | [`control`] | keeps it attached to nodes |
//! | [`tunnel`] | dials and resumes the tunnels that nodes request, and fences slots |
//! | [`stateless`] | grants the credits of versions without sessions |
//! | [`saves`] | restores and saves the state of sessions |
//! | [`leave`] | drains it after SIGTERM, and lets a stopping worker finish its calls |
//! | [`transport`] | makes all connections to nodes; [`check`] tests them for the operator |
//!
//! Open tunnels outlive the control streams: a sidecar that has lost all nodes keeps forwarding.

mod between_runs;
pub mod check;
mod control;
mod credentials;
mod incarnation;
mod leave;
mod ops;
pub mod options;
mod saves;
mod service;
mod state_file;
mod stateless;
mod survival;
pub mod timeouts;
pub mod transport;
mod tunnel;
pub mod worker;

pub use options::Options;
#[cfg(windows)]
pub use service::windows::host_service;
#[cfg(unix)]
pub use worker::supervisor::{exec_with_parent, supervise};

use control::attach::{Attachment, DetachReason};
use control::fresh_starts::FreshStarts;
use control::known_nodes;
use control::selector::NodeSelector;
use control::status::WorkerStatus;
use futures::FutureExt as _;
use futures::future::FusedFuture as _;
use incarnation::{Origin, WorkerIncarnation, process_record};
use options::Settings;
use pontoon_net::drain::{Drain, Draining, Stage};
use pontoon_net::log::RepeatFilter;
use pontoon_net::metrics::{Counter, Gauge};
use pontoon_net::{clock, socket, tasks};
use pontoon_proto::id::WorkerId;
use pontoon_proto::worker::refused::Reason;
use saves::Saves;
use tokio_util::task::TaskTracker;
use worker::child::Child;
use worker::health::{LastReceived, Probe, WorkerState};

use pontoon_net::shutdown::Signals;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tunnel::{idle, readiness};
use worker::{canary, drain_hook, first_start, health, health_poll, port, remote};

/// How often the worker's health is checked.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// How often a worker that is not healthy yet is checked.
const TRY_EVERY: Duration = Duration::from_millis(500);

/// The log message for a worker that responds, but fails the `--health` check.
const NOT_SERVING: &str = "the worker is running, but its health check reports that it accepts no new sessions: calls wait until it does";

/// How often waiting for the worker is logged while the cause stays the same.
const LOG_EVERY: Duration = Duration::from_secs(10);

/// How often the nodes are reminded of another user's listener on the worker's port.
const REPORT_EVERY: Duration = Duration::from_secs(20);

/// Why the sidecar stopped without a signal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Stop {
    /// The process's exit code, as in sysexits.h: 64 usage, 69 unavailable, 71 system, 77 no permission,
    /// 78 configuration.
    pub code: u8,
    /// One line for the terminal.
    pub text: String,
}

/// The sidecar's metrics.
#[derive(Debug, Default)]
struct Counters {
    tunnels_open: Arc<Gauge>,
    spares_open: Arc<Gauge>,
    tunnels_opened: Counter,
    /// Reported to the nodes with each pong.
    tunnels_resumed: Counter,
    dials_failed: Counter,
    sessions_ended: Counter,
    incarnations: Counter,
    last_received: LastReceived,
    /// Control streams work, but no tunnel can be opened.
    is_blocked: AtomicBool,
    /// A node of another region has responded to this process.
    has_reached_other_region: AtomicBool,
}

/// Runs a sidecar until SIGTERM or SIGINT, which drain it; a second signal stops it immediately.
///
/// # Errors
///
/// If the options are invalid, the nodes reject the key, or the worker is not healthy within `--worker-wait`.
pub async fn run(options: Options) -> Result<(), Stop> {
    // Otherwise a worker that runs as the same user could read the key, and attach other workers with it.
    pontoon_net::platform::protect_memory().map_err(|error| Stop {
        code: 71,
        text: format!("cannot protect the sidecar's memory: {error}"),
    })?;
    if options.uninstall {
        return service::uninstall(&options);
    }
    let foreground = match options
        .install
        .then(|| service::mode(&options))
        .transpose()?
    {
        Some(service::Mode::Service) => return service::install(options),
        Some(service::Mode::Foreground(why)) => Some(why),
        None => None,
    };
    #[cfg(windows)]
    service::windows::follow_host();
    let watch_parent = options.exit_with_stdin;
    let is_check = options.check;

    let any_node = options.any_node;
    pontoon_net::budget::set_limit(options.window_bytes);
    if !options.dns.is_empty() {
        pontoon_net::discovery::set_servers(&options.dns);
    }
    let settings = options.settings()?;
    if is_check {
        let findings = check::run(&settings, any_node, service::say).await?;
        if any_node {
            service::say(&serde_json::json!(findings).to_string());
        }
        return Ok(());
    }
    if let Some(why) = foreground {
        service::say(&format!("{why}, so the sidecar runs in the foreground."));
    }
    let transport = &settings.transport;
    pontoon_net::log::start_from_environment().map_err(|text| Stop { code: 64, text })?;
    if let Some(why) = settings
        .nodes
        .iter()
        .find_map(|node| transport.proxy().unusable_for(transport.tcp_address(node)))
    {
        tracing::warn!("the proxy in HTTPS_PROXY or ALL_PROXY is ignored: {why}");
    }
    // Each tunnel uses two file descriptors.
    pontoon_net::descriptors::raise();
    for trust in transport.reloadable() {
        let follow = pontoon_net::tls::reload::follow(trust.clone());
        tasks::spawn(tasks::Kind::Worker, "certificates", follow);
    }
    tokio::select! {
        stopped = serve_until_signal(settings) => stopped,
        () = parent_exit(watch_parent) => Ok(()),
    }
}

/// Like [`run`], but takes validated options and skips the process-wide setup.
///
/// # Errors
///
/// As [`serve`].
pub async fn serve_until_signal(settings: Settings) -> Result<(), Stop> {
    let drain = Drain::default();
    let listener = drain.listener();
    let mut signals = Signals::new().map_err(|error| Stop {
        code: 71,
        text: format!("cannot install signal handlers: {error}"),
    })?;
    tasks::spawn(tasks::Kind::Worker, "sidecar-signals", async move {
        for stage in [Stage::Draining, Stage::Stopped] {
            signals.recv().await;
            drain.enter(stage);
        }
        // Dropping the drain would stop the sidecar immediately.
        std::future::pending::<()>().await;
    });
    // Spawned, because otherwise each message from a node would have to wake this thread.
    let served = tasks::spawn(tasks::Kind::Critical, "sidecar", serve(settings, listener));
    // A panic in a critical task ends the process.
    served.await.unwrap_or(Ok(()))
}

/// If `watched`, returns when the parent exits and thereby closes standard input. Otherwise never returns.
async fn parent_exit(watched: bool) {
    if watched {
        pontoon_net::shutdown::stdin_closed()
            .await
            .unwrap_or_default()
    } else {
        std::future::pending().await
    }
}

/// Runs a sidecar with these settings until `drain` ends it.
///
/// # Errors
///
/// As [`run`], except for invalid options.
pub async fn serve(settings: Settings, mut drain: Draining) -> Result<(), Stop> {
    let settings = Arc::new(settings);
    let counters = Arc::new(Counters::default());
    let (attached, state) = watch::channel(0);
    if let Some(address) = &settings.ops {
        let listener = socket::listen("operators", address)
            .await
            .map_err(|error| Stop {
                code: 71,
                text: error.to_string(),
            })?;
        let state = ops::State {
            counters: Arc::clone(&counters),
            attached: state,
        };
        tasks::spawn(
            tasks::Kind::Worker,
            "sidecar-ops",
            ops::serve(listener, state),
        );
    }
    let saves = Saves::new(Arc::clone(&settings));
    let mut child = Child::new(&settings.command, Arc::clone(&saves.current_directory));
    let finishing = TaskTracker::new();
    let mut stopping = drain.clone();
    let limit_saves = async {
        stopping.reached(Stage::Draining).await;
        clock::within(settings.drain_timeout, stopping.reached(Stage::Stopped)).await;
        saves.out_of_time.cancel();
        std::future::pending().await
    };
    let run = async {
        let served = run_incarnations(
            &settings, &counters, &saves, &mut child, &mut drain, &attached, &finishing,
        )
        .await;
        finishing.close();
        finishing.wait().await;
        if served.is_ok() && !settings.recycle {
            saves.finished().await;
        }
        served
    };
    let served = tokio::select! {
        served = run => served,
        never = limit_saves => never,
    };
    child.stop().await;
    served
}

/// Serves successive worker incarnations until the sidecar stops. `finishing` tracks those whose last calls are in flight.
async fn run_incarnations(
    settings: &Arc<Settings>,
    counters: &Arc<Counters>,
    saves: &Arc<Saves>,
    child: &mut Child,
    drain: &mut Draining,
    attached: &watch::Sender<usize>,
    finishing: &TaskTracker,
) -> Result<(), Stop> {
    let mut probe = settings.health_probe(counters.last_received.clone());
    let first_selector = || {
        let mut selector = NodeSelector::new(&settings.region, &settings.nodes);
        selector.learn(known_nodes::load(settings));
        selector
    };
    let mut selector = first_selector();
    let mut is_drained = false;
    // The health of a worker that is still running after its id was dropped.
    let mut survivor = None;
    let mut origin = Origin::Start;
    let mut was_attached = false;
    let mut fresh_starts = FreshStarts::default();
    loop {
        // A predecessor that overlapped with this sidecar may have left sessions since.
        let inherits = origin == Origin::Start || saves.is_enabled() && survivor.is_none();
        if inherits && saves.inherit().await {
            between_runs::stop_and_save(saves, counters, &mut is_drained, first_selector, async {})
                .await;
        }
        let serving = match survivor {
            Some(serving) => serving,
            None => tokio::select! {
                biased;
                () = drain.reached(Stage::Draining) => {
                    // The sessions of an earlier sidecar wait for a healthy worker, and stay for the next sidecar.
                    saves.out_of_time.cancel();
                    return Ok(());
                }
                serving = start_worker(child, &mut probe, settings) => serving?,
            },
        };
        let status = WorkerStatus {
            serving,
            draining: drain.stage() >= Stage::Draining,
            ..WorkerStatus::default()
        };
        if !matches!(origin, Origin::Takeover(_)) {
            counters.incarnations.add();
        }
        let identity = &probe.found().identity;
        saves.identify_worker(identity.fingerprint());
        let allows_takeover = settings.sends_fingerprint
            && (!identity.layout().needs_record() || process_record::prepare(settings));
        let incarnation = Arc::new(WorkerIncarnation::new(
            Arc::clone(settings),
            Arc::clone(counters),
            Arc::clone(saves),
            status,
            probe.found().clone(),
            identity.fingerprint().filter(|_| allows_takeover),
            origin,
        ));
        let attachment = Attachment::new(selector, attached.clone(), was_attached);
        let began = clock::now();
        incarnation
            .drains
            .send_modify(|drains| drains.operator = is_drained);
        let ended = live(&incarnation, &mut probe, child, drain, &attachment).await;
        // An operator's drain concerns the machine, which `--recycle` gives a new id for each session (K-DRN-1).
        is_drained = settings.recycle && incarnation.drains.borrow().operator;
        selector = attachment.successor(settings);
        attached.send_replace(0);
        if settings.recycle && saves.len() > 0 && !matches!(ended, IncarnationEnd::Rejected(_)) {
            let stop = async {
                incarnation.end_all().await;
                child.stop().await;
            };
            between_runs::stop_and_save(
                saves,
                counters,
                &mut is_drained,
                || attachment.successor(settings),
                stop,
            )
            .await;
        }
        if matches!(ended, IncarnationEnd::Detached) {
            let pause = fresh_starts.pause(clock::now() - began);
            if !pause.is_zero() {
                tracing::warn!(
                    ?pause,
                    "nodes keep rejecting this worker's ids: waiting before the next start"
                );
                let _or_draining = timeout(pause, drain.reached(Stage::Draining)).await;
            }
        }
        // With `--recycle`, a process serves only one session.
        let is_used = incarnation.lock().first.is_some();
        was_attached = matches!(ended, IncarnationEnd::Detached) && !is_used;
        origin = match ended {
            IncarnationEnd::Redirected(id) => Origin::Takeover(id),
            _ => Origin::Fresh,
        };
        survivor = match ended {
            IncarnationEnd::Redirected(_) => Some(incarnation.status.borrow().serving),
            IncarnationEnd::Left => return Ok(()),
            IncarnationEnd::Rejected(stop) => return Err(stop),
            IncarnationEnd::Detached if drain.stage() >= Stage::Draining => return Ok(()),
            IncarnationEnd::Detached if !is_used => Some(incarnation.status.borrow().serving),
            IncarnationEnd::Hung if settings.command.is_empty() => {
                // Its health check still passes, so only a canary can detect its recovery.
                let command = settings.canary.as_deref().unwrap_or_default();
                tokio::select! {
                    () = canary::repeat(command, settings.dead_after) => probe.reset(),
                    () = drain.reached(Stage::Draining) => return Ok(()),
                }
                None
            }
            IncarnationEnd::Stopped => {
                let finish = leave::finish_calls(incarnation, drain.clone());
                let finish = tasks::spawn(
                    tasks::Kind::Worker,
                    "sidecar-finish",
                    finishing.track_future(finish),
                );
                // An external successor does not wait for those calls, and neither does the restart of a command that has exited.
                if child.is_running() {
                    tokio::select! {
                        biased;
                        exited = child.exited() => drop(exited?),
                        _ = finish => {}
                    }
                }
                child.stop().await;
                probe.reset();
                None
            }
            IncarnationEnd::Detached | IncarnationEnd::Died | IncarnationEnd::Hung => {
                child.stop().await;
                probe.reset();
                None
            }
        };
    }
}

/// Starts the worker if the sidecar runs it, and waits until it is healthy; returns whether it accepts new sessions.
async fn start_worker(
    child: &mut Child,
    probe: &mut Probe,
    settings: &Arc<Settings>,
) -> Result<bool, Stop> {
    loop {
        child.start(settings).await?;
        tokio::select! {
            serving = healthy(probe, settings) => return serving,
            cause = child.exited() => tracing::warn!(cause = cause?, "the worker exited before it was healthy"),
        }
    }
}

/// How a worker incarnation ended.
enum IncarnationEnd {
    /// The sidecar was asked to stop, and has drained.
    Left,
    /// The nodes reject this sidecar.
    Rejected(Stop),
    /// The nodes reject the worker's id. The worker itself is healthy, and gets a new id.
    Detached,
    /// The nodes know the worker's process under this id, which the next worker incarnation takes over.
    Redirected(WorkerId),
    /// The worker accepts no more connections. Its calls in flight may still finish.
    Stopped,
    /// The worker has died or must be restarted; a new worker incarnation may begin.
    Died,
    /// It has been in doubt for `--dead-after`.
    Hung,
}

/// Serves one worker incarnation, from the first control stream to the end of the last tunnel.
async fn live(
    incarnation: &Arc<WorkerIncarnation>,
    probe: &mut Probe,
    child: &mut Child,
    drain: &mut Draining,
    attachment: &Attachment,
) -> IncarnationEnd {
    let settings = &incarnation.settings;
    let worker = incarnation.id;
    let address = &settings.worker;
    if incarnation.status.borrow().serving {
        tracing::info!(%worker, %address, "the worker is healthy")
    } else {
        tracing::warn!(%worker, %address, "{NOT_SERVING}")
    }

    tasks::spawn(
        tasks::Kind::Worker,
        "sidecar-links",
        idle::run(Arc::clone(incarnation)),
    );
    tasks::spawn(
        tasks::Kind::Worker,
        "sidecar-readiness",
        readiness::run(Arc::clone(incarnation)),
    );
    tasks::spawn(
        tasks::Kind::Worker,
        "sidecar-drain-hook",
        drain_hook::run(Arc::clone(incarnation)),
    );
    tasks::spawn(
        tasks::Kind::Worker,
        "sidecar-health-poll",
        health_poll::run(Arc::clone(incarnation)),
    );
    tasks::spawn(
        tasks::Kind::Worker,
        "sidecar-process-record",
        process_record::save(Arc::clone(incarnation)),
    );
    incarnation.watch_only_child();
    let mut attach = pin!(attachment.run(incarnation).fuse());
    let mut leaving = drain.clone();
    let (ended, cause) = tokio::select! {
        over = &mut attach => match over {
            DetachReason::Rejected(reason, text) => (IncarnationEnd::Rejected(refused(reason, &text)), text),
            DetachReason::Spent(text) => (IncarnationEnd::Detached, text),
            DetachReason::Redirected(id) => return IncarnationEnd::Redirected(id),
            DetachReason::DeathReported => (IncarnationEnd::Died, String::new()),
        },
        ended = watch_worker(incarnation, probe) => ended,
        () = incarnation.child_exited.cancelled() => (IncarnationEnd::Stopped, "its only child process has exited".to_owned()),
        cause = canary::run(incarnation) => (IncarnationEnd::Hung, cause),
        () = remote::refuses(incarnation) => (IncarnationEnd::Stopped, health::REFUSES.to_owned()),
        exited = child.exited() => match exited {
            Ok(cause) => (IncarnationEnd::Stopped, cause),
            Err(stop) => (IncarnationEnd::Rejected(stop), String::new()),
        },
        () = incarnation.spent.cancelled() => (IncarnationEnd::Died, "its session has ended".to_owned()),
        () = leave::run(incarnation, &mut leaving) => (IncarnationEnd::Left, pontoon_proto::sentences::STOPPING.to_owned()),
    };
    if incarnation.saves.is_enabled() {
        // No restore may begin after this.
        incarnation.lock().ended = true;
        if matches!(
            ended,
            IncarnationEnd::Stopped | IncarnationEnd::Died | IncarnationEnd::Hung
        ) {
            incarnation.saves.lose(|_, _| true);
        }
        incarnation.saves.end_all();
    }
    let is_leaving = matches!(ended, IncarnationEnd::Left);
    let stopped = is_leaving && incarnation.status.borrow().keeps_sessions;
    incarnation.status.send_modify(|status| {
        status.is_leaving = is_leaving;
        status.stopped = stopped;
    });
    match ended {
        _ if stopped => {
            tracing::info!(%worker, sessions = incarnation.held().len(), "stopping; sessions end unless another sidecar takes over within 8 s")
        }
        IncarnationEnd::Detached | IncarnationEnd::Hung => {
            tracing::warn!(%worker, cause, "closing this worker's sessions")
        }
        _ => tracing::info!(%worker, cause, "closing this worker's sessions"),
    }
    if matches!(ended, IncarnationEnd::Rejected(_)) {
        return ended;
    }
    let at_once = drain.reached(Stage::Stopped);
    let close = async {
        // Notifies the nodes while the tunnels close. If the id was rejected, no control stream is left.
        let tell = async {
            if !attach.is_terminated() {
                let _told = timeout(timeouts::REPORT_DEATH, &mut attach).await;
            }
        };
        let die = async {
            match ended {
                IncarnationEnd::Died => incarnation.flush().await,
                IncarnationEnd::Stopped => {
                    incarnation.flush().await;
                    return incarnation.report_death(&cause);
                }
                IncarnationEnd::Detached => incarnation.end_all().await,
                IncarnationEnd::Left
                | IncarnationEnd::Hung
                | IncarnationEnd::Rejected(_)
                | IncarnationEnd::Redirected(_) => {}
            }
            incarnation.die(&cause).await;
        };
        tokio::join!(tell, die);
    };
    tokio::select! {
        () = close => {}
        () = at_once => {}
    }
    ended
}

fn refused(reason: Reason, text: &str) -> Stop {
    let code = match reason {
        Reason::Key => 77,
        _ => 78,
    };
    let text = format!("the nodes rejected this sidecar: {text}");
    Stop { code, text }
}

/// Waits until the worker is healthy; returns whether it accepts new sessions.
async fn healthy(probe: &mut Probe, settings: &Arc<Settings>) -> Result<bool, Stop> {
    let started = clock::now();
    let log = RepeatFilter::every(LOG_EVERY);
    let reports = RepeatFilter::every(REPORT_EVERY);
    loop {
        let mut cause = match probe.check().await {
            WorkerState::Alive { serving } => match port::of_another_sidecar(settings) {
                None => return Ok(serving),
                Some(cause) => {
                    first_start::report_taken_port(&cause);
                    probe.reset();
                    cause
                }
            },
            WorkerState::Unsure(cause) | WorkerState::Unreachable(cause) => cause,
            WorkerState::Stopped(cause) | WorkerState::Dead(cause) => {
                // A process that died during protocol detection looks like an HTTP/1.1 server.
                probe.reset();
                cause
            }
        };
        if let Some(listener) = port::foreign_listener(settings) {
            cause = format!(
                "{listener}, who may not serve: {}",
                pontoon_proto::connect::FOREIGN_LISTENER_ADVICE
            );
            if reports.is_new("listener", &listener) {
                let report =
                    control::trial_hello::report_foreign_listener(Arc::clone(settings), listener);
                tasks::spawn(tasks::Kind::Worker, "sidecar-report", report);
            }
        }
        let waited = started.elapsed();
        if settings.worker_wait.is_some_and(|most| waited >= most) {
            return Err(Stop {
                code: 69,
                text: format!(
                    "the worker at {} was not healthy within {} s: {cause}",
                    settings.worker,
                    waited.as_secs()
                ),
            });
        }
        if log.is_new("worker", &cause) {
            let address = &settings.worker;
            tracing::warn!(
                %address,
                cause,
                "the worker is not healthy yet; waiting for it"
            );
        }
        sleep(TRY_EVERY).await;
    }
}

/// Checks the worker until it is dead, and keeps `serving` up to date; returns how it has ended, and why.
async fn watch_worker(
    incarnation: &Arc<WorkerIncarnation>,
    probe: &mut Probe,
) -> (IncarnationEnd, String) {
    let mut check = interval(CHECK_EVERY);
    check.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // Why the last check failed.
    let mut silent = None;
    loop {
        let closed = tokio::select! {
            _ = check.tick() => false,
            () = probe.closed() => true,
        };
        match probe.check().await {
            WorkerState::Alive { serving } => {
                silent = None;
                if let Some(cause) = incarnation.follow_processes(&probe.found().identity) {
                    return (IncarnationEnd::Stopped, cause);
                }
                let changed = incarnation.status.send_if_modified(|status| {
                    std::mem::replace(&mut status.serving, serving) != serving
                });
                if changed && serving {
                    tracing::info!("the worker accepts new sessions again");
                } else if changed {
                    tracing::warn!("{NOT_SERVING}");
                }
            }
            WorkerState::Unreachable(cause) => {
                if incarnation
                    .status
                    .send_if_modified(|status| std::mem::take(&mut status.serving))
                {
                    tracing::warn!(
                        cause,
                        "the worker is unreachable; it gets no new work, and keeps its sessions until --dead-after"
                    );
                }
            }
            WorkerState::Unsure(cause) => {
                if silent.as_ref() != Some(&cause) {
                    tracing::warn!(
                        cause,
                        "a health check of the worker failed; it may be busy, and keeps its sessions"
                    );
                    silent = Some(cause);
                }
                if closed {
                    // A dying process may still accept connections for a moment: check again soon.
                    check.reset_after(TRY_EVERY);
                }
            }
            WorkerState::Stopped(cause) => return (IncarnationEnd::Stopped, cause),
            WorkerState::Dead(cause) => return (IncarnationEnd::Died, cause),
        }
    }
}
