//! Runs one single-threaded runtime per CPU core. A client connection stays on one of them with its calls and tunnels,
//! because a cross-thread wakeup costs about as much as a small call.
//!
//! The connections of sidecars have a further runtime, so that their handshakes and pings delay neither Raft nor calls.

use crate::socket::{OsStream, TcpStream};
use crate::tasks::{self, Kind};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use tokio::runtime::{Builder, EnterGuard, Handle};
use tokio_util::sync::CancellationToken;

/// The runtimes that [`start`] has created.
static RUNTIMES: Mutex<Vec<Handle>> = Mutex::new(Vec::new());

/// The runtimes that serve connections. The default has none, and serves each connection on the runtime that accepted
/// it.
#[derive(Clone, Debug, Default)]
pub struct Cores {
    clients: Arc<[Core]>,
    sidecars: Option<Handle>,
}

#[derive(Debug)]
struct Core {
    runtime: Handle,
    /// Each connection holds a clone, so the reference count is the core's load.
    connections: Arc<()>,
}

/// The runtime on which a value was created. Tasks that it starts on demand belong there, whichever thread needs them first.
#[derive(Debug)]
pub struct HomeRuntime(Option<Handle>);

impl Default for HomeRuntime {
    fn default() -> Self {
        Self(Handle::try_current().ok())
    }
}

impl HomeRuntime {
    /// Tasks are spawned on that runtime until the result is dropped.
    pub fn enter(&self) -> Option<EnterGuard<'_>> {
        self.0.as_ref().map(Handle::enter)
    }
}

/// The threads behind [`Cores`].
#[derive(Debug, Default)]
pub struct Threads {
    stop: CancellationToken,
    threads: Vec<JoinHandle<()>>,
}

/// Starts a thread for clients on each core that this process may use, and half as many for sidecars. A simulated host has none.
///
/// # Errors
///
/// If a thread or its runtime can't be created.
pub fn start() -> io::Result<(Cores, Threads)> {
    let mut threads = Threads::default();
    if pontoon_host::is_simulated() {
        return Ok((Cores::default(), threads));
    }
    let count = thread::available_parallelism().map_or(1, usize::from);
    let mut clients = Vec::new();
    for number in 0..count {
        clients.push(Core {
            runtime: threads.start(format!("core-{number}"), 1)?,
            connections: Arc::default(),
        });
    }
    let cores = Cores {
        clients: clients.into(),
        sidecars: Some(threads.start("sidecars".to_owned(), count.div_ceil(2))?),
    };
    Ok((cores, threads))
}

/// The builder of a runtime with this number of threads.
pub fn runtime(threads: usize) -> Builder {
    // The work-stealing scheduler costs more for each wakeup, even if there is no other thread.
    let mut builder = if threads == 1 {
        Builder::new_current_thread()
    } else {
        Builder::new_multi_thread()
    };
    builder.worker_threads(threads).enable_all();
    builder
}

/// The number of tasks of this process. Call it on the main runtime.
pub(crate) fn alive_tasks() -> usize {
    let main = Handle::try_current().ok();
    let others = RUNTIMES.lock();
    others
        .iter()
        .chain(&main)
        .map(|runtime| runtime.metrics().num_alive_tasks())
        .sum()
}

impl Cores {
    /// Calls `start`, and runs the tasks that it spawns on the runtime for sidecars.
    pub fn with_sidecars<T>(&self, start: impl FnOnce() -> T) -> T {
        let _there = self.sidecars.as_ref().map(Handle::enter);
        start()
    }

    /// Spawns a critical task, such as one that accepts connections, on the first core.
    pub fn spawn_critical(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        let _there = self.clients.first().map(|core| core.runtime.enter());
        tasks::spawn_boxed(Kind::Critical, name, task);
    }

    /// Runs a task that serves a connection on the core that has the fewest.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let idlest = self.idlest();
        let _there = idlest.map(|core| core.runtime.enter());
        let counted = idlest.map(|core| Arc::clone(&core.connections));
        tasks::spawn(Kind::Worker, name, task.map(|()| drop(counted)));
    }

    fn idlest(&self) -> Option<&Core> {
        self.clients
            .iter()
            .min_by_key(|core| Arc::strong_count(&core.connections))
    }

    /// Serves a connection on the core that has the fewest. The first core wins a tie, so the acceptor wakes no other thread.
    ///
    /// # Errors
    ///
    /// If the socket can't be moved to that core. It is closed then.
    pub fn serve<F>(
        &self,
        name: &'static str,
        stream: TcpStream,
        serve: impl FnOnce(TcpStream) -> F,
    ) -> io::Result<()>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let Some(core) = self.idlest() else {
            tasks::spawn(Kind::Worker, name, serve(stream));
            return Ok(());
        };
        let is_local = core.runtime.id() == Handle::current().id();
        let _there = core.runtime.enter();
        let served = serve(if is_local {
            stream
        } else {
            OsStream::from_std(stream.into_os()?.into_std()?)?.into()
        });
        let counted = Arc::clone(&core.connections);
        tasks::spawn(Kind::Worker, name, served.map(|()| drop(counted)));
        Ok(())
    }
}

