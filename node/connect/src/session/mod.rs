//! The session that all calls share. Its [`machine`] decides, and this file executes the decisions with absorbed [`requests`].
//! [`start`] checks the options, and [`keep`] resumes the session.

mod keep;
mod machine;
mod requests;
mod start;

use crate::failure::Failure;
use crate::nodes::{Node, Nodes};
use crate::options::Identity;
use http::{HeaderMap, HeaderValue};
use machine::{Action, CallId, Event, Found, Machine};
use parking_lot::Mutex;
use pontoon_net::tasks::{self, Kind};
use pontoon_net::{clock, random};
use pontoon_proto::head::{KEEPALIVE, SESSION_NAME, SESSION_OPTIONAL};
use pontoon_proto::id::RequestId;
use requests::{Absorbed, expect_found, session_of};
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The timeout for ending the session.
const END_TIMEOUT: Duration = Duration::from_secs(15);

/// The delay of [`Action::OpenAgain`].
const REOPEN_DELAY: Duration = Duration::from_millis(50);

/// The interval of [`Event::StillOpening`].
const OPEN_CHECK: Duration = Duration::from_secs(1);

/// Prints a line for the user.
pub(crate) type Print = Box<dyn Fn(&str) + Send + Sync>;

type Admission = Result<Option<RequestId>, Failure>;

/// A local connection.
#[derive(Default)]
pub(crate) struct Client {
    /// The session that it last used.
    used: Mutex<Option<RequestId>>,
    /// Closes it.
    pub(crate) close: CancellationToken,
}

pub(crate) struct Session {
    nodes: Nodes,
    identity: Identity,
    /// Stateless versions ignore this name. If the function gets a version with sessions, it gives all calls the same one.
    optional_name: HeaderValue,
    print: Print,
    state: Mutex<State>,
    /// Starts the next resume immediately.
    resume_now: Notify,
    ends: TaskTracker,
}

struct State {
    machine: Machine,
    waiting: BTreeMap<CallId, oneshot::Sender<Admission>>,
    last_call: CallId,
}

/// Notifies the machine if a call is dropped while it waits.
struct Waiting<'a>(&'a Arc<Session>, CallId);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let was_waiting = self.0.state.lock().waiting.remove(&self.1).is_some();
        if was_waiting {
            self.0.step(Event::Cancelled(self.1));
        }
    }
}

impl Session {
    pub(crate) fn new(nodes: Nodes, identity: Identity, print: Print) -> Self {
        let machine = Machine::new(Duration::from_secs(identity.window.into()));
        Self {
            nodes,
            optional_name: identity
                .session_name
                .clone()
                .unwrap_or_else(|| u64::from_le_bytes(random::bytes()).into()),
            identity,
            print,
            state: Mutex::new(State {
                machine,
                waiting: BTreeMap::new(),
                last_call: 0,
            }),
            resume_now: Notify::new(),
            ends: TaskTracker::new(),
        }
    }

    /// The node for a call, and its session if it needs one. Opens the session if there is none.
    pub(crate) async fn locate(
        self: &Arc<Self>,
        client: &Client,
    ) -> Result<(Arc<Node>, Option<RequestId>), Failure> {
        let (sender, admission) = oneshot::channel();
        let waiting = {
            let state = &mut *self.state.lock();
            state.last_call += 1;
            state.waiting.insert(state.last_call, sender);
            Waiting(self, state.last_call)
        };
        let used = *client.used.lock();
        self.step(Event::Call(waiting.1, used));
        let admission = admission
            .await
            .unwrap_or_else(|_| Err(Failure::unreachable("it is exiting")));
        *client.used.lock() = admission.as_ref().ok().copied().flatten();
        let id = admission?;
        Ok((
            self.nodes
                .current()
                .await
                .map_err(|cause| Failure::unreachable(&cause))?,
            id,
        ))
    }

    /// Adds the credential, the function and the session to a client's call.
    pub(crate) fn identify_call(&self, headers: &mut HeaderMap, id: Option<RequestId>) {
        self.identify(headers, id);
        if id.is_none() {
            headers.insert(SESSION_NAME, self.optional_name.clone());
            headers.insert(SESSION_OPTIONAL, HeaderValue::from_static("true"));
        } else if self.has_token() {
            // A token for a name would otherwise override the id (C-ABS-4).
            headers.insert(KEEPALIVE, HeaderValue::from_static("true"));
        }
    }

