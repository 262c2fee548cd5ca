//! Checks the options at the start of `connect`, and explains a node's rejection.

use super::Session;
use super::machine::Event;
use super::requests::{Absorbed, is_stateless};
use crate::failure::is_message_of;
use http::StatusCode;
use pontoon_ctl::exit::{Code, CommandError};
use pontoon_proto::connect::printable;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::REQUEST_ID;
use std::net::SocketAddr;
use std::sync::Arc;

/// The number of nodes that the start tries while they respond with 503.
const START_ATTEMPTS: usize = 8;

impl Session {
    /// Checks the URL, the credential and the function without opening a session, and prints that clients may connect.
    pub(crate) async fn start(self: &Arc<Self>, address: SocketAddr) -> Result<(), CommandError> {
        let purpose = self.check().await?;
        (self.print)(&format!("Listening on {address}, {purpose}\n"));
        Ok(())
    }

    async fn check(self: &Arc<Self>) -> Result<&'static str, CommandError> {
        let unreachable =
            |cause| CommandError::new(Code::Unreachable, format!("no node is reachable: {cause}"));
        let mut response = self.request(Absorbed::Check).await.map_err(unreachable)?;
        for _ in 1..START_ATTEMPTS {
            if response.status() == StatusCode::SERVICE_UNAVAILABLE {
                response = self.request(Absorbed::Check).await.map_err(unreachable)?;
            }
        }
        if response.status() == StatusCode::GATEWAY_TIMEOUT
            && response.headers().contains_key(REQUEST_ID)
        {
            response = self
                .request(Absorbed::CheckToken)
                .await
                .map_err(unreachable)?;
        }
        let is = |fault| is_message_of(response.body(), fault);
        let message = printable(&String::from_utf8_lossy(response.body()));
        if is(Fault::NoFunctionId) && !is(Fault::NoModel) {
            let models = self
                .request(Absorbed::ListModels)
                .await
                .map_err(unreachable)?;
            if models.status() == StatusCode::OK
                && !String::from_utf8_lossy(models.body()).contains(r#""id""#)
            {
                return Err(CommandError::new(
                    Code::Usage,
                    "the credential is not limited to one function: add --function NAME",
                ));
            }
        }
        if is_stateless(&response) {
            self.step(Event::Opened(Ok(None)));
            return Ok("for stateless calls");
        }
        let status = response.status().as_u16();
        // Another server may respond to anything with 200.
        let is_accepted = status == 200 && response.body().is_empty()
            || is(Fault::NoWorkerInTime)
            || is(Fault::RateExceeded);
        let (code, advice) = match status {
            _ if is_accepted => return Ok("the first call opens a session"),
            _ if is(Fault::FunctionNotFound) => (
                Code::Usage,
                "check --function, and that it has an active version",
            ),
            _ if is(Fault::SessionNotFound) => (
                Code::Permission,
                "the session has ended, or belongs to another user",
            ),
            401 => (
                Code::Permission,
                "use a valid client key, session token or JWT",
            ),
            403 => (
                Code::Permission,
                "use a credential that may call this function",
            ),
            503 => (Code::NotNow, "retry later"),
            _ => (
                Code::Other,
                "check that the URL is that of Pontoon's client port",
            ),
        };
        Err(CommandError::new(
            code,
            format!("the node responds with {status}, {message}: {advice}"),
        ))
    }
}