impl Threads {
    fn start(&mut self, name: String, count: usize) -> io::Result<Handle> {
        let runtime = runtime(count).thread_name(&name).build()?;
        let handle = runtime.handle().clone();
        RUNTIMES.lock().push(handle.clone());
        let stop = self.stop.clone();
        let thread = thread::Builder::new().name(name);
        self.threads
            .push(thread.spawn(move || runtime.block_on(stop.cancelled()))?);
        Ok(handle)
    }

    /// Stops the threads, and drops all connections that they still serve.
    pub async fn stop(self) {
        self.stop.cancel();
        let ended = || self.threads.into_iter().try_for_each(JoinHandle::join);
        // A panic outside of all tasks has printed its message.
        let _or_panicked = tasks::blocking(ended).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::socket;
    use std::collections::BTreeSet;
    use std::time::Duration;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::sync::mpsc;

    #[tokio::test]
    async fn a_connection_and_what_it_spawns_stay_on_one_of_the_cores() {
        let listener = socket::listen("a test", "127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (cores, threads) = start().unwrap();
        let (tell, mut told) = mpsc::channel(2 * cores.clients.len());
        let mut clients = Vec::new();
        for _ in 0..cores.clients.len() {
            let dialed = socket::dial(&address, Duration::from_secs(5));
            let (client, accepted) = tokio::join!(dialed, listener.accept());
            clients.push(client.unwrap());
            let tell = tell.clone();
            let serve = async move |mut stream: TcpStream| {
                let here = || thread::current().id();
                tell.send(here()).await.unwrap();
                let byte = stream.read_u8().await.unwrap();
                let there = tasks::spawn(Kind::Worker, "a call", async move { here() });
                tell.send(there.await.unwrap()).await.unwrap();
                stream.write_u8(byte + 1).await.unwrap();
            };
            cores.serve("a test", accepted.unwrap().0, serve).unwrap();
        }
        for client in &mut clients {
            client.write_u8(1).await.unwrap();
            assert_eq!(client.read_u8().await.unwrap(), 2);
        }
        drop(tell);
        let mut threads_used = Vec::new();
        while let Some(thread) = told.recv().await {
            threads_used.push(thread);
        }
        assert_eq!(threads_used.len(), 2 * cores.clients.len());
        let distinct: BTreeSet<_> = threads_used.iter().map(|id| format!("{id:?}")).collect();
        assert_eq!(distinct.len(), cores.clients.len());
        threads.stop().await;
    }

    #[tokio::test]
    async fn tasks_for_sidecars_have_their_own_threads() {
        let (cores, threads) = start().unwrap();
        let name = async { thread::current().name().map(str::to_owned) };
        let name = cores.with_sidecars(|| tasks::spawn(Kind::Worker, "a test", name));
        assert_eq!(name.await.unwrap().as_deref(), Some("sidecars"));
        threads.stop().await;
    }

    #[tokio::test]
    async fn first_connection_is_served_on_the_acceptors_thread() {
        let listener = socket::listen("a test", "127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (cores, threads) = start().unwrap();
        let (report, reported) = tokio::sync::oneshot::channel();
        let acceptors = cores.clone();
        let accept = async move {
            let (stream, _) = listener.accept().await.unwrap();
            let accepted_on = thread::current().id();
            let serve = async move |mut stream: TcpStream| {
                let byte = stream.read_u8().await.unwrap();
                report
                    .send((byte, accepted_on, thread::current().id()))
                    .unwrap();
            };
            acceptors.serve("a test", stream, serve).unwrap();
            // Like the real acceptor, it is still running when the threads stop. That must not count as a panic.
            std::future::pending().await
        };
        cores.spawn_critical("a test", accept.boxed());

        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_u8(7).await.unwrap();
        let (byte, accepted_on, served_on) = reported.await.unwrap();
        assert_eq!((byte, served_on), (7, accepted_on));
        assert_ne!(accepted_on, thread::current().id());
        threads.stop().await;
    }
}