    /// A call without a session has a response with this request id.
    pub(crate) fn served(self: &Arc<Self>, client: &Client, served: &HeaderValue) {
        let Some(id) = session_of(served) else {
            return;
        };
        self.step(Event::Served(Found {
            id,
            is_shared: self.identity.session_name.is_some(),
            by: self.credential(),
        }));
        *client.used.lock() = Some(id);
    }

    /// A call has received an error that may mean the loss of its session. If so, that error reports it.
    pub(crate) async fn check_loss(self: &Arc<Self>, client: &Client, id: RequestId) {
        if self.current() == Some(id) {
            let _or_unknown = self.resume(id).await;
        }
        self.step(Event::LossReported(id));
        if self.state.lock().machine.is_lost(id) {
            client.used.lock().take_if(|used| *used == id);
        }
    }

    pub(crate) fn deleted(self: &Arc<Self>, id: RequestId) {
        self.step(Event::Deleted(id));
    }

    /// Ends the session, unless other clients may share it.
    pub(crate) async fn exit(self: &Arc<Self>) {
        self.step(Event::Exit);
        self.ends.close();
        self.ends.wait().await;
    }

    fn current(&self) -> Option<RequestId> {
        self.state.lock().machine.session()
    }

    fn step(self: &Arc<Self>, event: Event) {
        let actions = self.state.lock().machine.step(event, clock::now());
        for action in actions {
            match action {
                Action::Admit(call, admission) => {
                    let sender = self.state.lock().waiting.remove(&call);
                    let _or_cancelled = sender.map(|sender| sender.send(admission));
                }
                Action::Open => self.start_open(Duration::ZERO),
                Action::OpenAgain => self.start_open(REOPEN_DELAY),
                // The open gets this action itself.
                Action::CancelOpen => {}
                Action::Announce(id) => {
                    (self.print)(&format!("In session {id}\n"));
                    self.resume_now.notify_one();
                }
                Action::Lose(id, gap) => keep::log_loss(id, gap),
                Action::End(id) => drop(tasks::spawn(
                    Kind::Worker,
                    "end",
                    self.ends.track_future(self.clone().end(id)),
                )),
            }
        }
    }

    fn start_open(self: &Arc<Self>, delay: Duration) {
        let session = self.clone();
        let open = async move {
            let mut open = pin!(session.open(delay));
            let result = loop {
                match clock::within(OPEN_CHECK, &mut open).await {
                    Some(result) => break result,
                    None if session
                        .state
                        .lock()
                        .machine
                        .step(Event::StillOpening, clock::now())
                        .contains(&Action::CancelOpen) =>
                    {
                        return;
                    }
                    None => {}
                }
            };
            session.step(Event::Opened(result));
        };
        tasks::spawn(Kind::Worker, "open", open);
    }

    async fn open(&self, delay: Duration) -> Result<Option<Found>, Failure> {
        if !delay.is_zero() {
            sleep(delay).await;
        }
        let by = self.credential();
        match self.request(Absorbed::Open).await {
            Ok(response) if requests::is_stateless(&response) => Ok(None),
            Ok(response) => self
                .found(&response, by)
                .map(Some)
                .ok_or_else(|| Failure::of(&response)),
            Err(cause) => Err(Failure::unreachable(&cause)),
        }
    }

    async fn end(self: Arc<Self>, id: RequestId) {
        let delete = async || expect_found(&self.request(Absorbed::End(id)).await?);
        // The first node may have failed meanwhile.
        let twice = async {
            if delete().await.is_ok() {
                Ok(true)
            } else {
                delete().await
            }
        };
        if let Err(cause) = clock::within(END_TIMEOUT, twice)
            .await
            .unwrap_or_else(|| Err("timed out".to_owned()))
        {
            tracing::warn!(
                cause,
                "cannot end the session; its slot stays reserved for --window, or for the version's --protect"
            );
        }
    }
}
