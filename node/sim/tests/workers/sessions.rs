//! Helpers that open and resume sessions, and assert the state of sessions and workers as clients and the admin API see it.

use crate::workers::fixture::{ABSORB, Fixture, PROMPTLY, text};
use pontoon_sim::{Connection, Function, Node, Sidecar};
use serde_json::Value;
use std::time::Duration;
use tonic::Code;

const NOT_FOUND: &str = "no existing session found";

impl Fixture {
    /// Opens a session with one call. It stays bound until the connection is dropped.
    pub async fn open(&self, node: &Node, function: &Function) -> (Connection, String) {
        let connection = self.client.connect(node).await;
        let response = connection.sum(&function.headers(&[]), 1).await;
        assert_eq!(response.sum(), 1, "a new session");
        (connection, response.session())
    }

    /// Adds 1 to the sum of a session over a new connection, and returns the sum.
    pub async fn resume(&self, node: &Node, function: &Function, id: &str) -> i64 {
        let response = self.client.sum(node, function, &[("nvcf-reqid", id)]).await;
        assert_eq!(response.session(), id);
        response.sum()
    }

    /// The record of a session, which remains for a minute after its end.
    pub async fn session(&self, id: &str) -> Value {
        self.cluster.admin(&["session", "show", id]).await
    }

    pub async fn await_session(&self, id: &str, state: &str, limit: Duration) {
        let check = async || {
            let session = self.session(id).await;
            (session["state"] == state).then_some(()).ok_or(session)
        };
        self.sim
            .retry(limit, &format!("the session is {state}"), check)
            .await;
    }

    /// Waits until a worker is listed in this state, and returns its id.
    pub async fn await_worker(&self, sidecar: &Sidecar, state: &str, limit: Duration) -> String {
        let check = async || match sidecar.listed().await {
            Some(row) if row["state"] == state => Ok(text(&row["id"])),
            other => Err(other),
        };
        self.sim
            .retry(limit, &format!("{} is {state}", sidecar.worker.name), check)
            .await
    }

    /// Waits until exactly one session is queued.
    pub async fn await_queued(&self) {
        let is_queued = async || {
            let sessions = self.cluster.admin(&["session", "list"]).await;
            let sessions = sessions.as_array().expect("a list").iter();
            sessions.filter(|one| one["state"] == "queued").count() == 1
        };
        self.wait(PROMPTLY, "one session is queued", is_queued)
            .await;
    }

    /// Asserts that a new session gets no slot within 2 s.
    pub async fn assert_no_slot(&self, function: &Function) {
        let request = self.post(
            &self.nodes[0],
            function,
            "/",
            &[ABSORB, ("grpc-timeout", "2S")],
        );
        let response = request.returns(504).await;
        assert!(
            response.body().starts_with(b"failed to establish link"),
            "{response:?}"
        );
    }

    /// Asserts that the cookie of a session finds nothing, and is cleared.
    pub async fn assert_not_found(&self, function: &Function, id: &str) {
        let node = self.nodes.last().expect("a node");
        let cookie = format!("nvcf-request-id={id}");
        let response = self
            .post(node, function, "/", &[("cookie", &cookie)])
            .returns(404)
            .await;
        assert_eq!(response.body(), NOT_FOUND);
        let cleared: Vec<_> = response.headers().get_all("set-cookie").iter().collect();
        assert_eq!(cleared.len(), 2, "{cleared:?}");
        assert_eq!(cleared[0], "nvcf-request-id=; Max-Age=0");
    }

    /// Resumes a session until it is not found. No attempt may succeed.
    pub async fn await_not_found(&self, function: &Function, id: &str, limit: Duration) {
        let check = async || {
            let response = self
                .client
                .sum(&self.nodes[0], function, &[("nvcf-reqid", id)])
                .await;
            (response.code != Code::Unavailable).then_some(response)
        };
        let response = self
            .sim
            .within(limit, "the session is not found", check)
            .await;
        response.assert_error(Code::NotFound, NOT_FOUND);
        self.assert_not_found(function, id).await;
    }
}
