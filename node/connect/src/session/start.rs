//! Checks the options at the start of `connect`, and explains a node's rejection.

use super::{BRIEF_WAIT, Session, State, is_message_of};
use http::{Method, StatusCode};
use pontoon_ctl::exit::{Code, CommandError};
use pontoon_proto::connect::printable;
use pontoon_proto::fault::Fault;

/// The number of nodes that the start tries while they respond with 503.
const START_ATTEMPTS: usize = 8;

impl Session {
    /// Checks the URL, the credential and the function, and opens the session if a slot is free. Returns a description.
    pub(crate) async fn start(&self) -> Result<String, CommandError> {
        let unreachable =
            |cause| CommandError::new(Code::Unreachable, format!("no node is reachable: {cause}"));
        let mut response = self.open(Some(BRIEF_WAIT)).await.map_err(unreachable)?;
        for _ in 1..START_ATTEMPTS {
            if response.status() == StatusCode::SERVICE_UNAVAILABLE {
                response = self.open(Some(BRIEF_WAIT)).await.map_err(unreachable)?;
            }
        }
        let is = |fault| is_message_of(response.body(), fault);
        let message = printable(&String::from_utf8_lossy(response.body()));
        if is(Fault::NoFunctionId) && !is(Fault::NoModel) {
            let models = self
                .request(Method::GET, "/v1/models", None, None)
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
        let (code, advice) = match (&*self.state.lock(), response.status().as_u16()) {
            (State::Open { id, .. }, _) => {
                return Ok(format!("in session {}", id.to_str().unwrap_or_default()));
            }
            (State::Stateless(_), _) => return Ok("for stateless calls".to_owned()),
            _ if is(Fault::NoWorkerInTime) || is(Fault::RateExceeded) => {
                return Ok("but no slot is free now: the first call waits for one".to_owned());
            }
            _ if is(Fault::FunctionNotFound) => (
                Code::Usage,
                "check --function, and that it has an active version",
            ),
            _ if is(Fault::SessionNotFound) => (
                Code::Permission,
                "the session has ended, or belongs to another user",
            ),
            (_, 401) => (
                Code::Permission,
                "use a valid client key, session token or JWT",
            ),
            (_, 403) => (
                Code::Permission,
                "use a credential that may call this function; at nodes of 0.4.0, a key with --allow needs `POST /`",
            ),
            (_, 503) => (Code::NotNow, "retry later"),
            _ => (
                Code::Other,
                "check that the URL is that of Pontoon's client port",
            ),
        };
        let status = response.status().as_u16();
        Err(CommandError::new(
            code,
            format!("the node responds with {status}, {message}: {advice}"),
        ))
    }
}
